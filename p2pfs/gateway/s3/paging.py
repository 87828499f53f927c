"""Pages of a listing: which keys and common prefixes come next, with few questions to whoever keeps the keys.

An *entry* of a listing is a key or, where a delimiter is asked for, all keys that are alike up to it: a common prefix.
Entries are in the byte order of UTF-8, which is that of Python's strings. A page has the entries that sort after its
marker; so a marker is simply the last entry that was seen.
"""

from __future__ import annotations

import base64
import binascii
import hashlib
import re
from collections.abc import Callable, Mapping, Sequence
from typing import Generic, NamedTuple, Protocol, TypeVar

from p2pfs.gateway.s3.addressing import MAX_KEY_BYTES
from p2pfs.gateway.s3.error_codes import S3Error

MAX_ENTRIES = 1000
MAX_BUCKETS = 10_000
ROWS_AN_ENTRY = 16
"""Keys beyond the prefix, or within a common one, are read in vain. So a question asks for this many rows for each
entry that the one before brought: they cost about as much as another question."""
_LAST = chr(0x10FFFF)
_CHECK_BYTES = 6
_COUNT = re.compile("[0-9]{1,10}")


class Row(Protocol):
    """What is known of an object."""

    @property
    def key(self) -> str:
        """Its name in the bucket."""


AnyRow = TypeVar("AnyRow", bound=Row)
After = Callable[[str, int], Sequence[AnyRow]]
"""`after(key, limit)`: the first rows, up to `limit`, whose keys sort after `key`. Fewer: there are no more."""


class ListRequest(NamedTuple):
    """What a page is asked for."""

    prefix: str = ""
    delimiter: str = ""
    marker: str = ""
    """Only entries after it."""
    max_entries: int = MAX_ENTRIES


class Page(NamedTuple, Generic[AnyRow]):
    """What is on it. Keys and common prefixes are each in order."""

    rows: list[AnyRow]
    prefixes: list[str]
    next_marker: str
    """The last entry if there are more after it, else empty."""

    @property
    def is_truncated(self) -> bool:
        """There are more."""
        return bool(self.next_marker)


def page(after: After[AnyRow], wish: ListRequest) -> Page[AnyRow]:
    """The next page. What it costs depends on its entries, not on how many keys they stand for."""
    rows: list[AnyRow] = []
    prefixes: list[str] = []
    if not wish.max_entries:
        return Page(rows, prefixes, "")
    last = ""
    at = max(_before(wish.prefix), _past(wish.marker, wish))
    expected = wish.max_entries if wish.marker else 1  # a listing that goes on is a long one
    while True:
        had = len(rows) + len(prefixes)
        limit = min(ROWS_AN_ENTRY * expected, wish.max_entries + 1 - len(rows))
        found = after(at, limit)
        for row in found:
            if row.key <= at:
                continue  # of a common prefix that is on the page
            if not row.key.startswith(wish.prefix):
                return Page(rows, prefixes, "")
            if len(rows) + len(prefixes) == wish.max_entries:
                return Page(rows, prefixes, last)
            if wish.delimiter and _is_common(row.key, wish):
                last = _entry(row.key, wish)
                prefixes.append(last)
                at = _end(last)
            else:
                rows.append(row)
                at = last = row.key
        if len(found) < limit:
            return Page(rows, prefixes, "")
        expected = len(rows) + len(prefixes) - had


def _entry(key: str, wish: ListRequest) -> str:
    """The entry that a key belongs to."""
    start = key.find(wish.delimiter, len(wish.prefix)) if wish.delimiter else -1
    return key if start < 0 else key[: start + len(wish.delimiter)]


def _is_common(entry: str, wish: ListRequest) -> bool:
    return bool(wish.delimiter) and entry.find(wish.delimiter, len(wish.prefix)) >= 0


def is_folded(key: str, wish: ListRequest) -> bool:
    """Is it listed by a common prefix?"""
    return _is_common(_entry(key, wish), wish)


def _past(marker: str, wish: ListRequest) -> str:
    """Where to go on after a marker: behind the whole of the common prefix that it is or lies in."""
    if marker.startswith(wish.prefix) and _is_common(marker, wish):
        return _end(_entry(marker, wish))
    return marker


def _end(prefix: str) -> str:
    """No key that begins with the prefix sorts after this."""
    return prefix + _LAST * (MAX_KEY_BYTES // 4)


def _before(prefix: str) -> str:
    """Every key that begins with the prefix sorts after this, and no other key lies between."""
    if not prefix or prefix[-1] == "\0":
        return prefix[:-1]
    code = ord(prefix[-1]) - 1
    return _end(prefix[:-1] + chr(0xD7FF if code == 0xDFFF else code))


# --- what the parameters of a request ask for --------------------------------------------------------------------

def wish_v1(query: Mapping[str, str]) -> ListRequest:
    """Of ListObjects. Raises S3Error InvalidArgument."""
    return _wish(query, query.get("marker", ""))


def wish_v2(query: Mapping[str, str]) -> ListRequest:
    """Of ListObjectsV2. Raises S3Error InvalidArgument."""
    token = query.get("continuation-token")
    return _wish(query, _opened(token) if token else query.get("start-after", ""))


def wish_buckets(query: Mapping[str, str]) -> ListRequest:
    """Of ListBuckets, which gives all where no number is asked for. Raises S3Error InvalidArgument."""
    text, token = query.get("max-buckets") or str(MAX_BUCKETS), query.get("continuation-token")
    if not (text.isascii() and text.isdigit() and len(text) <= 5 and 0 < int(text) <= MAX_BUCKETS):
        raise S3Error("InvalidArgument", f"max-buckets is a whole number from 1 to {MAX_BUCKETS}",
                      ArgumentName="max-buckets", ArgumentValue=text)
    return ListRequest(query.get("prefix", ""), "", _opened(token) if token else "", int(text))


def wish_versions(query: Mapping[str, str]) -> ListRequest:
    """Of ListObjectVersions, where each key has one version. Raises S3Error InvalidArgument."""
    if query.get("version-id-marker") and not query.get("key-marker"):
        raise S3Error("InvalidArgument", "A version-id marker cannot be specified without a key marker",
                      ArgumentName="version-id-marker", ArgumentValue=query["version-id-marker"])
    return _wish(query, query.get("key-marker", ""))


def _wish(query: Mapping[str, str], marker: str) -> ListRequest:
    text = query.get("max-keys", "") or str(MAX_ENTRIES)
    if not _COUNT.fullmatch(text):
        raise S3Error("InvalidArgument", "max-keys is a whole number from 0 to 2147483647",
                      ArgumentName="max-keys", ArgumentValue=text)
    return ListRequest(query.get("prefix", ""), query.get("delimiter", ""), marker, min(int(text), MAX_ENTRIES))


def token(marker: str) -> str:
    """The continuation token that stands for a marker: nothing that a client could read or should make."""
    data = marker.encode()
    return base64.urlsafe_b64encode(_check(data) + data).decode()


def _opened(text: str) -> str:
    """The marker that a token stands for."""
    try:
        data = base64.b64decode(text, altchars=b"-_", validate=True)
        marker = data[_CHECK_BYTES:]
        if data[:_CHECK_BYTES] == _check(marker):
            return marker.decode()
    except (binascii.Error, ValueError):
        pass
    raise S3Error("InvalidArgument", "The continuation token provided is incorrect",
                  ArgumentName="continuation-token", ArgumentValue=text)


def _check(data: bytes) -> bytes:
    return hashlib.blake2s(data, digest_size=_CHECK_BYTES, person=b"s3 page").digest()
