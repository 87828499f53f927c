"""Encodes and parses the lines and messages of the wire protocol.

This module does no I/O. Blocks bypass it and go directly from socket to buffer (`net/framed_socket.py`).
docs/internals/PROTOCOL.md is normative.

    request   VERB word... [length] CRLF [length bytes]
    reply     ROOT cid CRLF                   (to a limited caller: any number, before the last line)
              PART length CRLF bytes          (streaming verbs: any number, before the last line)
              OK length CRLF bytes            (last line: success)
              ERR TOKEN text CRLF             (last line: failure, with a token from `p2pfs.errors`)
"""

import json
import math
from collections.abc import Callable
from typing import Any, NamedTuple, cast
from urllib.parse import quote, unquote_to_bytes

from p2pfs import errors
from p2pfs.formats import source_notes
from p2pfs.formats.ipld.cid import CID
from p2pfs.formats.json_records import decode, encode
from p2pfs.protocol.arguments import BAD_ESCAPE, CID_WORD, INT, NAME, OPTIONAL_INT, TEXT, ArgType
from p2pfs.protocol.rights import ADMINISTER, LOCAL, MEMBER, READ, STORE, Right
from p2pfs.protocol.verbs import BODY, NOTHING, AnyVerb
from p2pfs.protocol.verbs import MAX_BLOCK as MAX_BLOCK
from p2pfs.protocol.verbs import MAX_MESSAGE as MAX_MESSAGE
from p2pfs.protocol.verbs import MAX_PART as MAX_PART
from p2pfs.protocol.verbs import MAX_RUN as MAX_RUN
from p2pfs.protocol.verbs import MAX_SMALL as MAX_SMALL
from p2pfs.protocol.verbs import RECORDS as RECORDS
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


def _record(
    name: str, args: tuple[tuple[str, ArgType], ...], needs: Right, max_body: int | None = None,
    takes_descriptor: bool = False,
) -> None:
    Verb(name, bytes, NOTHING, needs, max_body, takes_descriptor=takes_descriptor, table=RECORDS).args = args


_record("FILE", (("name", NAME),), STORE)
_record("SMALL", (("name", NAME),), STORE, MAX_SMALL)
_record("FD", (("name", NAME),), STORE | LOCAL, takes_descriptor=True)
_record("SOCKET", (("size", INT), ("checksums", TEXT)), STORE | LOCAL, MAX_PART, takes_descriptor=True)
_record("DIR", (("name", NAME),), STORE)
_record("LINK", (("name", NAME),), STORE, 4096)
_record("PART", (), STORE, MAX_PART)
_record("END", (), STORE)
_record("META", (("mode", OPTIONAL_INT), ("seconds", SECONDS), ("nanoseconds", INT)), STORE)
_record("DROP", (), STORE)
_record("LIVE", (), STORE)
_record("NOTES", (("skipped", INT),), STORE, source_notes.MAX_BYTES)
_record("SAME", (("name", NAME), ("cid", CID_WORD)), STORE | READ)
_record("ENTRIES", (("cid", CID_WORD),), STORE | READ, MAX_MESSAGE)
_record("COPY", (("cid", CID_WORD), ("offset", INT), ("length", INT)), STORE | READ)
_record("ZSTD", (), STORE, MAX_PART)
_record("EXPECT", (("cid", CID_WORD), ("size", INT)), STORE)
_record("COMMIT", (), ADMINISTER | LOCAL, MAX_MESSAGE)


class Line(NamedTuple):
    """A parsed request or record line."""

    verb: AnyVerb
    args: tuple[Any, ...]
    length: int
    """Size of the body that follows; 0 if the verb has none."""


def format_line(verb: AnyVerb, *args: Any, length: int | None = None) -> bytes:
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


def _parse_line(line: bytes, table: dict[str, AnyVerb]) -> Line:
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


ROOT = b"ROOT "


def format_root(root: CID) -> bytes:
    """Encode the line that tells a limited caller a root for PROVE."""
    return b"%s%s\r\n" % (ROOT, str(root).encode())


def parse_root(line: bytes) -> CID:
    """Reverse `format_root`. Raises ProtocolError."""
    return cast(CID, CID_WORD.decode(" ".join(_split(line)[1:])))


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


def encode_request[R](verb: Verb[R, Any], request: R) -> tuple[tuple[Any, ...], bytes | None]:
    """Return the words and the body of a request. Fields that have their default are left out of JSON."""
    if verb.action and verb.max_body is None:
        return (verb.action,), None
    if verb.action:
        return (), dump_json({"do": verb.action} | (encode(request, is_sparse=True) or {}))
    words = tuple(getattr(request, name) for name, _ in verb.args)
    if verb.body_type is NOTHING:
        return words, None
    return words, encode_body(getattr(request, BODY) if words else request, is_sparse=True)


def decode_request[R](verb: Verb[R, Any], words: tuple[Any, ...], body: bytes) -> R:
    """Reverse `encode_request`. An unknown field is a user's mistake, but another node may just be newer."""
    is_from_node = verb.needs & (MEMBER | Right.MIRROR)
    message = (decode_body if is_from_node else decode_options)(verb.body_type, body)
    if verb.action or not words:
        return cast(R, message)
    make: Callable[..., R] = verb.request
    return make(*words) if message is None else make(*words, message)


def split_action(line: Line, body: bytes) -> tuple[object, bytes]:
    """Return the action that a request names, and its body without that."""
    if line.args:
        return line.args[0], body
    fields = parse_json(body, dict)
    return fields.pop("do", None), dump_json(fields)


def encode_body(message: object, is_sparse: bool = False) -> bytes:
    """Encode any message (see `Verb`)."""
    if message is None or isinstance(message, bytes):
        return message or b""
    if hasattr(message, "to_body"):
        return cast(bytes, message.to_body())
    return dump_json(encode(message, is_sparse=is_sparse))


def decode_body[R](shape: type[R], body: bytes) -> R:
    """Parse a message, ignoring unknown fields. Raises ProtocolError."""
    if shape in (NOTHING, bytes):
        return cast(R, body if shape is bytes else None)
    if hasattr(shape, "from_body"):
        return cast(R, shape.from_body(body))  # type: ignore[attr-defined]
    return decode(shape, _parse(body))


def decode_rows[R](shape: type[R], part: bytes) -> list[R]:
    """Parse the rows in a part, each of which ends a line. A part that reports progress has none."""
    return [decode_body(shape, line) for line in part.split(b"\n")[:-1]]


def decode_options[R](shape: type[R], body: bytes) -> R:
    """Like `decode_body`, for a user's request: an unknown or invalid field raises UsageError, and null is absent."""
    if not hasattr(shape, "_fields") or hasattr(shape, "from_body") or hasattr(shape, "from_wire"):
        return decode_body(shape, body)
    given = {name: value for name, value in parse_json(body, dict).items() if value is not None}
    return decode(shape, given, strict=True, error=errors.UsageError)


def parse_json[J: (dict[str, Any], list[Any])](body: bytes, shape: type[J]) -> J:
    """Parse a body as UTF-8 JSON whose top-level type is `shape`. Raises ProtocolError otherwise."""
    if not isinstance(value := _parse(body), shape):
        raise errors.ProtocolError(f"a body is JSON, but not a {shape.__name__}")
    return value


def _parse(body: bytes) -> object:
    try:
        return _DECODER.decode(body.decode("utf-8"))
    except (ValueError, RecursionError) as error:
        raise errors.ProtocolError(f"a body is not JSON: {str(error)[:80]}") from None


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
