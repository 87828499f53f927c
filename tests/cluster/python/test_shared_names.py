"""Several writers, appends and renames through `p2pfs://` keep the history of a name true."""

import contextlib
import threading
from concurrent.futures import ThreadPoolExecutor
from unittest.mock import Mock

import fsspec
import pytest

from p2pfs import errors
from p2pfs.client.mount.folders import pin_nodes
from p2pfs.client.mount.tree_nodes import Unreadable
from p2pfs.pins.verbs import FOLDER, FolderRequest


@pytest.fixture
def file_systems(cluster):
    """One at each node."""
    with contextlib.ExitStack() as clients:
        made = [fsspec.filesystem("p2pfs", address=str(node.control)) for node in cluster]
        for one in made:
            clients.enter_context(one.client)
        yield made


def at_each(file_systems, job):
    with ThreadPoolExecutor(len(file_systems)) as pool:
        return list(pool.map(job, range(len(file_systems)), file_systems))


def test_three_threads_append_fifteen_lines(file_systems, fs, top):
    def write(writer, fs):
        for number in range(5):
            with fs.open(top, "ab") as file:
                file.write(b"%d %d\n" % (writer, number))

    at_each(file_systems, write)
    assert sorted(fs.cat(top).splitlines()) == [b"%d %d" % (writer, line) for writer in range(3) for line in range(5)]


def test_one_of_three_creates_a_file(file_systems, fs, top):
    def create(writer, fs):
        with contextlib.suppress(FileExistsError):
            with fs.open(top, "xb") as file:
                file.write(b"%d" % writer)
                all_have_opened.wait(60)
            return b"%d" % writer

    all_have_opened = threading.Barrier(3)
    assert list(filter(None, at_each(file_systems, create))) == [fs.cat(top)]


@pytest.mark.parametrize("count", [20, pytest.param(500, marks=pytest.mark.slow)])
def test_a_log_takes_the_space_of_its_last_state(fs, client, top, count):
    for number in range(count):
        with fs.open(f"{top}/events", "ab") as file:
            file.write(b"%535d\n" % number)
    assert len(list(client.versions(f"{top}/events"))) == 1
    total = client.du(top).total
    assert (total.size, total.space) == (536 * count, 2 * 536 * count)


def test_mv_takes_all_versions_with_their_expiry_and_redundancy(fs, client, top):
    def kept(name):
        return [(row.cid, row.created, row.expires, row.replicas) for row in client.history(name) if row.until is None]

    for number in range(5):
        fs.pipe(f"{top}/old", b"%d" % number, expires_s=3600, replicas=3)
    before = kept(f"{top}/old")
    fs.mv(f"{top}/old", f"{top}/new")
    assert len(before) == 5 and (kept(f"{top}/old"), kept(f"{top}/new")) == ([], before)


def test_a_plain_read_takes_one_request(client, top, requests):
    cid = client.store([b"x"], name=top).cid
    requests.clear()
    for ref in (top, cid):
        assert b"".join(client.read(ref)) == b"x" and client.stat(ref).size == 1 and client.exists(ref)
    assert requests == ["READ", "STAT", "RESOLVE"] * 2


def test_a_program_saves_inside_a_directory_through_a_temporary_file(fs, client, top, tmp_path):
    (tmp_path / "run/old").mkdir(parents=True)
    (tmp_path / "run/old/model").write_bytes(b"1")
    client.store("run", name=top)
    for content in (b"2", b"3"):
        fs.pipe(f"{top}/model.tmp", content)
        fs.mv(f"{top}/model.tmp", f"{top}/model")
    fs.mv(f"{top}/old", f"{top}/older", recursive=True)
    assert fs.cat(top, recursive=True) == {f"{top}/model": b"3", f"{top}/older/model": b"1"}
    fs.rm(f"{top}/older", recursive=True)
    assert fs.ls(top, detail=False) == [f"{top}/model"]


def test_neither_fsspec_nor_the_mount_chooses_between_two_contents(fs, client, top, tmp_path):
    client.store([b"name"], name=f"{top}/x")
    client.remove(f"{top}/x")
    (tmp_path / "tree").mkdir()
    (tmp_path / "tree/x").write_bytes(b"entry")
    client.store("tree", name=top)
    client.restore(f"{top}/x")
    with pytest.raises(errors.UsageError, match="two contents"):
        fs.cat(f"{top}/x")
    (node,) = pin_nodes(Mock(), client._call(FOLDER, FolderRequest("", f"{top}/", "", 9)).entries)
    assert isinstance(node, Unreadable)
