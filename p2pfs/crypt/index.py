"""The index of an encrypted directory: names, structure, sizes and keys, as JSON lines.

    {"p2pfs": "index", "version": 1}
    {"dir": NAME}                               starts a directory
    {"end": true}                               ends it
    {"file": NAME, "size": N, "key": BASE64}    its content is the next encrypted stream, numbered from 0
    {"link": NAME, "target": TEXT}

The root itself has no line. Names are UTF-8. Non-UTF-8 bytes in a link target are encoded as lone surrogates.
"""

from __future__ import annotations

import base64
import binascii
import contextlib
import json
from collections.abc import Iterable, Iterator
from typing import Any, Literal, NamedTuple

from p2pfs import errors
from p2pfs.core.ipld.directory import MAX_TARGET_BYTES, check_name
from p2pfs.crypt.segments import KEY_BYTES, Cipher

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
_HEAD: dict[str, Any] = {"p2pfs": "index", "version": 1}
_SHAPES = {
    ("dir",): "enter", ("end",): "leave", ("file", "key", "size"): "file", ("link", "target"): "symlink",
}


class IndexCipher(Cipher):
    """Encrypts and decrypts an index with pycryptodome. File content, which is much larger, uses OpenSSL."""

    def __init__(self, key: bytes, header: bytes) -> None:
        """Raises Corrupt for an invalid header."""
        super().__init__(key, header, CONTEXT)

    def _encrypt(self, nonce: bytes, plain: bytes | memoryview, out: memoryview) -> bytes:
        from Crypto.Cipher import AES  # imported lazily: only directories need it

        cipher = AES.new(self._key, AES.MODE_GCM, nonce=nonce)
        cipher.encrypt(plain, output=out[: len(plain)])
        return cipher.digest()

    def _decrypt(self, nonce: bytes, sealed: memoryview, tag: bytes, out: memoryview) -> bool:
        from Crypto.Cipher import AES

        cipher = AES.new(self._key, AES.MODE_GCM, nonce=nonce)
        cipher.decrypt(sealed, output=out[: len(sealed)])
        with contextlib.suppress(ValueError):
            cipher.verify(tag)
            return True
        return False


class Row(NamedTuple):
    """A line of the index. "enter" and "leave" rows enclose a directory's entries."""

    kind: Literal["enter", "file", "symlink", "leave"]
    name: str = ""
    size: int = 0
    key: bytes = b""
    target: str = ""
    number: int = -1
    """A file's number. Its encrypted stream is at `place(number)` below the root."""
    mode: int | None = None
    """This and `mtime` come from the `attributes` stream, not from the index."""
    mtime: tuple[int, int] | None = None

    @property
    def type(self) -> str:
        """The entry's type as named in directory listings."""
        return "directory" if self.kind == "enter" else self.kind


def place(number: int) -> str:
    """Return the path of a file's encrypted stream below the root."""
    return f"{number // GROUP}/{number % GROUP}"


def head_line() -> bytes:
    """Return the header line."""
    return _line(_HEAD)


def row_line(row: Row) -> bytes:
    """Encode a row as one line."""
    if row.kind == "enter":
        return _line({"dir": row.name})
    if row.kind == "leave":
        return _line({"end": True})
    if row.kind == "symlink":
        return _line({"link": row.name, "target": row.target})
    return _line({"file": row.name, "size": row.size, "key": base64.b64encode(row.key).decode("ascii")})


def _line(row: dict[str, Any]) -> bytes:
    return json.dumps(row, separators=(",", ":")).encode("ascii") + b"\n"


def read_rows(pieces: Iterable[bytes]) -> Iterator[Row]:
    """Parse an index from chunks of bytes, and yield its rows with the files numbered. Raises Malformed.

    Anyone with the key could have written it, so names are validated as in any untrusted directory.
    """
    depth = number = 0
    lines = _lines(pieces)
    if _parse(next(lines, b"")) != _HEAD:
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


def _lines(pieces: Iterable[bytes]) -> Iterator[bytes]:
    rest = b""
    for piece in pieces:
        *whole, rest = (rest + piece).split(b"\n")
        yield from whole
        if len(rest) > MAX_LINE_BYTES:
            break
    if rest:
        raise errors.Malformed("a line of an encrypted directory's index does not end")


def _parse(line: bytes) -> dict[str, Any]:
    try:
        if len(line) > MAX_LINE_BYTES:
            raise ValueError
        row = json.loads(line)
    except (ValueError, RecursionError):
        raise errors.Malformed("a line of an encrypted directory's index is not JSON, or too long") from None
    if not isinstance(row, dict):
        raise errors.Malformed("a line of an encrypted directory's index is not a JSON object")
    return row


def _row(row: dict[str, Any]) -> Row:
    try:
        kind = _SHAPES[tuple(sorted(row))]
        if kind == "leave":
            if row["end"] is not True:
                raise ValueError("an end")
            return Row("leave")
        name = _text(row[{"enter": "dir", "file": "file", "symlink": "link"}[kind]])
        check_name(name.encode("utf-8"))
        if kind == "enter":
            return Row("enter", name)
        if kind == "symlink":
            return Row("symlink", name, target=_target(row["target"]))
        if type(row["size"]) is not int or not 0 <= row["size"] <= MAX_SIZE:
            raise ValueError("a size")
        key = base64.b64decode(_text(row["key"]), validate=True)
        if len(key) != KEY_BYTES:
            raise ValueError("a key")
        return Row("file", name, row["size"], key)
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


def find(rows: Iterable[Row], path: tuple[str, ...]) -> Row | None:
    """Return the row at `path`, or None. For a directory, the following rows are its contents."""
    followed = beside = 0
    for row in rows:
        if row.kind == "leave":
            if not beside:
                return None
            beside -= 1
        elif not beside and row.name == path[followed]:
            if followed == len(path) - 1:
                return row
            if row.kind != "enter":
                return None
            followed += 1
        elif row.kind == "enter":
            beside += 1
    return None


def inside(rows: Iterable[Row]) -> Iterator[tuple[int, Row]]:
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
