"""Finds, damages and removes the blocks in a directory, packed or not. It follows STORE.md, and uses no p2pfs code."""

import contextlib
import os
import re
import struct
import zlib
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

_HEADER = re.compile(rb"\xf7pk1(....)(.{8})([\x12\x1e]\x20.{32}|\x13\x40.{64})", re.DOTALL)
MAX_HEADER_BYTES = 82
_SUFFIXES = {0x12: "", 0x1E: ".blake3", 0x13: ".sha2-512"}


class BlockCopy(NamedTuple):
    """A block's file, or its record in a pack."""

    name: str
    """The name that its file has, or would have."""
    path: Path
    size: int
    offset: int = 0
    """Where its bytes begin."""
    header: bytes = b""

    @property
    def folder(self) -> Path:
        """The data directory or disk."""
        return self.path.parents[1 if self.header else 2]

    def read(self) -> bytes:
        """Return its bytes."""
        with self.path.open("rb") as file:
            return os.pread(file.fileno(), self.size, self.offset)

    def overwrite(self, data: bytes, at: int = 0) -> None:
        """Change some of its bytes, as bit rot does: the file keeps its times."""
        info = self.path.stat()
        self.path.chmod(0o600)
        with self.path.open("r+b") as file:
            os.pwrite(file.fileno(), data, self.offset + at)
        os.utime(self.path, ns=(info.st_atime_ns, info.st_mtime_ns))

    def flip_bit(self, at: int = 0) -> None:
        """Corrupt it."""
        self.overwrite(bytes([self.read()[at] ^ 1]), at)

    def unlink(self) -> None:
        """Make it vanish, and no other block."""
        if self.header:
            with self.path.open("r+b") as file:
                os.pwrite(file.fileno(), _mark(self.path, self.header), self.offset - len(self.header) + 4)
        else:
            self.path.unlink()


def _mark(pack: Path, header: bytes) -> bytes:
    return struct.pack(">I", zlib.crc32(bytes.fromhex(pack.stem) + header[:4] + bytes(4) + header[8:]) | 1)


def records(pack: Path, data: bytes, start: int = 0, end: int | None = None) -> Iterator[BlockCopy]:
    """Yield the records that are not marked as removed, in the bytes of a pack from `start`. They are not verified.

    `end` is the length of the pack, if the bytes do not reach that.
    """
    room = len(data) if end is None else end - start
    for match in _HEADER.finditer(data):
        offset, size = struct.unpack(">II", match[2])
        if offset == start + match.start() and match.end() + size <= room and match[1] != _mark(pack, match[0]):
            yield BlockCopy(match[3][2:].hex() + _SUFFIXES[match[3][0]], pack, size, start + match.end(), match[0])


def packed(folder: Path) -> list[tuple[BlockCopy, bytes]]:
    """Return all records with their bytes. If a compaction may have hidden some, the packs are read again."""
    while True:
        before, found = pack_sizes(folder), list[tuple[BlockCopy, bytes]]()
        for pack in before:
            with contextlib.suppress(OSError):
                data = pack.read_bytes()
                found += ((it, data[it.offset : it.offset + it.size]) for it in records(pack, data))
        after = pack_sizes(folder)
        if before.keys() == after.keys() and all(after[pack] >= size for pack, size in before.items()):
            return found


def pack_sizes(folder: Path) -> dict[Path, int]:
    """Return the length of each pack."""
    return _sizes(folder, "packs/????????????.pack")


def _sizes(folder: Path, pattern: str) -> dict[Path, int]:
    sizes = {}
    for path in sorted(folder.glob(pattern)):
        with contextlib.suppress(FileNotFoundError):
            sizes[path] = path.stat().st_size
    return sizes


def block_copies(*folders: Path) -> list[BlockCopy]:
    """Return the copies in these data directories or disks."""
    files = [BlockCopy(path.name, path, size) for it in folders for path, size in _sizes(it, "blocks/???/*").items()]
    return files + [copy for it in folders for copy, _ in packed(it)]


def copies_of(block: bytes, *folders: Path) -> list[BlockCopy]:
    """Return the copies of the block with this multihash."""
    return [it for it in block_copies(*folders) if it.name == block[2:].hex() + _SUFFIXES[block[0]]]
