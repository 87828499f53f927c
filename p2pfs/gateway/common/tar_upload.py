"""Stores a tar request body as a directory. The console uses this to upload a dropped folder.

Nothing is unpacked to disk: entries are streamed to the node. The upload is committed only after the whole body
arrives.
"""

from __future__ import annotations

import functools
import tarfile
from collections.abc import Callable, Iterator
from typing import IO, Any, cast

from p2pfs import errors
from p2pfs.client.rpc.request_stream import RequestStream
from p2pfs.client.upload.receipts import Stored
from p2pfs.client.upload.send import SMALL_BYTES
from p2pfs.formats.json_records import decode
from p2pfs.gateway.common.node_client import NodeClient
from p2pfs.gateway.common.upload_body import Upload

MAX_DEPTH = 512
CHUNK_BYTES = 128 * 1024
"""Files are forwarded in pieces of this size, which is what a slow client costs in memory."""


def store_tar(upload: Upload, node: NodeClient, options: dict[str, Any]) -> Stored:
    """Store a tar as a directory, with these options of STORE. Raises UsageError for an invalid tar or entry."""
    with node.uploads.open_store(options) as out, upload.keeping_alive(out.keepalive):
        out.record("DIR", b"-")
        converter = _TarConverter(out)
        read_tar(upload, converter.add)
        converter.close_dirs(0)
        out.record("END")
        return decode(Stored, out.end())


def read_tar(upload: Upload, add: Callable[[tarfile.TarFile, tarfile.TarInfo], None]) -> None:
    """Call `add` for each entry as it arrives. Raises UsageError if the tar is invalid."""
    try:
        with tarfile.open(fileobj=cast(Any, upload), mode="r|", errorlevel=2) as tar:
            for entry in tar:
                add(tar, entry)
    except (tarfile.TarError, UnicodeError, EOFError, ValueError, OverflowError) as error:
        raise errors.UsageError(f"the body is not a complete tar archive: {error}") from None
    while upload.read(CHUNK_BYTES):
        pass  # drain the padding after the archive, which also detects a disconnect


def file_chunks(file: IO[bytes]) -> Iterator[bytes]:
    """Yield the content of an entry."""
    return iter(functools.partial(file.read, CHUNK_BYTES), b"")


def entry_segments(entry: tarfile.TarInfo) -> list[str]:
    """Return an entry's path. Raises UsageError if it leaves the folder."""
    segments = [segment for segment in entry.name.split("/") if segment not in ("", ".")]
    if ".." in segments or entry.name.startswith("/") or len(segments) > MAX_DEPTH or not (segments or entry.isdir()):
        raise errors.UsageError(f"{entry.name[:200]!r} is not inside the folder")
    return segments


class _TarConverter:
    """Converts tar entries to STORE records and tracks the current directory."""

    def __init__(self, out: RequestStream) -> None:
        self._out = out
        self._open_dirs: list[str] = []

    def add(self, tar: tarfile.TarFile, entry: tarfile.TarInfo) -> None:
        """Send an entry and any parent directories that are not open yet. A directory's entries must be contiguous."""
        segments = entry_segments(entry)
        parents = segments if entry.isdir() else segments[:-1]
        common = 0
        while common < min(len(parents), len(self._open_dirs)) and parents[common] == self._open_dirs[common]:
            common += 1
        if not entry.isdir() or common < len(parents):
            self.close_dirs(common)
        for segment in parents[common:]:
            self._out.buffer_record("DIR", _encoded(segment))
            self._open_dirs.append(segment)
        if entry.issym():
            self._out.buffer_record("LINK", _encoded(segments[-1]), body=_encoded(entry.linkname))
        elif entry.isreg():
            self._send_file(tar, entry, _encoded(segments[-1]))
        elif not entry.isdir():
            raise errors.UsageError(f"{entry.name[:200]!r} is neither file, directory nor symbolic link")

    def close_dirs(self, depth: int) -> None:
        """Close the open directories below this depth."""
        for _ in self._open_dirs[depth:]:
            self._out.buffer_record("END")
        del self._open_dirs[depth:]

    def _send_file(self, tar: tarfile.TarFile, entry: tarfile.TarInfo, name: bytes) -> None:
        file = tar.extractfile(entry)
        assert file is not None
        if entry.size <= SMALL_BYTES:
            self._out.buffer_record("SMALL", name, body=file.read())
            return
        self._out.record("FILE", name)
        for chunk in file_chunks(file):
            self._out.record("PART", body=chunk)
        self._out.record("END")


def _encoded(name: str) -> bytes:
    return name.encode("utf-8", "surrogateescape")
