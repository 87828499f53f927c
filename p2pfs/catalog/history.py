"""The field `history` of a pin, which makes it an event in the history of its name (docs/internals/CATALOG.md)."""

import functools
import re
from typing import NamedTuple
from urllib.parse import quote, unquote

from p2pfs import errors
from p2pfs.cluster.hlc import MAX_STAMP

MAX_TAGS = 8
MAX_AUTHOR_CHARS = 64
NO_VERSION = 0
"""The position on which the first version of a name is based."""
NONE = "none"
"""What users write in place of a version's ID to say that there is no version."""

_ID = re.compile(r"[0-9a-f]{16}")
_TAG = r"[A-Za-z][A-Za-z0-9._-]{0,63}"
_NUMBER = r"(0|[1-9a-f][0-9a-f]{0,15})"
_NUMBERS = re.compile(rf"{_NUMBER} {_NUMBER} {_NUMBER} {_NUMBER} (?:-|{_NUMBER}) ")
_TAGS = rf"{_TAG}(?:,{_TAG}){{0,{MAX_TAGS - 1}}}"
_LABELS = re.compile(rf"(store|append) (?:-|({_TAGS})) by:([\w.~@%-]{{0,{12 * MAX_AUTHOR_CHARS}}})", re.ASCII)


class History(NamedTuple):
    """Only a confirmation changes it: `revision`, `confirmed` and `is_append`."""

    serial: int
    """Tells versions with the same name and CID apart. It is 0 for an unnamed pin, and for one from before 0.11."""
    position: int
    """Orders the versions of a name. It is larger than that of each version that the writer had seen."""
    revision: int
    """The stamp of the last store, restore or rename that asked for this version.

    A tombstone repeats the revision that the removal has seen. So it loses to a later one, whatever the clocks say.
    """
    confirmed: int
    """When it was last stored, as Unix time in seconds."""
    base: int | None = None
    """The position of the newest version that the writer had seen, or None if that was not recorded."""
    is_append: bool = False
    """Whether it is its base with more bytes at the end of a file, and nobody has stored it whole."""
    tags: tuple[str, ...] = ()
    author: str = ""

    def __str__(self) -> str:
        serial, position, revision, confirmed, base, is_append, tags, author = self
        base_text = "-" if base is None else f"{base:x}"
        return f"{serial:x} {position:x} {revision:x} {confirmed:x} {base_text} {_labels_text(is_append, tags, author)}"

    @classmethod
    def parse(cls, text: object) -> History:
        """The inverse of `str`. Raises ProtocolError."""
        match = _NUMBERS.match(text) if isinstance(text, str) else None
        if match is not None and (labels := _parse_labels(match.string[match.end() :])):
            serial, position, revision = int(match[1], 16), int(match[2], 16), int(match[3], 16)
            confirmed, base = int(match[4], 16), None if match[5] is None else int(match[5], 16)
            if max(serial, position, revision, base or 0) <= MAX_STAMP and confirmed < 2**53:
                return cls(serial, position, revision, confirmed, base, *labels)
        raise errors.ProtocolError(f"a catalog record's history cannot be {ascii(text)[:60]}")


# Each record that is read is parsed, and encoded again for its digest. Most have the same kind, tags and author.
@functools.lru_cache(64)
def _labels_text(is_append: bool, tags: tuple[str, ...], author: str) -> str:
    return f"{'append' if is_append else 'store'} {','.join(tags) or '-'} by:{quote(author, safe='@')}"


@functools.lru_cache(64)
def _parse_labels(text: str) -> tuple[bool, tuple[str, ...], str] | None:
    if (match := _LABELS.fullmatch(text)) is None:
        return None
    kind, tags, author = match[1], match[2], unquote(match[3])
    labels = kind == "append", tuple(tags.split(",")) if tags else (), author
    return labels if author.isprintable() and _labels_text(*labels) == text else None


def id_of(position: int) -> str:
    """Return the ID by which users know the version of a name at this position."""
    return f"{position:016x}"


def position_of(text: str) -> int | None:
    """The inverse of `id_of`. Returns None for any other text."""
    return int(text, 16) if _ID.fullmatch(text) and int(text, 16) <= MAX_STAMP else None


def is_tag(text: str) -> bool:
    """Return whether a version can have this tag. None looks like a date, an age or an ID."""
    return re.fullmatch(_TAG, text) is not None and not _ID.fullmatch(text)


def checked_tags(tags: tuple[str, ...]) -> tuple[str, ...]:
    """Return a user's tags in the form that a version keeps. Raises UsageError."""
    for tag in tags:
        if not is_tag(tag):
            raise errors.UsageError(
                f"{tag[:80]!r} cannot be a tag: one begins with a letter, has up to 64 letters, digits, dots, dashes "
                "and underscores, and is not 16 hex digits"
            )
    if len(set(tags)) > MAX_TAGS:
        raise errors.UsageError(f"a version has at most {MAX_TAGS} tags")
    return tuple(sorted(set(tags)))
