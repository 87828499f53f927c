"""The index of an encrypted directory: names, structure, sizes and keys, as JSON lines.

    {"p2pfs": "index", "version": 1}
    {"dir": NAME}                               starts a directory
    {"end": true}                               ends it
    {"file": NAME, "size": N, "key": BASE64}    its content is the next encrypted stream, numbered from 0
    {"link": NAME, "target": TEXT}

The root itself has no line. Names are UTF-8. Non-UTF-8 bytes in a link target are encoded as lone surrogates.
"""

import base64
import binascii
import contextlib
import json
from collections.abc import Iterable, Iterator, Mapping
from typing import Literal, NamedTuple

lazy from Crypto.Cipher import AES

from p2pfs import errors
from p2pfs.formats.crypt.segments import KEY_BYTES, Cipher
from p2pfs.formats.ipld.directory import MAX_TARGET_BYTES, check_name

CONTEXT = b"p2pfs 1 index"
"""The associated data of the index stream, so that a file and an index cannot be substituted for each other."""
NAME = "index"
"""The index's name in the root directory."""
GROUP = 1024
"""Number of encrypted files per subdirectory of the root."""
MAX_DEPTH = 256
MAX_LINE_BYTES = 64 * 1024
"""Enough for an escaped link target of 4096 bytes."""
MAX_SIZE = 2**53
_HEADER = {"p2pfs": "index", "version": 1}
_KINDS_BY_KEYS = {
    ("dir",): "enter", ("end",): "leave", ("file", "key", "size"): "file", ("link", "target"): "symlink",
}


class IndexCipher(Cipher):
    """Encrypts and decrypts an index with pycryptodome. File content, which is much larger, uses OpenSSL."""

    def __init__(self, key: bytes, header: bytes) -> None:
        """Raises Corrupt for an invalid header."""
        super().__init__(key, header, CONTEXT)

    def _encrypt(self, nonce: bytes, plaintext: bytes | memoryview, out: memoryview) -> bytes:
        cipher = AES.new(self._key, AES.MODE_GCM, nonce=nonce)
        cipher.encrypt(plaintext, output=out[: len(plaintext)])
        return cipher.digest()

    def _decrypt(self, nonce: bytes, ciphertext: memoryview, tag: bytes, out: memoryview) -> bool:
        cipher = AES.new(self._key, AES.MODE_GCM, nonce=nonce)
        cipher.decrypt(ciphertext, output=out[: len(ciphertext)])
        with contextlib.suppress(ValueError):
            cipher.verify(tag)
            return True
        return False


class IndexRow(NamedTuple):
    """A line of the index. "enter" and "leave" rows enclose a directory's entries."""

    kind: Literal["enter", "file", "symlink", "leave"]
    name: str = ""
    size: int = 0
    key: bytes = b""
    target: str = ""
    number: int = -1
    """A file's number. Its encrypted stream is at `stream_path(number)` below the root."""
    mode: int | None = None
    """This and `mtime` come from the `attributes` stream, not from the index."""
    mtime: tuple[int, int] | None = None

    @property
    def type(self) -> str:
        """The entry's type as named in directory listings."""
        return "directory" if self.kind == "enter" else self.kind


def stream_path(number: int) -> str:
    """Return the path of a file's encrypted stream below the root."""
    return f"{number // GROUP}/{number % GROUP}"


def header_line() -> bytes:
    """Return the header line."""
    return _line(_HEADER)


def row_line(row: IndexRow) -> bytes:
    """Encode a row as one line."""
    if row.kind == "enter":
        return _line({"dir": row.name})
    if row.kind == "leave":
        return _line({"end": True})
    if row.kind == "symlink":
        return _line({"link": row.name, "target": row.target})
    return _line({"file": row.name, "size": row.size, "key": base64.b64encode(row.key).decode("ascii")})


def _line(row: Mapping[str, object]) -> bytes:
    return json.dumps(row, separators=(",", ":")).encode("ascii") + b"\n"


def read_rows(chunks: Iterable[bytes]) -> Iterator[IndexRow]:
    """Parse an index from chunks of bytes, and yield its rows with the files numbered. Raises Malformed.

    Anyone with the key could have written it, so names are validated as in any untrusted directory.
    """
    depth = number = 0
    lines = _lines(chunks)
    if _parse(next(lines, b"")) != _HEADER:
        raise errors.Malformed("the index of an encrypted directory has a header that this version does not know")
    for line in lines:
        row = _row(_parse(line))
        depth += {"enter": 1, "leave": -1}.get(row.kind, 0)
        if not 0 <= depth <= MAX_DEPTH:
            raise errors.Malformed(f"the index of an encrypted directory is {depth} directories deep")
        if row.kind == "file":
            row = row._replace(number=number)
            number += 1
        yield row
    if depth:
        raise errors.Malformed("the index of an encrypted directory ends in the middle of a directory")


def _lines(chunks: Iterable[bytes]) -> Iterator[bytes]:
    rest = b""
    for chunk in chunks:
        *complete, rest = (rest + chunk).split(b"\n")
        yield from complete
        if len(rest) > MAX_LINE_BYTES:
            break
    if rest:
        raise errors.Malformed("a line of an encrypted directory's index is truncated or too long")


def _parse(line: bytes) -> dict[str, object]:
    try:
        if len(line) > MAX_LINE_BYTES:
            raise ValueError
        row = json.loads(line)
    except (ValueError, RecursionError):
        raise errors.Malformed("a line of an encrypted directory's index is not JSON, or too long") from None
    if not isinstance(row, dict):
        raise errors.Malformed("a line of an encrypted directory's index is not a JSON object")
    return row


def _row(row: dict[str, object]) -> IndexRow:
    try:
        kind = _KINDS_BY_KEYS[tuple(sorted(row))]
        if kind == "leave":
            if row["end"] is not True:
                raise ValueError("an end")
            return IndexRow("leave")
        name = _text(row[{"enter": "dir", "file": "file", "symlink": "link"}[kind]])
        check_name(name.encode("utf-8"))
        if kind == "enter":
            return IndexRow("enter", name)
        if kind == "symlink":
            return IndexRow("symlink", name, target=_target(row["target"]))
        if type(size := row["size"]) is not int or not 0 <= size <= MAX_SIZE:
            raise ValueError("a size")
        key = base64.b64decode(_text(row["key"]), validate=True)
        if len(key) != KEY_BYTES:
            raise ValueError("a key")
        return IndexRow("file", name, size, key)
    except (KeyError, ValueError, binascii.Error, errors.UsageError) as error:
        # Do not quote the line: it may contain a key.
        reason = str(error) if isinstance(error, errors.UsageError) else "this version does not know its format"
        raise errors.Malformed(f"a line of an encrypted directory's index: {reason}") from None


def _text(value: object) -> str:
    if not isinstance(value, str):
        raise ValueError("a text")
    return value


def _target(value: object) -> str:
    target = _text(value)
    raw = target.encode("utf-8", "surrogateescape")
    if not raw or len(raw) > MAX_TARGET_BYTES or b"\0" in raw:
        raise ValueError("a target")
    return target


def find(rows: Iterable[IndexRow], path: tuple[str, ...]) -> IndexRow | None:
    """Return the row at `path`, or None. For a directory, the following rows are its contents."""
    matched = skip_depth = 0
    for row in rows:
        if row.kind == "leave":
            if not skip_depth:
                return None
            skip_depth -= 1
        elif not skip_depth and row.name == path[matched]:
            if matched == len(path) - 1:
                return row
            if row.kind != "enter":
                return None
            matched += 1
        elif row.kind == "enter":
            skip_depth += 1
    return None


def descendants(rows: Iterable[IndexRow]) -> Iterator[tuple[int, IndexRow]]:
    """Yield (depth, row) for the rest of the current directory. Its direct children have depth 0."""
    depth = 0
    for row in rows:
        if row.kind == "leave":
            depth -= 1
            if depth < 0:
                return
        yield depth, row
        if row.kind == "enter":
            depth += 1
