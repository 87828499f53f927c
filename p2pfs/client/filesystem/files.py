"""The file objects that the file system opens."""

import io
from collections.abc import Buffer, Callable
from functools import partial
from typing import IO, Any

from fsspec.spec import AbstractBufferedFile

from p2pfs.client.api.pin_tree import Item
from p2pfs.client.client import Client
from p2pfs.client.filesystem import reads
from p2pfs.client.filesystem.read_ahead import ReadAhead
from p2pfs.client.upload.writer import VersionWriter

LINE_BYTES = 4096


class Reader(AbstractBufferedFile):  # type: ignore[misc]
    """Reads the version that was opened, also after pickling."""

    def __init__(self, fs: Any, item: Item, options: dict[str, Any], position: int = 0) -> None:
        self._item, self._options, self._whole = item, options, reads.Wanted.of(item.path, item)
        self.details = item.info()
        super().__init__(fs, item.path, **options | {"cache_type": options.get("cache_type") or "readahead"})
        if not any(options.values()):
            self.cache = ReadAhead(partial(_read_range, fs.client, self._whole), item.size)
        self.seek(position)

    def _fetch_range(self, start: int, end: int) -> bytes:
        return _read_range(self.fs.client, self._whole, start, end)

    def readline(self, size: int | None = -1) -> bytes:
        """Return a line. fsspec would copy a whole block for each, and step back out of its cache."""
        line, left = bytearray(), self.size if size is None or size < 0 else size
        while not line.endswith(b"\n"):
            cached = getattr(self.cache, "end", 0) - self.loc
            if not (piece := self.read(min(LINE_BYTES, left - len(line), cached if cached > 0 else LINE_BYTES))):
                break
            line += piece[: (end := piece.find(b"\n") + 1 or len(piece))]
            self.seek(end - len(piece), io.SEEK_CUR)
        return bytes(line)

    def __reduce__(self) -> tuple[Callable[..., Reader], tuple[Any, ...]]:
        return Reader, (self.fs, self._item, self._options, self.loc)


def _read_range(client: Client, file: reads.Wanted, start: int, stop: int) -> bytes:
    return reads.read_one(client, file._replace(start=start, stop=min(stop, file.size)))


class DeferredWriter(VersionWriter):
    """A file within `fs.transaction`, which calls `commit` or `discard` at its end."""

    def _finish(self) -> None:
        pass


class Compressing(io.BufferedIOBase):
    """Writes through a compressor, and closes the file below it too."""

    def __init__(self, file: VersionWriter, compressor: IO[bytes]) -> None:
        self._file, self._compressor = file, compressor
        self._is_wrapper_dropped = False

    def writable(self) -> bool:
        """Return True."""
        return True

    def write(self, data: Buffer, /) -> int:
        """Compress all of `data`."""
        return self._compressor.write(data)

    def tell(self) -> int:
        """Return the number of bytes before compression."""
        return self._compressor.tell()

    def close(self) -> None:
        """See `VersionWriter.close`."""
        if self._is_wrapper_dropped:
            self._is_wrapper_dropped = False
        elif not self.closed:
            super().close()
            with self._file:
                self._compressor.close()

    def _dealloc_warn(self, wrapper: object) -> None:
        self._is_wrapper_dropped = True

    def __del__(self) -> None:
        """Unlike other files, it is not closed, which would store a part."""
