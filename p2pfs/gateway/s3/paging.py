"""Paginates S3 listings: finds the next keys and common prefixes with few queries to the row source.

An *entry* of a listing is a key or, with a delimiter, a common prefix that stands for all keys sharing it. Entries are
in UTF-8 byte order, which is also the order of Python strings. A page holds the entries that sort after its marker, so
a marker is simply the last entry seen.
"""

import base64
import contextlib
import hashlib
from collections.abc import Callable, Mapping, Sequence
from operator import attrgetter
from typing import NamedTuple

from p2pfs.base import base64url
from p2pfs.buckets.folder_scan import position_after, subfolder_of, walk
from p2pfs.buckets.rows import Object
from p2pfs.gateway.buckets.backend import Listed
from p2pfs.ledger.rows import prefix_end
from p2pfs.s3_formats.error_codes import S3Error, invalid_argument

MAX_ENTRIES = 1000
MAX_BUCKETS = 10_000
ROWS_PER_ENTRY = 16
"""A query fetches this many rows for each entry that the previous query produced.

Rows beyond the prefix or inside a common prefix are wasted, and this many cost about as much as another query.
"""
_CHECK_BYTES = 6

RowSource = Callable[[str, int], Sequence[Object]]
"""`fetch(key, limit)` returns the first `limit` rows from `key` on, or fewer if there are no more."""


class ListRequest(NamedTuple):
    """The parameters that select a page of a listing."""

    prefix: str = ""
    delimiter: str = ""
    marker: str = ""
    """Only entries after the marker are listed."""
    max_entries: int = MAX_ENTRIES
    within: str = ""
    """Keys that do not start with this are treated as absent. Unlike `prefix`, it does not affect common prefixes."""

    def includes(self, key: str) -> bool:
        """Return whether the listing covers a key."""
        return key.startswith(self.prefix) and key.startswith(self.within)


class ListPage(NamedTuple):
    """One page of a listing. Rows and common prefixes are each sorted."""

    rows: list[Object]
    prefixes: list[str]
    next_marker: str
    """The last entry if more follow, otherwise empty."""

    @property
    def is_truncated(self) -> bool:
        """Whether more entries follow this page."""
        return bool(self.next_marker)


def list_page(fetch: RowSource, params: ListRequest) -> ListPage:
    """Return the next page. The cost depends on the number of entries, not on how many keys they stand for."""
    rows: list[Object] = []
    prefixes: list[str] = []
    common = common_prefix(params.marker, params) if params.marker.startswith(params.prefix) else ""
    start = position_after(common or params.marker, is_subfolder=bool(common))
    narrowest = max(params.prefix, params.within, key=len)
    if not (params.max_entries and start and params.includes(narrowest)):
        return ListPage(rows, prefixes, "")

    def batch_size(used: int) -> int:
        expected = used or (params.max_entries if params.marker else 1)  # a continued listing is likely to be long
        return min(ROWS_PER_ENTRY * expected, params.max_entries + 1 - len(rows))

    last = ""
    for count, (entry, row) in enumerate(walk(
        fetch, attrgetter("key"), batch_size, prefix=narrowest, start=start, delimiter=params.delimiter,
        offset=len(params.prefix),
    )):
        if count == params.max_entries:
            return ListPage(rows, prefixes, last)
        if row is None:
            prefixes.append(entry)
        else:
            rows.append(row)
        last = entry
    return ListPage(rows, prefixes, "")


def common_prefix(key: str, params: ListRequest) -> str:
    """Return the common prefix into which a key is rolled up, or an empty string."""
    return subfolder_of(key, params.delimiter, len(params.prefix))


# --- request parameters --------------------------------------------------------------------------------------------

def parse_count(text: str, name: str) -> int:
    """Parse a non-negative integer parameter. Raises S3Error InvalidArgument."""
    if not (text.isascii() and text.isdigit() and len(text) <= 10):
        raise invalid_argument(name, "must be a whole number", text)
    return int(text)


def parse_list_v1(query: Mapping[str, str]) -> ListRequest:
    """Parse the parameters of ListObjects. Raises S3Error InvalidArgument."""
    return _parse_params(query, query.get("marker", ""))


def parse_list_v2(query: Mapping[str, str]) -> ListRequest:
    """Parse the parameters of ListObjectsV2. Raises S3Error InvalidArgument."""
    continuation = query.get("continuation-token")
    return _parse_params(query, _decode_token(continuation) if continuation else query.get("start-after", ""))


def parse_list_buckets(query: Mapping[str, str]) -> ListRequest:
    """Parse the parameters of ListBuckets, whose limit defaults to MAX_BUCKETS. Raises S3Error InvalidArgument."""
    text, continuation = query.get("max-buckets") or str(MAX_BUCKETS), query.get("continuation-token")
    if not (text.isascii() and text.isdigit() and len(text) <= 5 and 0 < int(text) <= MAX_BUCKETS):
        raise invalid_argument("max-buckets", f"must be a whole number from 1 to {MAX_BUCKETS}", text)
    return ListRequest(query.get("prefix", ""), "", _decode_token(continuation) if continuation else "", int(text))


def parse_list_versions(query: Mapping[str, str]) -> ListRequest:
    """Parse the key-level parameters of ListObjectVersions. Raises S3Error InvalidArgument."""
    if query.get("version-id-marker") and not query.get("key-marker"):
        raise S3Error("InvalidArgument", "A version-id marker cannot be specified without a key marker",
                      ArgumentName="version-id-marker", ArgumentValue=query["version-id-marker"])
    return _parse_params(query, query.get("key-marker", ""))


def _parse_params(query: Mapping[str, str], marker: str) -> ListRequest:
    count = parse_count(query.get("max-keys") or str(MAX_ENTRIES), "max-keys")
    return ListRequest(query.get("prefix", ""), query.get("delimiter", ""), marker, min(count, MAX_ENTRIES))


def encode_token(marker: str) -> str:
    """Encode a marker as a checksummed continuation token, which clients should treat as opaque."""
    data = marker.encode()
    return base64.urlsafe_b64encode(_checksum(data) + data).decode()


def _decode_token(text: str) -> str:
    """Decode a continuation token into its marker."""
    with contextlib.suppress(ValueError):
        data = base64url.decode(text)
        marker = data[_CHECK_BYTES:]
        if data[:_CHECK_BYTES] == _checksum(marker):
            return marker.decode()
    raise S3Error("InvalidArgument", "The continuation token provided is incorrect",
                  ArgumentName="continuation-token", ArgumentValue=text)


def _checksum(data: bytes) -> bytes:
    return hashlib.blake2s(data, digest_size=_CHECK_BYTES, person=b"s3 page").digest()


# --- version paging ------------------------------------------------------------------------------------
# Paginates listings of versions and multipart uploads, where one key can have more entries than fit on a page.

class Marker(NamedTuple):
    """A place in a listing."""

    key: str
    id: int | None = None
    """The ID of the key's version or upload after which the place is. None is before the first, or a common prefix."""


EntrySource = Callable[[Marker, int, str | None], Listed]
"""`fetch(start, limit, until)` returns at most `limit` entries from `start` on, up to the key `until`."""


def list_entries(
    fetch: EntrySource, params: ListRequest, marker_id: int | None
) -> tuple[list[tuple[Object, bool]], list[str], Marker | None]:
    """Return a page: its entries with their IsLatest flag, its common prefixes, and the next marker if more follow.

    `marker_id` is the ID of the last entry that the previous page had of the key `params.marker`.
    """
    listed: list[tuple[Object, bool]] = []
    prefixes: list[str] = []
    narrowest, last, used = max(params.prefix, params.within, key=len), None, 1
    start = _start(params, marker_id, narrowest)
    while start is not None:
        wanted = params.max_entries + 1 - len(listed) - len(prefixes)
        limit = min(wanted, ROWS_PER_ENTRY * used) if params.delimiter else wanted
        batch, used = fetch(start, limit, prefix_end(narrowest)), 0
        for entry, is_latest in batch.entries:
            if entry.key < start.key:  # it is inside the last common prefix
                continue
            if len(listed) + len(prefixes) == params.max_entries:
                return listed, prefixes, last
            used += 1
            if common := common_prefix(entry.key, params):
                prefixes.append(common)
                last, start = Marker(common), Marker(position_after(common, is_subfolder=True))
                if not start.key:
                    return listed, prefixes, None
            else:
                listed.append((entry, is_latest))
                last = start = Marker(entry.key, entry.id)
        if not batch.has_more:
            break
    return listed, prefixes, None


def _start(params: ListRequest, marker_id: int | None, narrowest: str) -> Marker | None:
    """Return where the page begins, or None if it is empty."""
    if not (params.max_entries and params.includes(narrowest)):
        return None
    common = common_prefix(params.marker, params) if params.marker.startswith(params.prefix) else ""
    if marker_id is not None and params.includes(params.marker) and not common:
        return Marker(params.marker, marker_id)
    key = position_after(common or params.marker, is_subfolder=bool(common))
    return Marker(max(key, narrowest)) if key else None
