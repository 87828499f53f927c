"""Tests `get --update` and resumed downloads on a real node: local and remote, with and without encryption."""

import os
import random
import re
from collections.abc import Generator, Iterator
from pathlib import Path
from typing import Any

import pytest

from devtools.demo import is_same_tree
from devtools.harness.cluster import Cluster, Node
from p2pfs import Client, errors
from p2pfs.client import part_files, user_cache
from p2pfs.client.answers import Updated
from p2pfs.client.download import update_directory as download_update
from p2pfs.client.download.atomic_replace import PART_SUFFIX
from p2pfs.client.rpc.calls import ResponseStream
from p2pfs.formats.ipld import car, dagpb, varint
from p2pfs.formats.ipld.cid import CID, DAG_PB
from p2pfs.formats.ipld.multihash import SHA2_256, multihash

MIB = 1024 * 1024
MODES = [("here", False), ("afar", False), ("here", True), ("afar", True)]


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Node]:
    with Cluster(tmp_path_factory.mktemp("update"), 1, cluster__replicas="1", cluster__write_quorum="1") as cluster:
        yield cluster[0]


@pytest.fixture(scope="module")
def clients(node: Node) -> Iterator[dict[str, Client]]:
    node.cli("grant", "--role=store", "--expires=1h", f"--output={node.folder / 'tls'}", "tester")
    with Client(node.control) as local, Client(node.address, tls_dir=node.folder / "tls") as remote:
        yield {"here": local, "afar": remote}


@pytest.fixture(autouse=True)
def _own_folders(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, trusted_times: None) -> None:
    for name in ("CONFIG", "CACHE"):
        monkeypatch.setenv(f"XDG_{name}_HOME", str(tmp_path / name))
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(user_cache, "MIN_AGE_NS", 0)


def data(size: int) -> bytes:
    return random.Random(size).randbytes(size)


def make_tree(path: Path) -> Path:
    """Create a small tree that the tests then modify."""
    (path / "sub" / "deep").mkdir(parents=True)
    (path / "sub" / "small").write_bytes(b"1")
    (path / "sub" / "deep" / "big").write_bytes(data(4 * MIB))
    (path / "nothing").touch()
    (path / "link").symlink_to("sub")
    return path


def store_ref(client: Client, path: Path, encrypt: bool) -> str:
    stored = client.store(path, encrypt=encrypt)
    return stored.link or str(stored.cid)


def count_bytes(client: Client, monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """Return a list that collects the size of every file chunk downloaded from now on."""
    sizes: list[int] = []
    original = type(client._calls).stream

    def parts(calls: Any, deadline: Any, verb: Any, *args: Any, **kwargs: Any) -> Any:
        answers = original(calls, deadline, verb, *args, **kwargs)

        def counted() -> Generator[bytes, None, Any]:
            for part in answers:
                sizes.append(len(part))
                yield part
            return answers.end

        return ResponseStream(counted()) if verb.name == "READ" else answers

    monkeypatch.setattr(type(client._calls), "stream", parts)
    return sizes


def counts(it: Updated) -> tuple[int, ...]:
    assert it.path.endswith("/copy") and not it.left_out
    return it.new, it.changed, it.same, it.deleted, it.kept


def state(path: Path) -> tuple[int, int]:
    """Return a value that changes whenever the file is written or replaced."""
    return path.stat().st_ino, path.stat().st_ctime_ns


@pytest.mark.parametrize(("where", "encrypt"), MODES)
def test_update_syncs_directory(
    clients: dict[str, Client], tmp_path: Path, monkeypatch: pytest.MonkeyPatch, where: str, encrypt: bool
) -> None:
    client, tree, copy = clients[where], make_tree(tmp_path / "tree"), tmp_path / "copy"
    ref = store_ref(client, tree, encrypt)
    assert counts(client.get(ref, copy, update=True)) == (4, 0, 0, 0, 0)
    before = state(copy / "sub/small")
    (copy / "nothing").write_bytes(b"something")
    (copy / "mine").mkdir()
    (copy / "mine" / "a").write_bytes(b"mine")
    with open(copy / "sub/deep/big", "r+b") as big:
        big.seek(2 * MIB)
        big.write(b"changed")
    planned = client.get(ref, copy, update=True, dry_run=True, delete=True)
    assert counts(planned) == (0, 2, 2, 1, 0)
    assert (copy / "nothing").read_bytes() == b"something"
    with monkeypatch.context() as patch:
        sizes = count_bytes(client, patch)
        assert counts(done := client.get(ref, copy, update=True)) == (0, 2, 2, 0, 1)
    assert 0 < done.fetched_bytes < 1.1 * MIB and done.fetched_bytes + done.reused_bytes == 4 * MIB + 1
    assert sum(sizes) < 1.1 * MIB, "one block of the large file"
    assert (copy / "mine" / "a").read_bytes() == b"mine"
    assert counts(client.get(ref, copy, update=True, delete=True)) == (0, 0, 4, 1, 0)
    assert is_same_tree(tree, copy)
    again = store_ref(client, tree, encrypt)
    assert client.get(again, copy, update=True).same == 4, "also when it was encrypted anew"
    assert state(copy / "sub/small") == before, "what is the same is not touched"


def test_update_after_get_fetches_no_blocks(clients: dict[str, Client], tmp_path: Path) -> None:
    client, copy = clients["here"], tmp_path / "copy"
    ref = store_ref(client, make_tree(tmp_path / "tree"), encrypt=False)

    def block_requests() -> list[str]:
        return [line for line in client.metrics().splitlines() if re.match(r".*requests_total.*BLOCK|READ", line)]

    client.get(ref, copy)
    before = block_requests()
    assert before
    assert client.get(ref, copy, update=True).same == 4
    assert block_requests() == before


def test_entries_of_another_type_are_replaced(clients: dict[str, Client], tmp_path: Path) -> None:
    client, tree, copy, outside = clients["here"], make_tree(tmp_path / "tree"), tmp_path / "copy", tmp_path / "outside"
    ref = store_ref(client, tree, False)
    outside.mkdir()
    (outside / "small").write_bytes(b"of somebody else")
    copy.mkdir()
    (copy / "sub").symlink_to(outside)
    os.mkfifo(copy / "link")
    (copy / "nothing").mkdir()
    for dry_run in (True, False):
        updated = client.get(ref, copy, update=True, dry_run=dry_run)
        assert counts(updated) == (2, 3, 0, 0, 0)
    assert is_same_tree(tree, copy)
    assert (outside / "small").read_bytes() == b"of somebody else", "no link leads an update out"
    (copy / "nothing").unlink()
    (copy / "nothing").mkdir()
    (copy / "nothing" / "inside").touch()
    with pytest.raises(errors.Refused, match="--delete removes it"):
        client.get(ref, copy, update=True)
    for dry_run in (True, False):
        assert client.get(ref, copy, update=True, delete=True, dry_run=dry_run).deleted == 1
    assert is_same_tree(tree, copy)


def test_an_interrupted_update_leaves_each_file_old_or_new(
    clients: dict[str, Client], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    client, tree, copy = clients["here"], make_tree(tmp_path / "tree"), tmp_path / "copy"
    client.get(store_ref(client, tree, False), copy)
    (tree / "sub/deep/big").write_bytes(data(5 * MIB))
    (tree / "sub/small").write_bytes(b"2")
    ref = store_ref(client, tree, False)
    original = download_update.DirUpdate.fetch_one

    def fail(getter: download_update.DirUpdate, job: Any) -> None:
        original(getter, job)
        raise errors.Unreachable("the node went away")

    with monkeypatch.context() as patch:
        patch.setattr(download_update.DirUpdate, "fetch_one", fail)
        with pytest.raises(errors.Unreachable) as caught:
            client.get(ref, copy, update=True)
    assert ["to resume" in note for note in caught.value.__notes__] == [True]
    assert (copy / "sub/deep/big").read_bytes() == data(4 * MIB)
    assert (copy / "sub/small").read_bytes() in (b"1", b"2")
    assert [name for name in os.listdir(copy / "sub/deep") if name.endswith(os.fsdecode(PART_SUFFIX))]
    client.get(ref, copy, update=True)
    assert is_same_tree(tree, copy)


def test_permission_error_is_reported_and_rest_is_updated(
    clients: dict[str, Client], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    client, tree, copy = clients["here"], make_tree(tmp_path / "tree"), tmp_path / "copy"
    ref = store_ref(client, tree, False)
    client.get(ref, copy)
    (copy / "nothing").write_bytes(b"1")
    (copy / "sub" / "small").write_bytes(b"other")
    original = os.rename

    def refuse(source: bytes, target: bytes, **kwargs: Any) -> None:
        if target == b"nothing":
            raise PermissionError(1, "Operation not permitted")
        original(source, target, **kwargs)

    monkeypatch.setattr(os, "rename", refuse)
    with pytest.raises(errors.Refused, match=r"may not change .*copy/nothing.*: Operation not permitted$"):
        client.get(ref, copy, update=True)
    assert (copy / "sub" / "small").read_bytes() == b"1"


def test_change_with_unchanged_mtime_is_detected(clients: dict[str, Client], tmp_path: Path) -> None:
    client, tree, copy = clients["here"], make_tree(tmp_path / "tree"), tmp_path / "copy"
    ref = store_ref(client, tree, False)
    client.get(ref, copy)
    client.get(ref, copy, update=True)
    before = (copy / "sub" / "small").stat()
    (copy / "sub" / "small").write_bytes(b"2")
    os.utime(copy / "sub" / "small", ns=(before.st_atime_ns, before.st_mtime_ns))
    assert client.get(ref, copy, update=True).changed == 1
    assert is_same_tree(tree, copy)


def test_concurrent_update_is_refused(
    clients: dict[str, Client], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    ref = store_ref(clients["here"], make_tree(tmp_path / "tree"), False)
    clients["here"].get(ref, "copy")
    monkeypatch.setattr(part_files, "LOCK_WAIT_S", 0.0)
    other = os.open("copy", os.O_RDONLY)
    part_files.lock(other, "copy")
    with pytest.raises(errors.Refused, match="being written by another get"):
        clients["here"].get(ref, "copy", update=True)
    os.close(other)


def test_a_home_is_not_emptied(clients: dict[str, Client], tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    ref = store_ref(clients["here"], make_tree(tmp_path / "tree"), False)
    monkeypatch.setenv("HOME", str(tmp_path))
    with pytest.raises(errors.Refused, match="--delete would remove everything else"):
        clients["here"].get(ref, tmp_path, update=True, delete=True)
    with pytest.raises(errors.UsageError, match="only directories and files are updated"):
        clients["here"].get(f"{ref}/link", tmp_path / "x", update=True)


def make_car(path: Path, content: bytes) -> Path:
    """Write a CAR of a read-only directory with one file, with modes and times as `ipfs add` stores them."""
    blocks = []

    def keep(links: list[tuple[bytes, bytes, int]], data: bytes, mode: int) -> CID:
        block = dagpb.encode(links, data + b"\x38" + varint.encode(mode) + b"\x42\x02\x08\x07")
        blocks.append((CID(DAG_PB, multihash(SHA2_256, block)), block))
        return blocks[-1][0]

    size = varint.encode(len(content))
    file = keep([], b"\x08\x02\x12" + size + content + b"\x18" + size, 0o4751)
    root = keep([(file.encode(), b"tool", 100)], b"\x08\x01", 0o555)
    path.write_bytes(car.header([root]) + b"".join(car.frame(cid, block) + block for cid, block in blocks))
    return path


def test_modes_and_times_are_brought_up_to_date(clients: dict[str, Client], tmp_path: Path) -> None:
    client, copy = clients["here"], tmp_path / "copy"
    copy.mkdir()

    def update(content: bytes) -> Updated:
        (root,) = client.import_car(make_car(tmp_path / "car", content)).roots
        done = client.get(root.cid, copy, update=True)
        assert (copy / "tool").read_bytes() == content
        assert [(path.stat().st_mode & 0o7777, path.stat().st_mtime) for path in (copy / "tool", copy)] == [
            (0o751, 7.0), (0o555, 7.0)
        ]
        return done

    assert update(b"1").new == 1
    assert update(b"2").changed == 1
    (copy / "tool").chmod(0o777)
    assert update(b"2").changed == 1
    assert update(b"2").same == 1


WHOLE = data(3 * MIB) + bytes(2 * MIB) + data(MIB)


@pytest.mark.parametrize(("where", "encrypt"), MODES[1:])
@pytest.mark.parametrize(
    ("left", "most"),
    [(b"\1" * 7 * MIB, 6), (WHOLE[: 2 * MIB + 5], 4), (WHOLE[: 5 * MIB - 1] + b"\1" + WHOLE[5 * MIB :], 2)],
    ids=["all wrong", "half", "a wrong byte"],
)
def test_interrupted_get_resumes(
    clients: dict[str, Client], tmp_path: Path, monkeypatch: pytest.MonkeyPatch, where: str, encrypt: bool, left: bytes,
    most: int,
) -> None:
    """Resume from any partial file that a crash may have left."""
    client, source = clients[where], tmp_path / "source"
    source.write_bytes(WHOLE)
    ref = store_ref(client, source, encrypt)

    def fail(part: str, *_: Any) -> None:
        Path(part).write_bytes(left)
        raise errors.Unreachable("it broke off")

    with monkeypatch.context() as patch:
        patch.setattr(part_files, "publish", fail)
        with pytest.raises(errors.Unreachable):
            client.get(ref, "copy")
    sizes = count_bytes(client, monkeypatch)
    client.get(ref, "copy")
    assert Path("copy").read_bytes() == WHOLE
    assert sum(sizes) < (most + 0.1) * MIB
    assert set(os.listdir()) - {"CACHE"} == {"copy", "source"}
