"""Encoders and decoders for the argument types of a protocol line."""

import re
from collections.abc import Callable
from typing import Annotated, Any, NamedTuple
from urllib.parse import quote, unquote_to_bytes

from p2pfs import errors
from p2pfs.formats.ipld.cid import CID

ADDRESS = re.compile(
    r"(?:\[[0-9A-Fa-f:.]{2,45}(?:%[0-9A-Za-z._-]{1,16})?\]|[0-9A-Za-z._-]{1,253}):([0-9]{1,5})"
)
"""HOST:PORT. The port's range must be checked separately."""


def _decode_int(word: str) -> int:
    if not word.isascii() or not word.isdigit() or len(word) > 20:
        raise errors.ProtocolError(f"{word[:40]!r} is not a whole number")
    return int(word)


def _decode_optional_int(word: str) -> int | None:
    return None if word == "-" else _decode_int(word)


def encode_text(value: str | bytes) -> str:
    """Percent-encode a value as one printable word. Surrogate escapes in file names become their original bytes.

    Raises UsageError for other surrogates, which represent no bytes.
    """
    try:
        raw = value if isinstance(value, bytes) else value.encode("utf-8", "surrogateescape")
    except UnicodeEncodeError:
        raise errors.UsageError(f"{value!r} is not valid text: it contains a lone surrogate") from None
    return quote(raw, safe="/:@+,=~") or "%"


BAD_ESCAPE = re.compile(r"%(?![0-9A-Fa-f]{2})")
"""Matches a % that is not followed by two hex digits."""


def decode_text(word: str) -> str:
    """Decode a word to text; ``%`` alone is the empty string. Raises ProtocolError."""
    return decode_bytes(word).decode("utf-8", "surrogateescape")


def decode_bytes(word: str) -> bytes:
    """Decode a word to bytes; ``%`` alone is empty. Raises ProtocolError."""
    if word == "%":
        return b""
    if BAD_ESCAPE.search(word):
        raise errors.ProtocolError(f"{word[:40]!r} has a % without two hex digits after it")
    return unquote_to_bytes(word)


def _decode_cid(word: str) -> CID:
    try:
        return CID.parse(word)
    except errors.BadCid as error:
        raise errors.ProtocolError(str(error)) from None


class ArgType(NamedTuple):
    """An argument type and its wire encoding."""

    name: str
    encode: Callable[[Any], str]
    decode: Callable[[str], Any]


def one_of(*words: str) -> ArgType:
    """Return the type of an argument that is one of these words."""
    def decode(word: str) -> str:
        if word not in words:
            raise errors.ProtocolError(f"{word[:40]!r} is not {', '.join(words[:-1])} or {words[-1]}")
        return word

    return ArgType("|".join(words), str, decode)


INT = ArgType("number", str, _decode_int)
OPTIONAL_INT = ArgType("number or -", lambda value: "-" if value is None else str(value), _decode_optional_int)
TEXT = ArgType("text", encode_text, decode_text)
NAME = ArgType("name", encode_text, decode_bytes)
CID_WORD = ArgType("CID", str, _decode_cid)
MODE = one_of("check", "renew", "verify", "count", "index", "cuts")

Word = Annotated[str, TEXT]
NumberWord = Annotated[int, INT]
CidWord = Annotated[CID, CID_WORD]
"""A field of one of these types is a word of the request's line."""
