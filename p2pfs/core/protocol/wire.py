"""The wire protocol's grammar: the codec of request, record and reply lines. The verbs: `core/protocol/verbs.py`.

Sans-I/O: lines in, values out. Bodies never pass through here, they go from socket to buffer directly
(`net/stream.py`). docs/PROTOCOL.md is the normative text.

    request   VERB word... [length] CRLF [length bytes]
    reply     PART length CRLF bytes          (streaming verbs: none, one or many, before the last line)
              OK length CRLF bytes            (last line: done)
              ERR TOKEN text CRLF             (last line: not done; token of `p2pfs.errors`)
"""

from __future__ import annotations

import json
import math
from typing import Any, NamedTuple, TypeVar
from urllib.parse import quote, unquote_to_bytes

from p2pfs import errors
from p2pfs.core.protocol.arguments import BAD_ESCAPE, END, INT, NAME, Type
from p2pfs.core.protocol.verbs import LOCAL, STORE, table
from p2pfs.core.protocol.verbs import MAX_BLOCK as MAX_BLOCK
from p2pfs.core.protocol.verbs import MAX_MESSAGE as MAX_MESSAGE
from p2pfs.core.protocol.verbs import MAX_PART as MAX_PART
from p2pfs.core.protocol.verbs import MAX_SMALL as MAX_SMALL
from p2pfs.core.protocol.verbs import VERBS as VERBS
from p2pfs.core.protocol.verbs import Verb as Verb

VERSION = "p2pfs/1"
MAX_LINE = 8192
"""Bytes of a line, its CRLF included."""
MAX_LENGTH_DIGITS = 10


def _decode_seconds(word: str) -> int:
    number = int(INT.decode(word.removeprefix("-")))
    if number >= 1 << 63:
        raise errors.ProtocolError(f"{word[:40]!r} seconds are no time")
    return -number if word.startswith("-") else number


SECONDS = Type("number, below 0 before 1970", str, _decode_seconds)
RECORDS: dict[str, Verb] = table(
    Verb("FILE", (("name", NAME),), STORE, "a file follows: PARTs, then END"),
    Verb("SMALL", (("name", NAME),), STORE, "a small file; the body is all of it", MAX_SMALL),
    Verb("FD", (("name", NAME),), STORE | LOCAL, "a file: the descriptor that comes along", takes_descriptor=True),
    Verb("DIR", (("name", NAME),), STORE, "a directory follows: its entries, then END"),
    Verb("LINK", (("name", NAME),), STORE, "a symbolic link; the body is its target", 4096),
    Verb("PART", (), STORE, "the next bytes", MAX_PART),
    Verb("END", (), STORE, "what was begun last ends here"),
    Verb("META", (("mode", END), ("seconds", SECONDS), ("nanoseconds", INT)), STORE,
         "what follows keeps its rights (- for a symbolic link) and the time when it was changed"),
    Verb("DROP", (), STORE, "instead of a file's END: it is not kept, and may follow anew"),
    Verb("LIVE", (), STORE, "before all others: files whose descriptors come may be written to, or not be readable"),
)
"""Lines inside a STORE or IMPORT request. Their rights are looked at where the request's are."""


class Line(NamedTuple):
    """A parsed request or record line."""

    verb: Verb
    args: tuple[Any, ...]
    length: int
    """Bytes of the body that follow; 0 where the verb has none."""


def format_line(verb: Verb, *args: Any, length: int | None = None) -> bytes:
    """The line for a request or record, CRLF included.

    Raises UsageError when it would be longer than MAX_LINE (a name or REF that is too long).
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
    """A record as a whole, by its name."""
    return format_line(RECORDS[name], *args, length=None if body is None else len(body)) + (body or b"")


def parse_request(line: bytes) -> Line:
    """A request line, with or without its line end. Raises ProtocolError and its children only."""
    return _parse_line(line, VERBS)


def parse_record(line: bytes) -> Line:
    """A record line inside a streaming request. Raises ProtocolError and its children only."""
    return _parse_line(line, RECORDS)


def _parse_line(line: bytes, table: dict[str, Verb]) -> Line:
    name, *words = _split(line)
    verb = table.get(name)
    if verb is None:
        raise errors.UnknownVerb(f"{name[:40]!r} is not one of {' '.join(table)}")
    wanted = len(verb.args) + (verb.max_body is not None)
    if len(words) != wanted:
        raise errors.ProtocolError(f"{name} takes {wanted} words, not {len(words)}")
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


def _parse_length(word: str, limit: int, what: str) -> int:
    if not word.isdigit() or len(word) > MAX_LENGTH_DIGITS:
        raise errors.ProtocolError(f"{what}: {word[:40]!r} is no length")
    length = int(word)
    if length > limit:
        raise errors.TooBig(f"{what}: a body of {length} bytes, at most {limit}")
    return length


# --- replies -----------------------------------------------------------------------------------------

class Reply(NamedTuple):
    """A parsed reply line that is no error: is it the last one, and how many bytes follow."""

    is_last: bool
    length: int


def format_ok(length: int = 0) -> bytes:
    """The last line of a request that was done."""
    return b"OK %d\r\n" % length


def format_part(length: int) -> bytes:
    """The line before the next bytes of a streaming verb; the same in requests and replies."""
    return b"PART %d\r\n" % length


def format_error(error: errors.P2pfsError) -> bytes:
    """The last line of a request that was not done. The message is cut to what a line holds."""
    line = f"ERR {error.token} {encode_message(str(error))}"[: MAX_LINE - 2]
    if cut := BAD_ESCAPE.search(line):
        line = line[: cut.start()]
    return line.encode("ascii") + b"\r\n"


def encode_message(message: str) -> str:
    """Text for people, on one line: readable as it stands, what is not printable ASCII percent-encoded."""
    return quote(message.encode("utf-8", "replace"), safe=" !\"#$&'()*+,-./:;<=>?@[\\]^_`{|}~")


def parse_reply(line: bytes, max_body: int = MAX_BLOCK) -> Reply:
    """A reply line. Raises the error that an ERR line stands for, or ProtocolError for anything else.

    `max_body` is for the last line; a PART has its own limit.
    """
    kind, *words = _split(line)
    if kind == "ERR" and words:
        raise errors.from_wire(words[0], unquote_to_bytes(" ".join(words[1:])).decode("utf-8", "replace"))
    if kind not in ("OK", "PART") or len(words) != 1:
        raise errors.ProtocolError(f"{line[:40]!r} is no reply")
    return Reply(kind == "OK", _parse_length(words[0], max_body if kind == "OK" else MAX_PART, kind))


# --- messages ----------------------------------------------------------------------------------------

J = TypeVar("J", dict[str, Any], list[Any])


def parse_json(body: bytes, shape: type[J]) -> J:
    """A message body: UTF-8 JSON of the wanted outer shape. Raises ProtocolError for anything else."""
    try:
        value = _DECODER.decode(body.decode("utf-8"))
    except (ValueError, RecursionError) as error:
        raise errors.ProtocolError(f"a body is no JSON: {str(error)[:80]}") from None
    if not isinstance(value, shape):
        raise errors.ProtocolError(f"a body is JSON, but no {shape.__name__}")
    return value


def _refuse_constant(name: str) -> None:
    raise ValueError(f"{name} is no number")


def _finite(text: str) -> float:
    value = float(text)
    if math.isinf(value):
        _refuse_constant(text)  # 1e999 is Infinity in other words
    return value


# NaN and Infinity, which Python would take, are no JSON, and no comparison with them is what it seems.
_DECODER = json.JSONDecoder(parse_constant=_refuse_constant, parse_float=_finite)
_ENCODER = json.JSONEncoder(separators=(",", ":"), check_circular=False)


def dump_json(value: Any) -> bytes:
    """Compact JSON; file names with undecodable bytes keep them as escaped surrogates."""
    return _ENCODER.encode(value).encode("ascii")
