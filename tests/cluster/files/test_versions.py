"""Tests removing, retaining and restoring the versions of a name. All tests share one node."""

import io
import json
import time
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any, cast

import pytest

from devtools.harness.cluster import Cluster, Node, wait_until
from p2pfs import Client, errors
from p2pfs.net.client_connection import connect


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Node]:
    options = {"cluster__replicas": "1", "cluster__write_quorum": "1"}
    with Cluster(tmp_path_factory.mktemp("versions"), 1, **options) as nodes:
        yield nodes[0]


@pytest.fixture
def client(node: Node) -> Iterator[Client]:
    with Client(node.control) as client:
        yield client


def store(client: Client, name: str, *contents: str) -> list[str]:
    """Store one version per content and return their CIDs."""
    return [str(client.store(io.BytesIO(content.encode()), name=name).cid) for content in contents]


def text(client: Client, ref: str) -> str:
    return b"".join(client.read(ref)).decode()


def test_a_removed_name_is_restored_whole(client: Client) -> None:
    old, middle, new = store(client, "a", "a1", "a2", "a3")
    removed = client.remove("a")
    assert [str(one.cid) for one in removed] == [new, middle, old]
    assert all(one.until is not None and one.created is not None and one.until > one.created for one in removed)
    with pytest.raises(errors.NotFound):
        client.stat("a")
    assert [str(one.cid) for one in client.restore("a")] == [new, middle, old]
    assert [str(pin.cid) for pin in client.versions("a")] == [new, middle, old]
    assert [str(one.cid) for one in client.restore("a")] == [new], "nothing is left to do"


def test_remove_and_restore_version_by_cid(client: Client) -> None:
    old, new = store(client, "b", "b1", "b2")
    for cid, left in ((new, "b1"), (old, "b2")):
        assert [str(one.cid) for one in client.remove(cid)] == [cid]
        assert text(client, "b") == left
        client.restore(cid)
        assert text(client, "b") == "b2"


def test_restored_version_does_not_supersede_newer_one(client: Client) -> None:
    store(client, "c", *"0123456789", "c1")
    client.remove("c")
    store(client, "c", "c2")
    client.restore("c")
    assert text(client, "c") == "c2"
    assert len(list(client.versions("c"))) == 12


def test_versions_stored_in_a_burst_keep_their_order(client: Client) -> None:
    cids = store(client, "burst", *map(str, range(100)))
    dates = [it.created for it in client.versions("burst")]
    assert dates == sorted(dates, reverse=True) and dates[0] <= time.time()
    for removed in ([99], [99, 98], [95, 97, 96]):
        for call in (client.remove, client.restore):
            for number in removed:
                call(cids[number])
        assert [str(it.cid) for it in client.versions("burst")] == [*map(str, reversed(cids))]
    client.remove("burst", keep_last=1)
    for cid in (cids[-2], cids[50]):
        client.restore(cid)
        assert text(client, "burst") == "99"
    client.remove("burst")
    for _ in range(3):
        client.restore("burst")
        assert text(client, "burst") == "99"


def burst(client: Client, name: str, then=lambda: None) -> list[str]:
    """Store versions until the last three share a date, and call `then` in that same second."""
    cids = []
    while True:
        cids += store(client, name, *(f"{name} {len(cids) + it}" for it in range(3)))
        if len({it.created for it in list(client.versions(name))[:3]}) == 1:
            now = int(time.time())
            then()
            if int(time.time()) == now:
                return cids


def test_a_version_without_notes_stays_ahead_of_a_burst(client: Client, tmp_path: Path) -> None:
    store(client, "car source", "imported")
    client.export_car("car source", tmp_path / "car")
    cids = burst(client, "car", lambda: client.import_car(tmp_path / "car", name="car"))
    for cid in (cids[0], cids[-1]):
        client.remove(cid)
        client.restore(cid)
        assert text(client, "car") == "imported"


def test_the_trash_shows_the_last_version_of_a_burst(client: Client) -> None:
    cids = burst(client, "trash")
    client.remove(cids[-1])
    client.remove("trash")
    assert [str(it.cid) for it in client.removed(pattern="trash")] == cids[-1:]


def test_a_backup_moves_a_version_behind_a_burst(tmp_path: Path) -> None:
    def copy() -> None:
        source.export_buckets(tmp_path / "backup")
        target.import_buckets(tmp_path / "backup")

    with (
        Cluster(tmp_path / "source", 1) as first, Client(first[0].control) as source,
        Cluster(tmp_path / "target", 1) as second, Client(second[0].control) as target,
    ):
        store(source, "e", "again")
        copy()
        cids = burst(source, "e", lambda: store(source, "e", "again"))
        copy()
        target.remove(cids[0])
        target.restore(cids[0])
        assert text(target, "e") == "again"


def test_remove_with_retention_options(client: Client) -> None:
    cids = store(client, "d", "d1", "d2", "d3", "d4")
    assert client.remove("d", older_than_s=3600) == []
    dry = client.remove("d", keep_last=3, dry_run=True)
    assert [(str(one.cid), one.until) for one in dry] == [(cids[0], None)]
    assert [str(one.cid) for one in client.remove("d", keep_last=2)] == [cids[1], cids[0]]
    assert client.remove("d", keep_last=2) == []
    with pytest.raises(errors.UsageError, match="is one version"):
        client.remove(cids[3], keep_last=1)
    assert text(client, "d") == "d4"


def test_patterns_and_literal_names_are_distinguished(client: Client, node: Node) -> None:
    for name in ("e/1", "e/2", "e/[1]", "f1"):
        store(client, name, name)
    with pytest.raises(errors.NotFound):
        client.remove("e/*")
    assert [one.name for one in client.remove("e/[1]", patterns=True)] == ["e/[1]"]
    with pytest.raises(errors.NotFound):
        client.remove("e/[1]", patterns=True)
    assert node.cli("rm", "--dry-run", "e/*").stdout.count("\n") == 2
    assert sorted(one.name for one in client.remove("e/[!3]", patterns=True)) == ["e/1", "e/2"]
    assert text(client, "f1") == "f1"


def test_list_and_restore_removed_names_by_pattern(client: Client, node: Node) -> None:
    for name, *contents in (("o/1", "old", "new"), ("o/2", "2"), ("o/live", "old", "new"), ("o/[2]", "[2]")):
        store(client, name, *contents)
    client.remove("o/live", keep_last=1)
    assert list(client.removed(pattern="o/*")) == [], "the name is there, only a version of it went"
    until = {one.name: one.until for one in client.remove("o/[!l]*", patterns=True)}
    listed = list(client.removed(pattern="o/*"))
    assert [(one.name, one.versions, one.type) for one in listed] == [
        ("o/1", 2, "file"), ("o/2", 1, "file"), ("o/[2]", 1, "file"),
    ]
    assert all(one.until == pytest.approx(until[one.name], abs=5) for one in listed)
    assert [one.name for one in client.removed()][:3] == [one.name for one in listed]
    with pytest.raises(errors.NotFound, match=r"p2pfs-cli restore o/1$"):
        client.stat("o/1/inside")
    with pytest.raises(errors.NotFound):
        client.restore("o/*")

    preview = node.cli("restore", "--dry-run", "o/*").stdout
    assert sorted(line.split()[1] for line in preview.splitlines()) == ["o/1", "o/1", "o/2", "o/[2]"]
    assert len(list(client.removed(pattern="o/*"))) == 3, "nothing was changed"
    assert [one.name for one in client.restore("o/[2]", patterns=True)] == ["o/[2]"], "a name is no pattern"
    assert sorted(one.name for one in client.restore("o/*", patterns=True)) == ["o/1", "o/1", "o/2"]
    assert [text(client, name) for name in ("o/1", "o/2", "o/live")] == ["new", "2", "new"]
    assert len(list(client.versions("o/live"))) == 1, "a pattern means names that are gone"
    with pytest.raises(errors.NotFound):
        client.restore("o/*", patterns=True)


def test_restore_dry_run_matches_restore(client: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("p2pfs.client.api.list_and_remove.PAGE_ROWS", 1)
    old, new = store(client, "p", "p1", "p2")
    store(client, "q", "p1")
    for ref in (old, new):
        client.remove(ref)
    for ref, names in (("p", ["p"]), (old, ["p", "q"])):
        preview = client.restore(ref, dry_run=True)
        assert sorted(one.name for one in preview) == names
        assert preview == client.restore(ref)
    for ref in ("p", old):
        assert client.restore(ref, dry_run=True) == [], "nothing is left to do"
    with pytest.raises(errors.NotFound):
        client.restore("nothing", dry_run=True)


def test_several_refs_are_removed_though_one_is_unknown(client: Client, node: Node) -> None:
    store(client, "g", "g")
    store(client, "h", "h")
    done = node.cli("rm", "g", "unknown", "h", check=False)
    assert done.returncode == errors.NotFound.exit_code and "unknown" in done.stderr
    assert [line.split()[1] for line in done.stdout.splitlines()] == ["g", "h"]
    assert node.cli("restore", "g", "h").stdout == done.stdout


def test_each_name_is_listed_once_and_its_versions_with_removed_ones(client: Client, tmp_path: Path) -> None:
    cids = store(client, "i/1", "i1", "i2", "i3")
    client.remove(cids[1])
    (tmp_path / "sub").mkdir()
    client.store(tmp_path, name="i/2")
    listed = list(client.names(pattern="i/*"))
    assert [(one.name, one.versions, one.type) for one in listed] == [("i/2", 1, "directory"), ("i/1", 2, "file")]
    assert str(listed[1].cid) == cids[2]
    assert [str(pin.cid) for pin in client.pins(pattern="i/1")] == [cids[2], cids[0]]
    versions = list(client.history("i/1"))
    assert [(str(one.cid), one.until is None) for one in versions] == [
        (cids[2], True), (cids[0], True), (cids[1], False),
    ]
    with pytest.raises(errors.NotFound):
        next(client.history("i"))


def test_long_lists_come_in_pages(client: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("p2pfs.client.api.list_and_remove.PAGE_ROWS", 1)
    monkeypatch.setattr("p2pfs.client.api.list_and_remove.MAX_PAGE", 2)
    for number in range(5):
        store(client, f"j{number}", "j")
    assert [one.name for one in client.names(pattern="j?")] == ["j4", "j3", "j2", "j1", "j0"]
    client.remove("j?", patterns=True)
    assert [one.name for one in client.removed(pattern="j?")] == ["j0", "j1", "j2", "j3", "j4"]


def test_directory_size_and_cluster_capacity(client: Client, node: Node, tmp_path: Path) -> None:
    (tmp_path / "sub").mkdir()
    for name in ("a", "sub/b", "sub/c"):
        (tmp_path / name).write_text("12345")
    client.store(tmp_path, name="k")
    whole, part = client.stat("k"), client.stat("k/sub")
    assert (whole.size, whole.total_size, part.total_size, part.created) == (None, 15, 10, None)
    assert whole.created is not None
    assert "size     15\n" in node.cli("stat", "k", "k/a").stdout
    capacity = client.room()
    assert (capacity.copies, capacity.members[0].name) == (1, node.name)
    assert capacity.used > 0 and 0 < capacity.fits == capacity.free
    client.remove("k")
    client.gc(dry_run=True)
    capacity = client.room()
    assert capacity.held >= 10 and capacity.until is not None and capacity.until > time.time()


def test_restore_says_when_nothing_was_removed(node: Node, client: Client) -> None:
    store(client, "present", "content")
    for flags in ([], ["--dry-run"]):
        assert "nothing to restore" in node.cli("restore", *flags, "present").stderr
    client.remove("present")
    assert node.cli("restore", "present").stderr == ""


@pytest.mark.parametrize("encrypt", [False, True])
def test_progress_of_a_directory_counts_identical_files(client: Client, tmp_path: Path, encrypt: bool) -> None:
    (tmp_path / "same").mkdir()
    for number in range(5):
        (tmp_path / "same" / str(number)).write_bytes(b"x" * 1000)
    stored, seen = client.store(tmp_path / "same", encrypt=encrypt), []
    client.get(stored.link or stored.cid, tmp_path / "copy", progress=seen.append)
    assert [(it.bytes, it.size) for it in seen] == [(done, 5000) for done in range(1000, 5001, 1000)]


def store_raw(node: Node, content: str, **options: object) -> dict[str, Any]:
    """Send a raw STORE request with arbitrary options."""
    with closing(connect(str(node.control), None, 10.0, None)) as connection:
        stream = connection.stream("STORE", body=json.dumps(options).encode())
        connection.send_record("SMALL", "x", body=content.encode())
        for _ in stream:
            pass
        return cast("dict[str, Any]", json.loads(stream.result))


def test_store_with_keep_and_expiry(client: Client, node: Node) -> None:
    store(client, "l", "l1", "l2", "l3")
    store_raw(node, "l4", name="l", keep=2)
    assert [text(client, str(pin.cid)) for pin in client.history("l") if pin.until is None] == ["l4", "l3"]
    cid = store_raw(node, "m", name="m", expires_s=0.5)["cid"]
    assert client.stat(cid).expires is not None
    wait_until(lambda: not list(client.pins(pattern="m")), 20, "it is removed by itself")
    assert [one.until is None for one in client.history("m")] == [False]
    client.restore("m")
    assert client.stat("m").expires is None
    for options in ({"keep": 1}, {"keep": 0, "name": "l"}, {"expires_s": 0}, {"expires_s": 1, "pinned": False}):
        with pytest.raises(errors.UsageError):
            store_raw(node, "n", **options)
    with pytest.raises(errors.Forbidden, match="removes older versions and needs the right to administer"):
        store_raw(node, "n", name="l", keep=1, role="store")


def test_store_without_sha256(node: Node) -> None:
    usual, without = (store_raw(node, "abc", pinned=False, **options) for options in ({}, {"sha256": False}))
    assert usual["sha256"] == "ba7816bf8f01cfea414140de5dae2223b00361a396177a9cb410ff61f20015ad"
    assert (without["cid"], without["sha256"]) == (usual["cid"], None)
