"""Plays the kernel's part of FUSE over a socket. The layouts are written out here, apart from `abi`."""

import errno
import socket
import struct
import threading
from collections.abc import Iterator
from typing import Any

import pytest

from p2pfs import errors
from p2pfs.client.mount import file_system
from p2pfs.client.mount.abi import Opcode
from p2pfs.client.mount.server import Server
from p2pfs.client.mount.tree_nodes import Attributes, File, FixedDirectory, Node, Unreadable


class Text(File):
    def __init__(self, data: bytes, error: Exception | None = None) -> None:
        super().__init__(Attributes(0), data, 3)
        self.error = error

    def read(self, start: int, stop: int) -> Iterator[bytes]:
        yield self._content[start:stop]
        if self.error:
            raise self.error


class Kernel:
    def __init__(self, channel: socket.socket) -> None:
        self.channel = channel
        self.files: dict[bytes, Node] = {}
        self.root = FixedDirectory(Attributes(0), self.files)
        self.reports: list[str] = []

    def ask(self, opcode: int, number: int, body: bytes = b"") -> bytes:
        self.channel.send(struct.pack("=IIQQ16x", 40 + len(body), opcode, 77, number) + body)
        reply = self.channel.recv(2**16)
        length, code, unique = struct.unpack_from("=IiQ", reply)
        assert (length, unique) == (len(reply), 77)
        if code:
            raise OSError(errno.errorcode[-code])
        return reply[16:]

    def lookup(self, name: bytes) -> int:
        return int(struct.unpack("=Q120x", self.ask(Opcode.LOOKUP, 1, name + b"\0"))[0])

    def read(self, number: int, offset: int = 0) -> bytes:
        return self.ask(Opcode.READ, number, struct.pack("=8xQI20x", offset, 4096))

    def readdir(self, handle: bytes, offset: int, size: int = 1024) -> dict[bytes, int]:
        reply, entries = self.ask(Opcode.READDIRPLUS, 1, struct.pack("=8sQI20x", handle, offset, size)), {}
        assert len(reply) <= size
        while reply:
            ino, following, length = struct.unpack_from("=QQI", reply, 128)
            entries[reply[152 : 152 + length]] = ino
            assert following == offset + len(entries)
            reply = reply[152 + length + -length % 8 :]
        return entries


@pytest.fixture
def kernel() -> Iterator[Kernel]:
    ours, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
    with ours:
        ours.settimeout(10)
        kernel = Kernel(ours)
        thread = threading.Thread(target=Server(theirs.detach(), kernel.root, kernel.reports.append).run, args=[int])
        thread.start()
        yield kernel
    thread.join(10)
    assert not thread.is_alive()


def test_a_replaced_name_gets_another_inode(kernel: Kernel) -> None:
    numbers = []
    for data in (b"old", b"new", b"old"):
        kernel.files[b"a"] = Text(data)
        numbers.append(kernel.lookup(b"a"))
    assert list(map(kernel.read, numbers)) == [b"old", b"new", b"old"]
    assert (numbers[2], kernel.read(numbers[0], 4096), kernel.lookup(b"absent")) == (numbers[0], b"", 0)


@pytest.mark.parametrize(("node", "reports"), [
    (Text(b"ab"), 1), (Text(b"abc", errors.Corrupt("lie")), 1), (Unreadable("why"), 1), (Text(b"abc", KeyError()), 0),
])
def test_a_failure_is_eio_and_is_reported_once(kernel: Kernel, node: Node, reports: int) -> None:
    kernel.files[b"a"] = node
    for _ in range(2):
        with pytest.raises(OSError, match="EIO"):
            kernel.read(kernel.lookup(b"a"))
    assert len(kernel.reports) == reports


def test_seekdir_and_rewinddir(kernel: Kernel) -> None:
    kernel.files |= {b"%d" % it: Text(b"abc") for it in range(30)} | {b"bad": Unreadable("why")}
    names, handle = [b".", b"..", *kernel.files], kernel.ask(Opcode.OPENDIR, 1)
    for offset in (0, 6, 8, 8, 25, 3, 30, 33, 99, 32, 0):
        assert list(kernel.readdir(handle, offset)) == names[offset : offset + 6]
    kernel.files.clear()
    assert list(kernel.readdir(handle, 0)) == names[:2]


def test_a_failed_listing_does_not_look_complete(kernel: Kernel, monkeypatch: pytest.MonkeyPatch) -> None:
    def failing() -> Iterator[Any]:
        yield from list(kernel.files.items())[:5]
        raise errors.Unreachable("away")

    kernel.files |= {b"%d" % it: Text(b"abc") for it in range(7)}
    monkeypatch.setattr(kernel.root, "entries", failing)
    kernel.readdir(handle := kernel.ask(Opcode.OPENDIR, 1), 0)
    with pytest.raises(OSError, match="EIO"):
        kernel.readdir(handle, 6)
    monkeypatch.undo()
    assert list(kernel.readdir(handle, 6)) == [b"4", b"5", b"6"]


def test_sorting_a_large_directory_by_inode_keeps_its_order(kernel: Kernel) -> None:
    kernel.files |= {b"%d" % it: Text(b"abc") for it in range(300)}
    listed = kernel.readdir(kernel.ask(Opcode.OPENDIR, 1), 0, 60_000)
    assert listed[b"0"] == kernel.lookup(b"0")
    assert sorted(listed, key=listed.__getitem__)[file_system.MAX_NUMBERED :] == list(listed)[-46:]


def test_the_kernel_is_asked_to_drop_the_oldest_inodes(kernel: Kernel, monkeypatch: pytest.MonkeyPatch) -> None:
    kernel.files |= {b"a": FixedDirectory(Attributes(0), {}), b"b": Text(b"abc"), b"c": Text(b"abc")}
    numbers = list(map(kernel.lookup, kernel.files))
    monkeypatch.setattr(file_system, "MAX_INODES", 1)
    assert struct.unpack("=IiQI12xQQ", kernel.channel.recv(99)) == (48, 9, 0, 2, *numbers[:2])


def test_an_inode_stays_until_every_lookup_is_forgotten() -> None:
    table = file_system.Inodes(FixedDirectory(Attributes(0), {}))
    (number,) = {table.remember(1, b"a", Text(b"abc")) for _ in range(3)}
    handlers = file_system.FileSystem(table).handlers
    assert handlers[Opcode.FORGET](number, struct.pack("=Q", 1)) is None
    assert table.path(number) == "a"
    assert handlers[Opcode.BATCH_FORGET](0, struct.pack("=I4xQQ", 1, number, 2)) is None
    with pytest.raises(KeyError):
        table[number]
