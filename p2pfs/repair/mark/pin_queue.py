"""Queues the pins that arrive between two updates of the live set, spilling to a temporary file to bound memory."""

import contextlib
import logging
import os
import struct
import tempfile
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import BinaryIO, NamedTuple

import xxhash

from p2pfs import green
from p2pfs.catalog.pins import Pin
from p2pfs.disks.datadir import write_all
from p2pfs.disks.local_store import LocalStore
from p2pfs.formats.ipld.cid import CID
from p2pfs.formats.redundancy import Coding

log = logging.getLogger(__name__)

CHUNK_PINS = 2000
"""Pins per write to the file."""
MAX_BUFFERED_PINS = 100_000
"""The most pins to hold in memory, about 10 MB. Only a full or stalled disk lets so many accumulate."""
_HEAD = struct.Struct(">QQ?BB")
"""A record: size, replicas, whether the pin is removed, and the lengths of the CID and coding that follow."""


class _Chunk(NamedTuple):
    """A range of the file, and its checksum. A flipped bit would get a live block collected."""

    offset: int
    length: int
    digest: int


class PinQueue:
    """Pins, reduced to the fields that marking needs. The file has no name, so it does not outlive the process."""

    def __init__(self, local: LocalStore, group: green.Group, folder: Path) -> None:
        """`group` runs the writes to a file in `folder`."""
        self._local = local
        self._group = group
        self._folder = folder
        self.count = 0
        self.has_lost_pins = False
        """Whether pins were dropped or could not be read back, so that only a walk finds their blocks."""
        self._buffered: list[bytes] = []
        self._chunks: list[_Chunk] = []
        self._file: BinaryIO | None = None
        self._is_spilling = False
        self._may_spill = True
        self._is_closed = False

    def add(self, pins: list[Pin]) -> None:
        """Queue pins without blocking or yielding."""
        if len(self._buffered) + len(pins) > MAX_BUFFERED_PINS:
            self.has_lost_pins = True
        if self.has_lost_pins:
            return
        self._buffered += map(_pack, pins)
        self.count += len(pins)
        if len(self._buffered) >= CHUNK_PINS and self._may_spill and not self._is_spilling:
            self._is_spilling = True
            self._group.spawn("spill", self._spill)

    def _spill(self) -> None:
        try:
            while len(self._buffered) >= CHUNK_PINS and self._may_spill:
                # Pins leave the buffer only once they are written, so `pages` need not wait for a write.
                self._chunks.append(self._local.run(self._write, b"".join(self._buffered[:CHUNK_PINS])))
                del self._buffered[:CHUNK_PINS]
        except OSError as error:
            log.warning("new pins are queued in memory, because %s cannot be written: %s", self._folder, error)
            self._may_spill = False
        finally:
            self._is_spilling = False
        if self._is_closed:
            self.close()

    def _write(self, data: bytes) -> _Chunk:
        if self._file is None:
            self._folder.mkdir(0o700, exist_ok=True)
            self._file = tempfile.TemporaryFile(buffering=0, dir=self._folder)  # noqa: SIM115  closed by close()
        offset = self._file.tell()
        write_all(self._file.fileno(), memoryview(data))
        return _Chunk(offset, len(data), xxhash.xxh3_64_intdigest(data))

    def pages(self) -> Iterator[list[Pin]]:
        """Yield the queued pins. Check `has_lost_pins` afterwards."""
        self._may_spill = False
        chunks, buffered = list(self._chunks), list(self._buffered)
        for chunk in chunks:
            try:
                page = self._local.run(self._read, chunk)
            except OSError as error:
                log.warning("the queue of new pins in %s cannot be read: %s", self._folder, error)
                self.has_lost_pins = True
                return
            yield page
        for start in range(0, len(buffered), CHUNK_PINS):
            yield list(_unpack(b"".join(buffered[start : start + CHUNK_PINS])))

    def _read(self, chunk: _Chunk) -> list[Pin]:
        assert self._file is not None
        data = os.pread(self._file.fileno(), chunk.length, chunk.offset)
        if xxhash.xxh3_64_intdigest(data) != chunk.digest:
            raise OSError("its checksum does not match")
        return list(_unpack(data))

    def close(self) -> None:
        """Release the file, once a running write has finished."""
        self._is_closed, self._may_spill = True, False
        if self._file is not None and not self._is_spilling:
            with contextlib.suppress(OSError):  # its content is no longer needed
                self._local.run(self._file.close)


def _pack(pin: Pin) -> bytes:
    cid, coding = pin.cid.encode(), str(pin.coding or "").encode("ascii")
    return _HEAD.pack(_clamp(pin.size), _clamp(pin.replicas), pin.removed, len(cid), len(coding)) + cid + coding


def _clamp(value: object) -> int:
    return min(max(value, 0), 2**64 - 1) if isinstance(value, int) else 0  # a ledger row may claim anything


def _unpack(data: bytes) -> Iterable[Pin]:
    end = 0
    while end < len(data):
        size, replicas, is_removed, cid_length, coding_length = _HEAD.unpack_from(data, end)
        middle = end + _HEAD.size + cid_length
        cid, end = CID.decode(data[middle - cid_length : middle]), middle + coding_length
        coding = Coding.parse(data[middle:end].decode("ascii")) if coding_length else None
        yield Pin(cid, "", size, None, replicas, 0, 0, 0, "", is_removed, coding=coding)
