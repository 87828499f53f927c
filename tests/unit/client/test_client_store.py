"""Tests how the client uploads files (by descriptor), streams and trees, and how it handles errors from the node."""

import contextlib
import errno
import io
import os
import select
import socket
import tarfile
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from p2pfs import Client, errors
from p2pfs.client.rpc import connection_pool, request_stream
from p2pfs.client.rpc.deadline import Deadline
from p2pfs.client.upload.changing_files import SMALL_BYTES
from p2pfs.pins.verbs import STORE, StoreOptions
from p2pfs.protocol import wire
from p2pfs.protocol.verbs import Progress
from tests.unit.client.fake_node import FakeConnection, FakeNode, Symlink, fake_cid, random_bytes

MIB = 1024 * 1024
WAIT_S = 60.0


def test_a_regular_file_goes_by_descriptor(node: FakeNode, client: Client, tmp_path: Path) -> None:
    path = tmp_path / "model.bin"
    path.write_bytes(random_bytes(3 * MIB))
    stored = client.store(path, replicas=3, chunker="fixed-256KiB")
    assert node.trees[str(stored.cid)] == path.read_bytes()
    assert node.records == ["FD"]
    assert node.options == {
        "name": "model.bin", "replicas": 3, "chunker": "fixed-256KiB", "hash": "sha2-256", "reports_links": True,
    }
    assert (stored.size, stored.replicas, stored.nodes) == (3 * MIB, 2, ["a", "b"])


def test_proc_file_is_stored_completely(node: FakeNode, client: Client, here: Path) -> None:
    expected = Path("/proc/version").read_bytes()
    assert node.trees[str(client.store("/proc/version").cid)] == expected
    with open("/proc/version", "rb") as file:
        assert node.trees[str(client.store(file).cid)] == expected
    assert "FD" not in node.records


def test_empty_file_written_during_store_is_refused(
    client: Client, here: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    Path("tree").mkdir()
    Path("tree/log").touch()
    read = os.pread

    def late(fd: int, count: int, offset: int) -> bytes:
        Path("tree/log").write_bytes(b"the first half")
        return read(fd, count, offset)

    monkeypatch.setattr(os, "pread", late)
    with pytest.raises(errors.Refused, match=r"tree/log. was changed while it was read"):
        client.store("tree")


def test_a_read_error_names_the_file(
    node: FakeNode, client: Client, here: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    Path("tree").mkdir()
    Path("tree/bad").write_bytes(b"bad")
    monkeypatch.setattr(os, "read", lambda *_: raise_os_error(errno.EIO))
    for encrypt in (False, True):
        monkeypatch.setattr(os, "pread", lambda *_: raise_os_error(errno.EIO))
        with pytest.raises(errors.Refused, match=r"cannot read .*/tree/bad.: Input/output error"):
            client.store("tree", encrypt=encrypt)


def test_a_car_that_cannot_be_read_is_named(client: Client) -> None:
    with pytest.raises(errors.Refused, match=r"cannot read ./proc/self/mem.: Input/output error"):
        client.import_car("/proc/self/mem")


@pytest.mark.parametrize("encrypt", [False, True])
def test_callback_error_is_not_a_read_error(
    node: FakeNode, client: Client, here: Path, monkeypatch: pytest.MonkeyPatch, encrypt: bool
) -> None:
    Path("f").write_bytes(random_bytes(3 * MIB))

    def on_progress(progress: Progress) -> None:
        raise BrokenPipeError(errno.EPIPE, os.strerror(errno.EPIPE))

    # Simulate a progress report from the node before each record.
    monkeypatch.setattr(
        request_stream.RequestStream, "_poll_responses", lambda out: on_progress(Progress(0, None))
    )
    with pytest.raises(BrokenPipeError):
        client.store("f", encrypt=encrypt, progress=on_progress)


def raise_os_error(number: int) -> bytes:
    raise OSError(number, os.strerror(number))


def test_open_file_is_sent_by_descriptor_only_at_offset_0(
    node: FakeNode, client: Client, here: Path
) -> None:
    Path("f").write_bytes(b"0123456789")
    with open("f", "rb") as file:
        assert client.store(file, name="whole").name == "whole"
        assert node.records == ["FD"]
        file.seek(4)
        stored = client.store(file)
    assert node.trees[str(stored.cid)] == b"456789"
    assert node.records == ["FD", "FILE", "PART", "END"]


def test_wrapped_file_objects_are_read_through_read(
    node: FakeNode, client: Client, here: Path
) -> None:
    data = random_bytes(2 * MIB + 1)
    Path("f").write_bytes(data)
    with tarfile.open("t.tar", "w") as tar:
        tar.add("f")
    cid = node.put(data)

    class Backwards(io.FileIO):
        def read(self, size: int | None = -1) -> bytes:
            return super().read(size)[::-1]

    with (
        tarfile.open("t.tar") as tar, client.open(cid) as opened, Backwards("f") as backwards,
        client.open(cid) as again,
    ):
        member = tar.extractfile("f")
        assert member is not None
        assert str(client.store(member).cid) == cid, "a member of a tar"
        assert str(client.store(opened).cid) == cid, "what is stored already"
        pieces = [data[at : at + wire.MAX_PART][::-1] for at in range(0, len(data), wire.MAX_PART)]
        assert str(client.store(backwards).cid) == fake_cid(b"".join(pieces)), (
            "what the object gives, not its descriptor"
        )
        assert client.store(again, encrypt=True).size == len(data), "and that encrypted"
    with open("w", "wb", buffering=0) as written, pytest.raises(errors.UsageError, match="a readable file"):
        client.store(written)


@pytest.mark.parametrize("size", [0, 1, MIB, 3 * MIB + 7])
def test_a_file_object_is_streamed_in_parts(node: FakeNode, client: Client, size: int) -> None:
    stored = client.store(io.BytesIO(random_bytes(size)), name="x", dry_run=True)
    assert node.trees[str(stored.cid)] == random_bytes(size)
    assert node.options == {"name": "x", "dry_run": True}
    assert node.records.count("PART") == -(-size // MIB)


def test_pipe_is_streamed_with_keepalives(
    node: FakeNode, client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(request_stream, "KEEPALIVE_S", 0.01)
    read_end, write_end = os.pipe()

    def write() -> None:
        with open(write_end, "wb", buffering=0) as pipe:
            pipe.write(b"first ")
            node.alive.clear()
            assert node.alive.wait(WAIT_S)
            pipe.write(b"second")

    writer = threading.Thread(target=write)
    writer.start()
    with open(read_end, "rb") as pipe:
        stored = client.store(pipe)
    writer.join()
    assert node.trees[str(stored.cid)] == b"first second"


class ChattyConnection:
    """A fake connection to a node that reports progress twice a second of simulated time. It also provides that clock.
    """

    def __init__(self, source: socket.socket) -> None:
        self.now_s = 0.0
        self.sent: list[tuple[float, str, object]] = []
        self._source = source
        self._ours, self._theirs = socket.socketpair()

    def clock(self) -> float:
        self.now_s += 0.5
        assert self.now_s < 60, "nothing was sent for so long that the node gave up"
        self._theirs.send(b"x")
        return self.now_s

    def fileno(self) -> int:
        return self._ours.fileno()

    def stream(self, verb: str, body: bytes) -> Iterator[bytes]:
        while self._ours.recv(1):
            yield b'{"bytes": 1}'

    def can_read(self) -> bool:
        return bool(select.select([self._ours], [], [], 0)[0])

    def send_record(self, name: str, *args: Any, body: object = None, **others: object) -> None:
        self.sent.append((self.now_s, name, body))
        if len(self.sent) == 2:
            self._source.send(b"at last")

    def send_records(self, lines: bytes, hear: object) -> None:
        self.send_record("several", body=lines)

    def close(self) -> None:
        self._ours.close()
        self._theirs.close()


def test_keepalives_are_sent_while_node_reports_progress() -> None:
    ours, theirs = socket.socketpair()
    node = ChattyConnection(theirs)
    with ours, theirs, contextlib.closing(node):
        out = request_stream.RequestStream(node, Deadline(None), STORE, StoreOptions(), None, True, node.clock)  # type: ignore[arg-type]
        out.wait_readable(ours.fileno())
        assert [sent[1:] for sent in node.sent] == [("PART", b""), ("PART", b"")]
        assert all(
            sent[0] - begin_s < request_stream.KEEPALIVE_S + 2 for sent, begin_s in zip(node.sent, (0, 15), strict=True)
        )


def test_slow_small_files_act_as_keepalives() -> None:
    ours, theirs = socket.socketpair()
    node = ChattyConnection(theirs)
    with ours, theirs, contextlib.closing(node):
        out = request_stream.RequestStream(node, Deadline(None), STORE, StoreOptions(), None, True, node.clock)  # type: ignore[arg-type]
        while len(node.sent) < 2:
            node.clock()
            out.buffer_record("SMALL", b"name", body=b"slow")
        assert all(
            sent[0] - begin_s < request_stream.KEEPALIVE_S + 2 for sent, begin_s in zip(node.sent, (0, 15), strict=True)
        )


def test_node_error_is_raised_while_pipe_is_idle(node: FakeNode, client: Client) -> None:
    node.refuse_store_after = 3
    read_end, write_end = os.pipe()
    with open(read_end, "rb") as pipe, open(write_end, "wb", buffering=0) as source:
        source.write(b"more than three")
        with pytest.raises(errors.NoSpace, match="max_size"):
            client.store(pipe)


@pytest.mark.trouble
def test_node_progress_extends_send_timeout(
    node: FakeNode, client: Client, here: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(connection_pool, "PROGRESS_TIMEOUT_S", 0.2)
    Path("tree").mkdir()
    Path("tree/a").write_bytes(random_bytes(MIB))
    for number in range(16):  # more than the socket buffer holds
        Path(f"tree/b{number}").write_bytes(random_bytes(SMALL_BYTES))
    descriptor = node._descriptor

    def read_slowly(conn: FakeConnection) -> bytes:
        for _ in range(8):
            threading.Event().wait(0.1)
            conn.part({"bytes": 0, "new_bytes": 0})
        return descriptor(conn)

    monkeypatch.setattr(node, "_descriptor", read_slowly)
    seen: list[Progress] = []
    assert client.store("tree", progress=seen.append).size == 2 * MIB
    assert len(seen) > 8
    monkeypatch.setattr(node, "_descriptor", lambda conn: node.release.wait(WAIT_S))
    with pytest.raises(errors.DeadlinePassed, match="did not read"):
        client.store("tree")
    node.release.set()


def test_send_failure_raises_node_error(node: FakeNode, client: Client) -> None:
    node.refuse_store_after = 0
    with pytest.raises(errors.NoSpace, match="max_size"):
        client.store(io.BytesIO(random_bytes(30 * MIB)))
    assert not node.pinned
    assert client.stat(node.put(b"x")).size == 1


def test_progress_reports_bytes_and_size(node: FakeNode, client: Client, here: Path) -> None:
    Path("f").write_bytes(b"x" * 1000)
    seen: list[Progress] = []
    client.store("f", progress=seen.append)
    assert seen == [(1000, 1000)]
    seen.clear()
    client.store(io.BytesIO(b"abc"), progress=seen.append)
    assert seen == [(3, None)]


def test_a_text_file_object_is_refused(client: Client) -> None:
    with pytest.raises(errors.UsageError, match="binary"):
        client.store(io.StringIO("text"))  # type: ignore[arg-type]


@pytest.mark.parametrize("kind", ["missing", "socket", "fifo", "device", "unreadable"])
def test_unstorable_path_is_named_in_error(
    node: FakeNode, client: Client, here: Path, kind: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    path = "/dev/null" if kind == "device" else "odd"
    if kind == "fifo":
        os.mkfifo(path)
    if kind == "socket":
        listener = socket.socket(socket.AF_UNIX)
        listener.bind(path)
    if kind == "unreadable":
        Path(path).write_bytes(b"x")
        real = os.open

        def refuse(name: Any, *args: Any, **kwargs: Any) -> int:
            if os.path.basename(os.fsencode(name)) == b"odd":
                raise PermissionError(13, "Permission denied", name)
            return real(name, *args, **kwargs)

        monkeypatch.setattr(os, "open", refuse)
    with pytest.raises(errors.NotFound if kind == "missing" else errors.Refused, match=path):
        client.store(path)
    assert not node.pinned


@pytest.mark.trouble
def test_a_tree_is_sent_with_small_files_in_line_and_large_ones_by_descriptor(
    node: FakeNode, client: Client, here: Path
) -> None:
    tree = {
        b"big": random_bytes(SMALL_BYTES + 1), b"empty": b"", b"none": {},
        b"small": random_bytes(SMALL_BYTES),
        b"sub": {b"link": Symlink(b"../big"), **{b"%d" % i: b"%d" % i for i in range(500)}},
    }
    node.put(tree)
    client.get(fake_cid(tree), "t")
    node.records.clear()
    seen: list[Progress] = []
    stored = client.store("t", progress=seen.append)
    assert node.trees[str(stored.cid)] == tree
    assert node.records.count("FD") == 1
    assert seen[-1].bytes == seen[-1].size


def test_a_file_that_changes_while_it_is_sent_is_refused(node: FakeNode, client: Client, here: Path) -> None:
    Path("t").mkdir()
    Path("t/a").write_bytes(b"1")
    Path("t/shrinking").write_bytes(random_bytes(1000))

    real = os.pread

    def read_and_shrink(fd: int, count: int, offset: int) -> bytes:
        data = real(fd, count, offset)
        if data == random_bytes(1000):
            os.truncate("t/shrinking", 500)
        return data

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(os, "pread", read_and_shrink)
        with pytest.raises(errors.Refused, match=r"shrinking.*changed"):
            client.store("t")
    assert not node.pinned
    assert client.store("t").size == 501
