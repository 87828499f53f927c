"""Tests `diff`, the names that a dry run of `get --update` lists, and REFs of versions, on a real node."""

import os
import random
import shutil
import time
from collections.abc import Iterable, Iterator
from pathlib import Path

import pytest

from devtools.harness.cluster import Cluster, Node
from p2pfs import Client, errors
from p2pfs.client import user_cache
from p2pfs.client.download import tree_updater
from p2pfs.client.download.matching_ranges import BlockRange
from p2pfs.formats.ipld.tree_change import Change

BIG = random.Random(1).randbytes(2 * 1024 * 1024 + 5)
CHANGES = [
    "changed big", "removed gone", "removed gone/x", "changed link", "added new", "added new/empty", "added new/y",
    "changed sub/small", "removed turns", "added turns", "added turns/z",
]


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Node]:
    with Cluster(tmp_path_factory.mktemp("diff"), 1, cluster__replicas="1", cluster__write_quorum="1") as cluster:
        yield cluster[0]


@pytest.fixture
def client(node: Node, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, trusted_times: None) -> Iterator[Client]:
    """A client in a folder with the trees `old` and `new`, which differ by CHANGES."""
    for name in ("CONFIG", "CACHE"):
        monkeypatch.setenv(f"XDG_{name}_HOME", str(tmp_path / name))
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(user_cache, "MIN_AGE_NS", -10**9)
    write("old", {"big": BIG, "gone/x": b"x", "sub/small": b"1", "sub/same": b"s", "turns": b"t"})
    write("new", {"big": BIG[:-1] + b"!", "new/y": b"y", "sub/small": b"2", "sub/same": b"s", "turns/z": b""})
    os.mkdir("new/new/empty")
    os.symlink("a", "old/link")
    os.symlink("b", "new/link")
    with Client(node.control) as client:
        yield client


def write(folder: str, files: dict[str, bytes]) -> None:
    for name, data in files.items():
        Path(folder, name).parent.mkdir(parents=True, exist_ok=True)
        Path(folder, name).write_bytes(data)


def lines(changes: Iterable[Change] | None) -> list[str]:
    return [f"{it.change} {it.path}" for it in changes or ()]


def test_stored_local_and_encrypted_sides_give_the_same_changes(client: Client) -> None:
    old, new = client.store("old").cid, client.store("new").cid
    link = client.store("old", encrypt=True).link or ""
    for sides in ((old, new), (old, "./new"), ("./old", new), (link, "./new")):
        assert lines(client.diff(*sides)) == CHANGES
    assert lines(client.get(new, "old", update=True, delete=True, dry_run=True).changes) == CHANGES
    assert "removed gone" not in lines(client.get(new, "old", update=True, dry_run=True).changes)
    for same in (old, link):
        assert not lines(client.diff(same, Path("old")))
    assert lines(client.diff(f"{old}/big", "./new/big")) == ["changed ."]
    assert not lines(client.diff(link.replace("#", "/big#"), "./old/big"))
    with pytest.raises(errors.UsageError, match="only with a local path"):
        client.diff(link, new)
    with pytest.raises(errors.NotFound):
        client.diff(old, "./missing")


def test_only_content_and_attributes_count_not_the_encoding(client: Client) -> None:
    plain, kept = client.store("old").cid, client.store("old", preserve=True).cid
    for other in (kept, client.store("old", hash="blake3").cid, client.store("old", chunker="fastcdc-256KiB").cid):
        assert other != plain and not lines(client.diff(plain, other))
    assert lines(client.diff(plain, client.store("new", chunker="fixed-256KiB").cid)) == CHANGES
    os.chmod("old/big", 0o700)
    for changed in ("./old", client.store("old", preserve=True).cid):
        assert lines(client.diff(kept, changed)) == ["attributes big"]


def test_what_store_excludes_is_not_added(client: Client) -> None:
    write("old", {".p2pfsignore": b"cache/\n", "cache/a": b""})
    cid = client.store("old").cid
    write("old", {"a.o": b"", "b.c": b""})
    os.mkfifo("old/fifo")
    assert lines(client.diff(cid, "./old", exclude="*.o")) == ["added b.c"]


def test_a_second_diff_reads_no_unchanged_file(client: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    cid = client.store("old").cid
    assert not lines(client.diff(cid, "./old"))
    monkeypatch.delattr(BlockRange, "read")
    monkeypatch.delattr(tree_updater, "matches")
    assert not lines(client.diff(cid, "./old"))


def test_the_command_line(client: Client, node: Node) -> None:
    client.store("old", name="old")
    assert node.cli("diff", "old", "old").stdout == ""
    result = node.cli("diff", "old", "./new", "--json", check=False)
    assert result.returncode == 1 and '{"change": "changed", "path": "big", "type": "file"}\n' in result.stdout
    result = node.cli("get", "--update", "--delete", "--dry-run", "old", "new")
    assert result.stdout.count("\n") == 1 and "delete      new/empty/\n" in result.stderr
    shutil.copytree("old", "unstored", symlinks=True)
    assert node.cli("diff", "old", "unstored").stdout == ""


def test_versions_by_short_cid_and_date(client: Client, node: Node) -> None:
    write("old", {"mark": b"dated"})
    first = client.store("old", name="logs/a").cid
    time.sleep(1)  # a date includes all of its second
    second = client.store("new", name="logs/a").cid
    client.store("old", name="twin")
    created = list(client.history("logs/a"))[-1].created
    date = time.strftime("logs/a@%Y-%m-%dT%H:%M:%SZ", time.gmtime(created))
    short = f"{str(first)[:4]}\u2026{str(first)[-6:]}"
    for ref in (date, short, str(first)[:16]):
        assert b"".join(client.read(f"{ref}/sub/small")) == b"1"
    assert client.stat("logs/a@2999-01-01Z").cid == second
    assert client.get(date) == Path("a")
    node.cli("raise", date)
    local = time.strftime("logs/a@%Y-%m-%d %H:%M:%S/mark", time.gmtime(created - 9 * 3600))
    assert node.cli("cat", local, env=os.environ | {"TZ": "XYZ+9"}).stdout == "dated"

    with pytest.raises(errors.NotFound, match=str(second)):
        client.remove("logs/a@2999-01-01Z")
    assert [(it.cid, it.name) for it in client.remove(date)] == [(first, "logs/a")]
    assert [(it.cid, it.name) for it in client.restore(date)] == [(first, "logs/a")]
    assert len(client.remove(short)) == len(client.restore(short)) == 2

    name = "logs/a@2999-01-01"
    client.store("old/turns", name=name)
    assert node.cli("cat", name).stdout == "t"
    client.remove(name)
    assert node.cli("stat", name, check=False).returncode == errors.NotFound.exit_code
