"""Listings: buckets and objects, a page at a time."""

from __future__ import annotations

import functools
from collections.abc import Iterable, Sequence
from typing import Any

from p2pfs.doors.s3 import rows
from p2pfs.doors.s3.acls import OWNER
from p2pfs.doors.s3.asking import Asked
from p2pfs.doors.s3.documents import Written, namer, text
from p2pfs.doors.s3.objects import answer, iso
from p2pfs.doors.s3.paging import Wish, page, token, wish_buckets, wish_v1, wish_v2
from p2pfs.doors.s3.responses import Response
from p2pfs.doors.s3.rows import Object

_OWNER = f"<Owner>{''.join(f'<{name}>{value}</{name}>' for name, value in OWNER)}</Owner>"
PAGE = 1000
Fields = Iterable[tuple[str, Any]]


def buckets(asked: Asked) -> Response:
    """ListBuckets: those that the access key may see."""
    wish = wish_buckets(asked.query)
    found, after = [], wish.marker
    while some := asked.shelves.buckets(after):
        found += [it for it in some if it.name.startswith(wish.prefix) and asked.only_bucket in ("", it.name)]
        after = some[-1].name
    shown = found[: wish.max_entries]
    return answer("ListAllMyBucketsResult", [
        ("Owner", OWNER),
        ("Buckets", [("Bucket", [("Name", it.name), ("CreationDate", iso(it.at))]) for it in shown]),
        ("ContinuationToken", token(shown[-1].name) if shown and len(found) > len(shown) else None),
        ("Prefix", wish.prefix or None),
    ])


def objects(asked: Asked) -> Response:
    """ListObjects, version 1 and 2."""
    shelves, query = asked.shelves, asked.query
    shelves.bucket(asked.bucket)
    is_second = query.get("list-type") == "2"
    wish = wish_v2(query) if is_second else wish_v1(query)
    found = page(shelves.after(rows.OBJECT, asked.bucket), wish)
    name = namer(query.get("encoding-type", ""))
    has_owner = not is_second or query.get("fetch-owner") == "true"
    fields = head(asked, wish, found.is_truncated)
    if is_second:
        fields += [
            ("KeyCount", len(found.rows) + len(found.prefixes)),
            ("StartAfter", name(query.get("start-after", "")) or None),
            ("ContinuationToken", query.get("continuation-token")),
            ("NextContinuationToken", token(found.next_marker) if found.is_truncated else None),
        ]
    else:
        is_told = found.is_truncated and wish.delimiter
        fields += [("Marker", name(wish.marker)), ("NextMarker", name(found.next_marker) if is_told else None)]
    fields += [("Contents", _content(it, name(it.key), has_owner)) for it in found.rows]
    fields += common_prefixes(found.prefixes, name)
    return answer("ListBucketResult", fields)


def head(asked: Asked, wish: Wish, is_truncated: bool) -> list[tuple[str, Any]]:
    """How each listing of a bucket begins."""
    encoding = asked.query.get("encoding-type", "")
    name = namer(encoding)
    return [
        ("Name", asked.bucket), ("Prefix", name(wish.prefix)), ("Delimiter", name(wish.delimiter) or None),
        ("MaxKeys", wish.max_entries), ("EncodingType", encoding or None), ("IsTruncated", is_truncated),
    ]


def common_prefixes(prefixes: Sequence[str], name: Any) -> list[tuple[str, Any]]:
    """How it ends."""
    return [("CommonPrefixes", [("Prefix", name(prefix))]) for prefix in prefixes]


def _content(it: Object, key: str, has_owner: bool) -> Written:
    # A page has a thousand of them: made of pairs, they take most of its time.
    return Written(
        f"<Contents><Key>{text(key)}</Key><LastModified>{iso(it.at)}</LastModified>"
        f'<ETag>"{text(it.etag)}"</ETag><Size>{it.length}</Size>{_algorithm(*it.sums)}'
        f"{_OWNER if has_owner else ''}<StorageClass>STANDARD</StorageClass></Contents>"
    )


@functools.lru_cache
def _algorithm(*sums: str) -> str:
    return next((f"<ChecksumAlgorithm>{text(name)}</ChecksumAlgorithm>" for name in sums if name != "type"), "")
