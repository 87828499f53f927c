"""Tests that `get` writes its target completely or not at all, and never writes anywhere else."""

import errno
import fcntl
import hashlib
import itertools
import os
import threading
import time
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from p2pfs import CID, Client, errors
from p2pfs.client import part_files
from p2pfs.client.download import get_directory, get_file
from p2pfs.protocol import wire
from tests.unit.client.fake_node import FakeConnection, FakeNode, Symlink, fake_cid, link_to, random_bytes, read_tree

MIB = 1024 * 1024
WAIT_S = 60.0


def test_get_puts_a_file_under_its_pins_name(node: FakeNode, client: Client, here: Path) -> None:
    cid = node.put(random_bytes(MIB), "big/model.bin")
    assert client.get("big/model.bin") == Path("model.bin")
    assert Path("model.bin").read_bytes() == random_bytes(MIB)
    assert client.get(cid, "other") == Path("other")
    assert sorted(os.listdir()) == ["model.bin", "other"]


def test_get_into_a_folder_and_of_a_path_inside(node: FakeNode, client: Client, here: Path) -> None:
    node.put({b"docs": {b"a.txt": b"hello"}}, "tree")
    Path("sub").mkdir()
    assert client.get("tree/docs/a.txt", "sub") == Path("sub/a.txt")
    assert Path("sub/a.txt").read_bytes() == b"hello"


def test_an_existing_target_is_refused_before_anything_is_fetched(node: FakeNode, client: Client, here: Path) -> None:
    node.put(b"new", "f")
    Path("f").write_bytes(b"old")
    with pytest.raises(errors.Refused, match="--force"):
        client.get("f")
    assert Path("f").read_bytes() == b"old"
    assert "FETCH" not in [request[0] for request in node.requests]
    client.get("f", force=True)
    assert Path("f").read_bytes() == b"new"
    assert os.listdir() == ["f"]


def test_an_interrupted_get_leaves_a_part_and_continues(node: FakeNode, client: Client, here: Path) -> None:
    node.put(random_bytes(100_000), "f")
    node.fetch_limit = 60_000
    with pytest.raises(errors.Unreachable):
        client.get("f")
    assert [name.endswith(part_files.PART_SUFFIX) for name in os.listdir()] == [True]
    node.fetch_limit = None
    client.get("f")
    assert 60_000 <= node.kept_bytes < 100_000
    assert os.listdir() == ["f"]


def test_interrupted_get_names_its_part_file(node: FakeNode, client: Client, here: Path) -> None:
    node.put(random_bytes(100_000), "f")
    node.fetch_limit = 60_000
    with pytest.raises(errors.Unreachable) as caught:
        client.get("f", "out")
    (part,) = os.listdir()
    assert [part in note for note in caught.value.__notes__] == [True]
    node.put({b"a": random_bytes(100_000)}, "d")
    with pytest.raises(errors.P2pfsError) as caught:
        client.get("d", "tree")
    (part,) = set(os.listdir()) - {part}
    assert [part in note for note in caught.value.__notes__] == [True]


def fake_statvfs(blocks: int) -> Any:
    """Return a replacement for os.statvfs that reports this many free 4 KiB blocks."""
    return lambda path: SimpleNamespace(f_blocks=1000, f_bavail=blocks, f_bfree=blocks, f_frsize=4096)


@pytest.mark.parametrize("tree", [random_bytes(100_000), {b"a": {b"b": random_bytes(100_000)}}])
def test_free_space_is_checked_before_download(
    node: FakeNode, client: Client, here: Path, monkeypatch: pytest.MonkeyPatch, tree: Any
) -> None:
    node.put(tree, "f")
    node.total_bytes = 100_000
    monkeypatch.setattr(os, "statvfs", fake_statvfs(20))
    with pytest.raises(errors.NoSpace, match=r"^out: 97.7 KiB are needed, but 80.0 KiB are free there$"):
        client.get("f", "out")
    assert os.listdir() == []
    assert {request[0] for request in node.requests} <= {"HELLO", "STAT"}
    monkeypatch.setattr(os, "statvfs", fake_statvfs(25))
    client.get("f", "out")


def test_free_space_check_credits_part_file(
    node: FakeNode, client: Client, here: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    node.put(random_bytes(100_000), "f")
    node.fetch_limit = 60_000
    with pytest.raises(errors.Unreachable):
        client.get("f")
    node.fetch_limit, node.total_bytes = None, 100_000
    monkeypatch.setattr(os, "statvfs", fake_statvfs(12))
    client.get("f")


def test_get_writes_into_fifo(node: FakeNode, client: Client, here: Path) -> None:
    node.put(random_bytes(200_000), "f")
    os.mkfifo("fifo")
    os.symlink("fifo", "link")
    for target in ("fifo", "link"):
        found: list[bytes] = []
        reader = threading.Thread(target=lambda into=found: into.append(Path("fifo").read_bytes()))
        reader.start()
        assert client.get("f", target, force=True) == Path(target)
        reader.join(WAIT_S)
        assert found == [random_bytes(200_000)]
    assert sorted(os.listdir()) == ["fifo", "link"]
    with pytest.raises(errors.NotFound):
        client.get("missing", "fifo")  # without a reader: nothing is opened


def test_fifo_without_reader_times_out(node: FakeNode, here: Path) -> None:
    node.put(b"x", "f")
    os.mkfifo("fifo")
    with Client(node.address, timeout_s=0.2) as client, pytest.raises(errors.DeadlinePassed):
        client.get("f", "fifo")


def test_remote_get_writes_sparse_file(remote: tuple[FakeNode, Client], here: Path) -> None:
    node, client = remote
    data = b"head" + bytes(8 * MIB)
    node.put(data, "f")
    found = client.get("f")
    assert found.read_bytes() == data
    assert found.stat().st_blocks * 512 <= 2 * MIB


def test_a_get_that_fetched_nothing_leaves_nothing(node: FakeNode, client: Client, here: Path) -> None:
    cid = node.put(b"x")

    def refuse(conn: FakeConnection, line: wire.Line) -> None:
        os.close(conn.fd())
        raise errors.NotFound("nobody has it")

    node.hooks["FETCH"] = refuse
    with pytest.raises(errors.NotFound):
        client.get(cid, "f")
    assert os.listdir() == []


def test_two_gets_of_one_target_do_not_mix(
    node: FakeNode, client: Client, here: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(part_files, "LOCK_WAIT_S", 0.0)
    cid = node.put(b"content")
    part = part_files.part_path("f", cid)
    with open(part, "wb") as other:
        fcntl.flock(other, fcntl.LOCK_EX)
        with pytest.raises(errors.Refused, match="another get"):
            client.get(cid, "f")
    assert client.get(cid, "f").read_bytes() == b"content"


def test_a_part_that_is_a_link_is_not_followed(node: FakeNode, client: Client, here: Path) -> None:
    cid = node.put(b"content")
    Path("victim").write_bytes(b"precious")
    os.symlink("victim", part_files.part_path("f", cid))
    with pytest.raises(errors.Refused, match="in the way"):
        client.get(cid, "f")
    assert Path("victim").read_bytes() == b"precious"


def test_hard_linked_part_file_is_not_written(node: FakeNode, client: Client, here: Path) -> None:
    cid = node.put(b"content")
    Path("finished").write_bytes(b"edited by its owner since")
    os.link("finished", part_files.part_path("f", cid))
    client.get(cid, "f")
    assert Path("finished").read_bytes() == b"edited by its owner since"
    assert Path("f").read_bytes() == b"content"


def test_a_name_taken_meanwhile_is_not_overwritten(node: FakeNode, client: Client, here: Path) -> None:
    cid = node.put(b"content")
    with pytest.raises(errors.Refused, match="meanwhile"):
        client.get(cid, "f", progress=lambda _: Path("f").write_bytes(b"quicker") and None)
    assert Path("f").read_bytes() == b"quicker"


def test_get_makes_a_link_and_does_not_follow_it(node: FakeNode, client: Client, here: Path) -> None:
    cid = node.put(Symlink(b"/etc/passwd"))
    assert os.readlink(client.get(cid, "l")) == "/etc/passwd"
    assert os.listdir() == ["l"]


def test_a_missing_folder_is_named(node: FakeNode, client: Client, here: Path) -> None:
    with pytest.raises(errors.NotFound, match="no such folder"):
        client.get(node.put(b"x"), "missing/f")


def test_a_folder_that_cannot_be_synced_is_refused_before_anything_comes(
    node: FakeNode, client: Client, here: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    cid = node.put(b"x")
    original = os.open

    def refuse(path: Any, flags: int, *args: Any, **kwargs: Any) -> int:
        if flags & os.O_DIRECTORY:  # simulates a directory with write but no read permission
            raise PermissionError(errno.EACCES, os.strerror(errno.EACCES), path)
        return original(path, flags, *args, **kwargs)

    monkeypatch.setattr(os, "access", lambda path, mode: mode != os.R_OK)
    monkeypatch.setattr(os, "open", refuse)
    with pytest.raises(errors.Refused):
        client.get(cid, "f")
    assert os.listdir() == [], "it says that it failed, so nothing is there"


def test_get_of_a_directory(node: FakeNode, client: Client, here: Path) -> None:
    tree = {
        b"a": b"1", b"empty": {}, b"deep": {b"er": {b"f": random_bytes(70_000)}}, b"link": Symlink(b"a"),
        "größe \n".encode(): b"odd",
        **{b"many-%d" % i: b"%d" % i for i in range(300)},
    }
    node.put(tree, "tree")
    assert client.get("tree") == Path("tree")
    assert read_tree(b"tree") == tree
    assert os.listdir() == ["tree"]
    assert node.connections <= 6
    with pytest.raises(errors.Refused, match="exists"):
        client.get("tree", force=True)


@pytest.mark.parametrize("name", [b"..", b".", b"", b"a/b", b"nul\0"])
def test_a_hostile_name_in_a_directory_is_refused(node: FakeNode, client: Client, here: Path, name: bytes) -> None:
    cid = node.put({b"good": b"1", name: b"evil"})
    with pytest.raises(errors.Refused, match="cannot create an entry in"):
        client.get(cid, "t")
    assert not os.path.lexists("t")
    assert not (here.parent / "b").exists()


def test_entry_cannot_escape_through_symlink(node: FakeNode, client: Client, here: Path) -> None:
    Path("outside").mkdir()
    children = Symlink(bytes(here / "outside")), {b"f": b"evil"}
    for child in children:
        node.put(child)
    cid = node.put_directory([link_to(child, b"d") for child in children])
    with pytest.raises(errors.Refused, match="twice"):
        client.get(cid, "t")
    assert os.listdir("outside") == []
    assert not os.path.lexists("t")


@pytest.mark.trouble
def test_directory_gets_reuse_connections(
    remote: tuple[FakeNode, Client], here: Path
) -> None:
    """Each new connection costs a TLS handshake, and nodes rate-limit handshakes per address."""
    node, client = remote
    node.put({b"a": random_bytes(100_000), b"b": random_bytes(200_000)}, "dir")
    for number in range(4):
        client.get("dir", f"copy {number}")
    assert node.connections <= 3 + 4, "one that lists, one for each file, and one each time to learn its age"


@pytest.mark.trouble
def test_a_directory_continues_from_its_part(node: FakeNode, client: Client, here: Path) -> None:
    tree = {b"%d" % i: random_bytes(70_000 + i) for i in range(20)}
    cid = node.put(tree)
    fetched = 0
    original = node._fetch

    def fail_late(conn: FakeConnection, line: wire.Line) -> None:
        nonlocal fetched
        fetched += 1
        if fetched > 10:
            os.close(conn.fd())
            raise errors.Busy("not now")
        original(conn, line)

    node.hooks["FETCH"] = fail_late
    with pytest.raises(errors.Busy):
        client.get(cid, "t")
    assert not os.path.lexists("t")
    del node.hooks["FETCH"]
    client.get(cid, "t")
    assert read_tree(b"t") == tree
    assert os.listdir() == ["t"]


@pytest.mark.parametrize("encrypt", [False, True])
def test_paths_longer_than_path_max(
    node: FakeNode, client: Client, here: Path, encrypt: bool
) -> None:
    inside = ["n" * 250] * 15
    # Make the path as long as can be stored from here. In a get it starts with the part's name, which is longer than
    # "d".
    inside.append("m" * min(250, 4080 - len(os.path.abspath("/".join(["d", *inside])))))
    os.makedirs("/".join(["d", *inside]))
    Path("/".join(["d", *inside, "f"])).write_bytes(b"x")
    stored = client.store("d", encrypt=encrypt)
    client.get(stored.link or stored.cid, "o" * 255)
    for name in ("o" * 255, *inside):
        os.chdir(name)
    assert Path("f").read_bytes() == b"x"


def test_foreign_file_in_part_directory_is_rejected(node: FakeNode, client: Client, here: Path) -> None:
    cid = node.put({b"a": {b"b": random_bytes(70_000)}})
    for subdir in ("tree", "tree/a"):
        part = Path(part_files.part_path("t", cid))
        part.mkdir(mode=0o700, exist_ok=True)
        (part / subdir).mkdir(parents=True, exist_ok=True)
        (part / subdir / "more").write_bytes(b"nobody verified it")
        with pytest.raises(errors.Refused, match=f"{subdir}/more. exists, and is not part of"):
            client.get(cid, "t")
        assert not os.path.lexists("t")
        (part / subdir / "more").unlink()
    client.get(cid, "t")
    assert read_tree(b"t") == {b"a": {b"b": random_bytes(70_000)}}


@pytest.mark.parametrize("third", [False, True])
def test_get_rechecks_part_after_waiting_for_lock(
    node: FakeNode, client: Client, here: Path, monkeypatch: pytest.MonkeyPatch, third: bool
) -> None:
    cid = node.put({b"f": random_bytes(70_000)})
    part = part_files.part_path("t", cid)
    os.mkdir(part, 0o700)
    first = os.open(part, os.O_RDONLY)
    fcntl.flock(first, fcntl.LOCK_EX)
    original, waits = time.sleep, threading.Event()
    monkeypatch.setattr(time, "sleep", lambda seconds: (waits.set(), original(seconds)))
    failed: list[errors.P2pfsError] = []

    def get() -> None:
        try:
            client.get(cid, "t")
        except errors.P2pfsError as error:
            failed.append(error)

    thread = threading.Thread(target=get)
    thread.start()
    assert waits.wait(WAIT_S)
    os.rmdir(part)  # The first get finishes.
    held = -1
    if third:  # A third get has started with a new part directory.
        monkeypatch.setattr(part_files, "LOCK_WAIT_S", 0.0)
        os.mkdir(part, 0o700)
        held = os.open(part, os.O_RDONLY)
        fcntl.flock(held, fcntl.LOCK_EX)
    else:
        os.mkdir("t")
    os.close(first)
    thread.join(WAIT_S)
    assert ["is being written by another get" if third else "t exists"] == [
        text for text in ("is being written by another get", "t exists") if text in str(failed)
    ]
    assert os.listdir(part if third else "t") == []
    if third:
        os.close(held)


def test_small_files_are_batched_and_resumed(
    node: FakeNode, client: Client, here: Path
) -> None:
    tree = {b"%d" % i: b"small %d" % i for i in range(150)}
    cid = node.put(tree)
    requests, has_written = itertools.count(), threading.Event()
    original = node._reads

    def fail_late(conn: FakeConnection, line: wire.Line) -> None:
        if next(requests):
            conn.body(line.length)
            has_written.wait(WAIT_S)  # an earlier failure would cut off the first batch, too
            raise errors.Busy("not now")
        original(conn, line)

    node.hooks["READS"] = fail_late
    with pytest.raises(errors.Busy):
        client.get(cid, "t", progress=lambda it: it.bytes and has_written.set())
    assert not os.path.lexists("t")
    (part,) = here.iterdir()
    changes = {path.name: path.stat() for path in (part / "tree").iterdir() if path.stat().st_size}
    first = next(iter(changes))
    (part / "tree" / first).write_bytes(b"torn, and longer than what it was")
    del node.hooks["READS"], changes[first]
    node.requests.clear()
    client.get(cid, "t")
    assert read_tree(b"t") == tree
    assert sum(request[0] == "READS" for request in node.requests) == 3, "64 at a time"
    assert all((here / "t" / name).stat().st_mtime_ns == was.st_mtime_ns for name, was in changes.items())


def test_file_larger_than_listed_is_fetched_singly(node: FakeNode, client: Client, here: Path) -> None:
    tree = {b"liar": random_bytes(100_000), b"small": b"1"}
    node.put(tree)
    cid = node.put_directory([(*link_to(data, name)[:2], 10) for name, data in tree.items()])
    client.get(cid, "t")
    assert read_tree(b"t") == tree


@given(
    st.text(max_size=300) | st.sampled_from(["a/b", "..", "x/..", "/", "ipfs://x", "sha256:00"]), st.lists(st.text())
)
def test_default_name_cannot_escape_directory(ref: str, pins: list[str]) -> None:
    cid = CID.parse(fake_cid(b""))
    name = part_files.name_for(ref, cid, pins)
    assert part_files.is_safe_name(name)
    assert os.path.dirname(name) == ""
    part = part_files.part_path(os.path.join("folder", name), str(cid))
    assert os.path.dirname(part) == "folder"
    assert len(os.fsencode(os.path.basename(part))) <= 255


@pytest.mark.trouble
@pytest.mark.parametrize("far", [False, True])
def test_sha256_mismatch_is_detected(
    node: FakeNode, client: Client, remote: tuple[FakeNode, Client], here: Path, far: bool
) -> None:
    if far:
        node, client = remote
    data = random_bytes(3 * MIB)
    right, wrong = f"sha256:{hashlib.sha256(data).hexdigest().upper()}", f"sha256:{'0' * 64}"
    node.put(data, right)
    assert client.get(right, "right").read_bytes() == b"".join(client.read(right)) == data
    for evil in (data, b"x", {b"d": b"x"}):
        node.put(evil, wrong)
        with pytest.raises(errors.Corrupt, match="catalog maps"):
            client.get(wrong, "wrong")
        if isinstance(evil, bytes):
            with pytest.raises(errors.Corrupt, match="whose actual SHA-256"):
                list(client.read(wrong))
    assert os.listdir() == ["right"]


@pytest.mark.parametrize("name", [".profile", "x/.ssh", "-rf"])
def test_untrusted_pin_name_is_not_dotfile_or_option(name: str) -> None:
    cid = CID.parse(fake_cid(b""))
    assert part_files.name_for(str(cid), cid, [name]) == str(cid)
    assert part_files.name_for(str(cid), cid, [name, "photo"]) == "photo"
    assert (
        part_files.name_for(name, cid, [name])
        == part_files.name_for(f"{cid}/{name}", cid, [])
        == name.rpartition("/")[2]
    )


def test_interrupted_remote_get_leaves_nothing(remote: tuple[FakeNode, Client], here: Path) -> None:
    node, client = remote
    node.put(random_bytes(100_000), "f")

    def disconnect(conn: FakeConnection, line: wire.Line) -> None:
        conn.part(random_bytes(60_000))
        raise errors.Unreachable("it broke off")

    node.hooks["READ"] = disconnect
    with pytest.raises(errors.Unreachable):
        client.get("f")
    assert os.listdir() == []


def test_wrong_cid_in_response_is_rejected(node: FakeNode, client: Client, here: Path) -> None:
    cid, other = node.put(random_bytes(1000)), node.put(random_bytes(2000))
    node.pinned[cid] = other
    calls, deadline, asked = client._calls, client._deadline(), CID.parse(cid)
    for into in (
        lambda fd: get_file.fetch_into(calls, fd, asked, "f", deadline, max),
        lambda fd: list(get_file.fill_gaps(calls, [get_file.Gaps(fd, asked, [(0, None)], 0)], deadline, max)),
    ):
        with open("f", "w+b") as file, pytest.raises(errors.ProtocolError, match=f"the node sent {other} for {cid}"):
            into(file.fileno())


def test_get_waits_for_part_file_lock(node: FakeNode, client: Client, here: Path) -> None:
    cid = node.put(b"content")
    part = os.open(part_files.part_path("f", cid), os.O_RDWR | os.O_CREAT)
    fcntl.flock(part, fcntl.LOCK_EX)
    timer = threading.Timer(0.1, os.close, [part])
    timer.start()
    assert client.get(cid, "f").read_bytes() == b"content"
    timer.join()


def test_no_space_from_node_names_target(node: FakeNode, client: Client, here: Path) -> None:
    def refuse(conn: FakeConnection, line: wire.Line) -> None:
        raise errors.NoSpace("cannot write the output file: No space left on device")

    cid = node.put(random_bytes(3 * MIB), "f")
    tree = node.put({b"big": random_bytes(3 * MIB)}, "tree")
    node.hooks["FETCH"] = refuse
    for ref, target in ((cid, "copy"), (tree, "folder")):
        with pytest.raises(errors.NoSpace, match=f"^{target}: cannot write the output file: No space left"):
            client.get(ref, target)


def test_local_enospc_names_target(
    node: FakeNode, client: Client, here: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(*args: Any) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    node.put(b"x", "f")
    node.put({b"x": b"y"}, "d")
    monkeypatch.setattr(os, "fsync", refuse)
    for name in ("f", "d"):
        with pytest.raises(errors.NoSpace, match=f"{name}-copy: no space left on device"):
            client.get(name, here / f"{name}-copy")
    with pytest.raises(errors.NoSpace, match=r"f\.car: no space left on device"):
        client.export_car("f", here / "f.car")


def test_failed_directory_get_leaves_no_threads(
    remote: tuple[FakeNode, Client], here: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(get_directory, "BATCH_SIZE", 1)  # each file on its own connection
    node, client = remote
    hanging, failing = random_bytes(200_000), random_bytes(300_000)
    node.put({b"hangs": hanging, b"never": failing}, "dir")
    has_begun, may_end = threading.Event(), threading.Event()

    def read(conn: FakeConnection, line: wire.Line) -> None:
        if line.args[0] == fake_cid(failing):
            assert has_begun.wait(WAIT_S)
            raise errors.Busy("not now")
        conn.part(hanging[:100_000])
        has_begun.set()
        may_end.wait(WAIT_S)  # simulates a hung node

    node.hooks["READ"] = read
    try:
        begin = time.monotonic()
        with pytest.raises(errors.Busy):
            client.get("dir")
        assert time.monotonic() - begin < 4, "it waited for the node that hangs"
        left = [thread.name for thread in threading.enumerate() if thread.name.startswith("get-")]
        assert not left, "whoever waits still empties the file when the node is given up, got by somebody else or not"
    finally:
        may_end.set()
    assert client.stat("dir").type == "directory", "the client's own connection was cut, too"
