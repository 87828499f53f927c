"""Exposes a stored file as a seekable binary file object."""

import io
import os
from collections.abc import Callable, Iterator

from p2pfs import errors
from p2pfs.formats.ipld.cid import CID

MIN_WINDOW_BYTES = 128 * 1024
"""Request size for the first read and for a read after a seek."""
MAX_WINDOW_BYTES = 4 * 1024 * 1024
"""Maximum request size for sequential reads. At this size the round-trip time is negligible."""

ReadRange = Callable[[int, int], Iterator[bytes | memoryview]]
"""Takes (offset, length) and yields the bytes of that range in chunks."""


class RemoteFile(io.RawIOBase):
    """Reads ranges of one CID, with read-ahead for sequential access. Not thread-safe."""

    def __init__(self, cid: CID, size: int, read_range: ReadRange) -> None:
        super().__init__()
        self.cid = cid
        self.size = size
        self._read_range = read_range
        self._position = 0
        self._buffer = memoryview(b"")
        self._buffer_start = 0
        self._window_bytes = MIN_WINDOW_BYTES

    def readable(self) -> bool:
        """Return True: the file is open for reading."""
        return True

    def seekable(self) -> bool:
        """Return True: the file supports random access."""
        return True

    def tell(self) -> int:
        """Return the position of the next byte to be read."""
        self._check_open()
        return self._position

    def seek(self, offset: int, whence: int = os.SEEK_SET) -> int:
        """Set the position; reads past the end return nothing. Raises ValueError for a negative position."""
        self._check_open()
        base = {os.SEEK_SET: 0, os.SEEK_CUR: self._position, os.SEEK_END: self.size}
        if whence not in base:
            raise ValueError(f"whence {whence} must be SEEK_SET, SEEK_CUR or SEEK_END")
        if base[whence] + offset < 0:
            raise ValueError(f"position {base[whence] + offset} is before the start of the file")
        self._position = base[whence] + offset
        return self._position

    def readinto(self, buffer: memoryview) -> int:  # type: ignore[override]
        """Read into the buffer and return the byte count, which is 0 only at the end. Raises P2pfsError."""
        self._check_open()
        needed = min(len(buffer), self.size - self._position)
        if needed <= 0:
            return 0
        offset = self._position - self._buffer_start
        if not 0 <= offset < len(self._buffer):
            self._fetch(needed)
            offset = 0
        count = min(needed, len(self._buffer) - offset)
        memoryview(buffer).cast("B")[:count] = self._buffer[offset : offset + count]
        self._position += count
        return count

    def _fetch(self, needed: int) -> None:
        is_sequential = self._position == self._buffer_start + len(self._buffer) and self._position > 0
        self._window_bytes = min(2 * self._window_bytes, MAX_WINDOW_BYTES) if is_sequential else MIN_WINDOW_BYTES
        length = min(max(needed, self._window_bytes), MAX_WINDOW_BYTES, self.size - self._position)
        # Release the old window first, so that only one is in memory.
        self._buffer = memoryview(b"")
        data = bytearray()
        for piece in self._read_range(self._position, length):
            data += piece
        if len(data) != length:
            raise errors.ProtocolError(f"{self.cid}: {length} bytes were requested, {len(data)} arrived")
        self._buffer, self._buffer_start = memoryview(data), self._position

    def close(self) -> None:
        """Close the file and release the read-ahead buffer."""
        self._buffer = memoryview(b"")
        super().close()

    def _check_open(self) -> None:
        if self.closed:
            raise ValueError("I/O operation on a closed file")
