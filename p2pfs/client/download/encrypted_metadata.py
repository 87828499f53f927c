"""Writes and reads the line-based metadata of an encrypted directory: its index and its attributes."""

from collections.abc import Iterator
from functools import partial
from typing import IO

from p2pfs import errors
from p2pfs.client.download import decrypt
from p2pfs.client.download.file_attributes import NO_ATTRS, FileAttrs
from p2pfs.client.rpc.calls import Calls
from p2pfs.client.rpc.deadline import Deadline
from p2pfs.formats.crypt import attributes, segments
from p2pfs.formats.crypt.directory_index import IndexRow
from p2pfs.formats.crypt.encrypted_content import EncryptedContent
from p2pfs.formats.crypt.segments import Cipher, Segment
from p2pfs.formats.ipld.cid import CID
from p2pfs.pins.verbs import LIST, ByRef


class LinesWriter:
    """Encrypts lines as they are added, so that the temporary file never contains plaintext."""

    def __init__(self, cipher: Cipher, file: IO[bytes], head: bytes) -> None:
        self._cipher = cipher
        self._file = file
        self._number = 0
        self._start = 0
        self._lines = bytearray(head)
        self._out = memoryview(bytearray(segments.SEGMENT_BYTES))

    def add_line(self, line: bytes) -> None:
        """Append a line, and encrypt any segments that it completes."""
        self._lines += line
        # Hold back a buffer that is exactly full, because the last segment must not be empty.
        while len(self._lines) > segments.capacity(self._number):
            self._encrypt_segment(segments.capacity(self._number), is_last=False)

    def close(self) -> None:
        """Encrypt the remaining data as the last segment."""
        self._encrypt_segment(len(self._lines), is_last=True)

    def ciphertext(self) -> Iterator[bytes]:
        """Return the ciphertext in chunks. Call `close` first."""
        self._file.seek(0)
        return iter(partial(self._file.read, segments.SEGMENT_BYTES), b"")

    def _encrypt_segment(self, length: int, is_last: bool) -> None:
        segment = Segment(self._number, self._start, length, is_last)
        self._file.write(self._cipher.encrypt(segment, bytes(self._lines[:length]), self._out))
        del self._lines[:length]
        self._number += 1
        self._start += length


def read_attributes(calls: Calls, root: CID, key: bytes, deadline: Deadline) -> attributes.AttributeTable | None:
    """Read the modes and times of an encrypted directory's entries with the root key. Return None if none were stored.

    Pair them with the rows of `decrypt.read_index` using `for row, kept in found.beside(rows)`. The directory's own
    attributes are `found[0]`. Raises Corrupt, Malformed, and NotFound if they were stored but no node has them.
    """
    file = _find_attributes(calls, root, key, deadline)
    return None if file is None else attributes.AttributeTable(decrypt.read(calls, file, 0, None, deadline))


def read_root_attrs(calls: Calls, root: CID, key: bytes, deadline: Deadline) -> FileAttrs:
    """Read only the directory's own attributes, which come first. Raises what `read_attributes` raises."""
    file = _find_attributes(calls, root, key, deadline)
    if file is None:
        return NO_ATTRS
    head = b"".join(decrypt.read(calls, file, 0, 2 * attributes.MAX_LINE_BYTES, deadline))
    return FileAttrs(*attributes.AttributeTable(head.splitlines(keepends=True)[:2])[0])


def read_rows(calls: Calls, root: CID, key: bytes, deadline: Deadline) -> Iterator[IndexRow]:
    """Like `decrypt.read_index`, but add modes and times if they were stored."""
    rows = decrypt.read_index(calls, root, key, deadline)
    all_attrs = read_attributes(calls, root, key, deadline)
    if all_attrs is None:
        yield from rows
    else:
        for row, attrs in all_attrs.zip_rows(rows):
            yield row if attrs is None else row._replace(mode=attrs.mode, mtime=attrs.mtime)


def _find_attributes(calls: Calls, root: CID, key: bytes, deadline: Deadline) -> EncryptedContent | None:
    try:
        return decrypt.find_file(calls, f"{root}/{attributes.NAME}", attributes.derive_key(key), deadline)
    except errors.NotFound:
        if any(entry.name == attributes.NAME for entry in calls.rows(deadline, LIST, ByRef(str(root)))):
            raise
        return None
