"""Encodes and parses the request, record and reply lines of the wire protocol. Verbs are in `protocol/verbs.py`.

This module does no I/O. Bodies bypass it and go directly from socket to buffer (`net/framed_socket.py`).
docs/internals/PROTOCOL.md is normative.

    request   VERB word... [length] CRLF [length bytes]
    reply     PART length CRLF bytes          (streaming verbs: any number, before the last line)
              OK length CRLF bytes            (last line: success)
              ERR TOKEN text CRLF             (last line: failure, with a token from `p2pfs.errors`)
"""

from __future__ import annotations

import json
import math
from typing import Any, NamedTuple, TypeVar
from urllib.parse import quote, unquote_to_bytes

from p2pfs import errors
from p2pfs.formats import source_notes
from p2pfs.formats.json_records import decode
from p2pfs.protocol.arguments import BAD_ESCAPE, INT, NAME, OPTIONAL_INT, TEXT, ArgType
from p2pfs.protocol.verbs import ADMINISTER, LOCAL, STORE, table
from p2pfs.protocol.verbs import MAX_BLOCK as MAX_BLOCK
from p2pfs.protocol.verbs import MAX_MESSAGE as MAX_MESSAGE
from p2pfs.protocol.verbs import MAX_PART as MAX_PART
from p2pfs.protocol.verbs import MAX_RUN as MAX_RUN
from p2pfs.protocol.verbs import MAX_SMALL as MAX_SMALL
from p2pfs.protocol.verbs import VERBS as VERBS
from p2pfs.protocol.verbs import Verb as Verb

VERSION = "p2pfs/1"
MAX_LINE = 8192
"""Size limit of a line, including its CRLF."""
MAX_LENGTH_DIGITS = 10


def _decode_seconds(word: str) -> int:
    number = int(INT.decode(word.removeprefix("-")))
    if number >= 1 << 63:
        raise errors.ProtocolError(f"{word[:40]!r} is not a valid time in seconds")
    return -number if word.startswith("-") else number


SECONDS = ArgType("number, below 0 before 1970", str, _decode_seconds)
RECORDS: dict[str, Verb] = table(
    Verb("FILE", (("name", NAME),), STORE, "a file follows: PARTs, then END"),
    Verb("SMALL", (("name", NAME),), STORE, "a small file; the body is all of it", MAX_SMALL),
    Verb("FD", (("name", NAME),), STORE | LOCAL, "a file: the passed descriptor", takes_descriptor=True),
    Verb("SOCKET", (("size", INT), ("checksums", TEXT)), STORE | LOCAL,
         "a file: the body, and then bytes from the passed connection", MAX_PART, takes_descriptor=True),
    Verb("DIR", (("name", NAME),), STORE, "a directory follows: its entries, then END"),
    Verb("LINK", (("name", NAME),), STORE, "a symbolic link; the body is its target", 4096),
    Verb("PART", (), STORE, "the next bytes", MAX_PART),
    Verb("END", (), STORE, "what was begun last ends here"),
    Verb("META", (("mode", OPTIONAL_INT), ("seconds", SECONDS), ("nanoseconds", INT)), STORE,
         "the mode (- for a symbolic link) and mtime of the next entry"),
    Verb("DROP", (), STORE, "replaces a file's END: discard the file, which may be sent again"),
    Verb("LIVE", (), STORE, "before all others: files whose descriptors come may be written to, or not be readable"),
    Verb("NOTES", (("skipped", INT),), STORE, "after the root, if the options say so: the notes of the version",
         source_notes.MAX_BYTES),
    Verb("COMMIT", (), ADMINISTER | LOCAL, "after the content of an UPLOAD: a transaction that names it", MAX_MESSAGE),
)
"""The records inside a STORE, IMPORT or UPLOAD request. Their rights are checked in the same place as the request's."""


class Line(NamedTuple):
    """A parsed request or record line."""

    verb: Verb
    args: tuple[Any, ...]
    length: int
    """Size of the body that follows; 0 if the verb has none."""


def format_line(verb: Verb, *args: Any, length: int | None = None) -> bytes:
    """Encode a request or record line, including CRLF.

    Raises UsageError if it would exceed MAX_LINE because a name or REF is too long.
    """
    words = [verb.name]
    words += [kind.encode(value) for (_, kind), value in zip(verb.args, args, strict=True)]
    if verb.max_body is not None:
        words.append(str(length or 0))
    line = " ".join(words).encode("ascii") + b"\r\n"
    if len(line) > MAX_LINE:
        raise errors.UsageError(f"{verb.name}: an argument is too long: {len(line)} bytes, at most {MAX_LINE}")
    return line


def format_record(name: str, *args: Any, body: bytes | None = None) -> bytes:
    """Encode the named record with its body."""
    return format_line(RECORDS[name], *args, length=None if body is None else len(body)) + (body or b"")


def parse_request(line: bytes) -> Line:
    """Parse a request line, with or without its line ending. Raises only ProtocolError and its subclasses."""
    return _parse_line(line, VERBS)


def parse_record(line: bytes) -> Line:
    """Parse a record line of a streaming request. Raises only ProtocolError and its subclasses."""
    return _parse_line(line, RECORDS)


def _parse_line(line: bytes, table: dict[str, Verb]) -> Line:
    name, *words = _split(line)
    verb = table.get(name)
    if verb is None:
        raise errors.UnknownVerb(f"{name[:40]!r} is not one of {' '.join(table)}")
    expected = len(verb.args) + (verb.max_body is not None)
    if len(words) != expected:
        raise errors.ProtocolError(f"{name} takes {expected} words, not {len(words)}")
    if "" in words:
        raise errors.ProtocolError(f"{name}: words are separated by one space; the empty text is written %")
    args = tuple(kind.decode(word) for (_, kind), word in zip(verb.args, words, strict=False))
    length = 0 if verb.max_body is None else _parse_length(words[-1], verb.max_body, name)
    return Line(verb, args, length)


def _split(line: bytes) -> list[str]:
    text = line.removesuffix(b"\n").removesuffix(b"\r").decode("latin-1")
    if not text.isascii() or not text.isprintable():
        raise errors.ProtocolError("a line is printable ASCII; anything else is percent-encoded")
    return text.split(" ")


def _parse_length(word: str, limit: int, label: str) -> int:
    if not word.isdigit() or len(word) > MAX_LENGTH_DIGITS:
        raise errors.ProtocolError(f"{label}: {word[:40]!r} is not a valid length")
    length = int(word)
    if length > limit:
        raise errors.TooBig(f"{label}: a body of {length} bytes, at most {limit}")
    return length


# --- replies -------------------------------------------------------------------------------------------

class Reply(NamedTuple):
    """A parsed OK or PART line: whether it is the last, and how many bytes follow."""

    is_last: bool
    length: int


def format_ok(length: int = 0) -> bytes:
    """Encode the last line of a successful reply."""
    return b"OK %d\r\n" % length


def format_part(length: int) -> bytes:
    """Encode the header of the next part of a streaming request or reply."""
    return b"PART %d\r\n" % length


def format_error(error: errors.P2pfsError) -> bytes:
    """Encode the last line of a failed reply, truncating the message to fit."""
    line = f"ERR {error.token} {encode_message(str(error))}"[: MAX_LINE - 2]
    if cut := BAD_ESCAPE.search(line):
        line = line[: cut.start()]
    return line.encode("ascii") + b"\r\n"


def encode_message(message: str) -> str:
    """Encode a human-readable message on one line, percent-encoding whatever is not printable ASCII."""
    return quote(message.encode("utf-8", "replace"), safe=" !\"#$&'()*+,-./:;<=>?@[\\]^_`{|}~")


def parse_reply(line: bytes, max_body: int = MAX_BLOCK) -> Reply:
    """Parse a reply line. Raises the error that an ERR line carries, or ProtocolError if the line is invalid.

    `max_body` limits the body of the last line; a PART has its own limit.
    """
    kind, *words = _split(line)
    if kind == "ERR" and words:
        raise errors.from_wire(words[0], unquote_to_bytes(" ".join(words[1:])).decode("utf-8", "replace"))
    if kind not in ("OK", "PART") or len(words) != 1:
        raise errors.ProtocolError(f"{line[:40]!r} is not a valid reply")
    return Reply(kind == "OK", _parse_length(words[0], max_body if kind == "OK" else MAX_PART, kind))


# --- messages ------------------------------------------------------------------------------------------

R = TypeVar("R")
J = TypeVar("J", dict[str, Any], list[Any])


def parse_json(body: bytes, shape: type[J]) -> J:
    """Parse a body as UTF-8 JSON whose top-level type is `shape`. Raises ProtocolError otherwise."""
    try:
        value = _DECODER.decode(body.decode("utf-8"))
    except (ValueError, RecursionError) as error:
        raise errors.ProtocolError(f"a body is not JSON: {str(error)[:80]}") from None
    if not isinstance(value, shape):
        raise errors.ProtocolError(f"a body is JSON, but not a {shape.__name__}")
    return value


def decode_body(shape: type[R], body: bytes) -> R:
    """Parse a body as a record, ignoring unknown fields (`formats/json_records.py`). Raises ProtocolError."""
    return decode(shape, parse_json(body, dict))


def decode_options(shape: type[R], body: bytes) -> R:
    """Like `decode_body`, for the options of a user's request: an unknown or invalid one raises UsageError."""
    return decode(shape, parse_json(body, dict), strict=True, error=errors.UsageError)


def _reject_constant(name: str) -> None:
    raise ValueError(f"{name} is not a number")


def _finite(text: str) -> float:
    value = float(text)
    if math.isinf(value):
        _reject_constant(text)  # 1e999 parses as infinity.
    return value


# Python accepts NaN and Infinity, but they are not JSON and would defeat range checks.
_DECODER = json.JSONDecoder(parse_constant=_reject_constant, parse_float=_finite)
_ENCODER = json.JSONEncoder(separators=(",", ":"), check_circular=False)


def dump_json(value: Any) -> bytes:
    """Encode compact JSON. Undecodable bytes in file names are kept as escaped surrogates."""
    return _ENCODER.encode(value).encode("ascii")
