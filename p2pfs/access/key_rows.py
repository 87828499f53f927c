"""Checks the fields of an access key, and builds its ledger row."""

import json
from collections.abc import Mapping
from typing import Any

from p2pfs import errors
from p2pfs.access.key_format import (
    ACCESS_KEY,
    ACCESS_KEY_RULE,
    KEY,
    LIMITED_KEY,
    RESTRICTED_KEY,
    SECRET_KEY,
    SECRET_KEY_RULE,
    is_restricted,
)
from p2pfs.base.terminal import is_text
from p2pfs.buckets.names import SCHEME, is_bucket_name
from p2pfs.ledger.rows import MAX_KEY_BYTES, Row, RowKey

_MAX_BUCKETS = 50
_MAX_NAME_CHARS = 100


def check_credentials(access_key: object, secret: object) -> None:
    """Raise UsageError unless both have the right form."""
    if not isinstance(access_key, str) or not ACCESS_KEY.fullmatch(access_key):
        raise errors.UsageError(ACCESS_KEY_RULE)
    if not isinstance(secret, str) or not SECRET_KEY.fullmatch(secret):
        raise errors.UsageError(SECRET_KEY_RULE)


def checked_fields(given: Mapping[str, Any]) -> dict[str, Any]:
    """Return `bucket`, and any `name` and `prefix`, as they are stored. Raises UsageError."""
    buckets = _parse_buckets(given.get("bucket") or "")
    fields = {"bucket": ",".join(buckets)}
    if label := given.get("name"):
        if not isinstance(label, str) or len(label) > _MAX_NAME_CHARS or not is_text(label):
            raise errors.UsageError(f"the name of a key can have up to {_MAX_NAME_CHARS} printable characters")
        fields["name"] = label
    if (prefix := given.get("prefix")) is not None:
        fields["prefix"] = _parse_prefix(prefix, buckets)
    return fields


def key_row(access_key: str, value: dict[str, Any]) -> Row:
    """Return a row of a kind that the versions which would ignore a limit do not read."""
    is_limited = "expires" in value or "," in value["bucket"]
    kind = RESTRICTED_KEY if is_restricted(value) else LIMITED_KEY if is_limited else KEY
    return Row(RowKey(kind, "", access_key), 0, json.dumps(value))


def _parse_buckets(text: object) -> list[str]:
    """Parse bucket names that are separated by commas or spaces. Only "" means all buckets. Raises UsageError."""
    if not isinstance(text, str):
        raise errors.ProtocolError("bucket must be a string")
    names = sorted({it.removeprefix(SCHEME).rstrip("/") for it in text.replace(",", " ").split()})
    for name in names or ([text] if text else []):
        if not is_bucket_name(name):
            raise errors.UsageError(
                f"{name[:70]!r} is not a bucket name (3 to 63 lowercase letters, digits, hyphens and dots); "
                "give whole buckets, such as photos,backups, and a prefix apart from them"
            )
    if len(names) > _MAX_BUCKETS:
        raise errors.UsageError(f"a key can be limited to at most {_MAX_BUCKETS} buckets")
    return names


def _parse_prefix(text: object, buckets: list[str]) -> str:
    """Return a prefix with a final slash, so that `app` does not include `app2/`. Raises UsageError."""
    if not isinstance(text, str):
        raise errors.ProtocolError("prefix must be a string")
    if not buckets:
        raise errors.UsageError("a key with a prefix needs one or more buckets")
    prefix = text.removesuffix("/") + "/"
    if prefix.startswith(("/", SCHEME)) or "*" in prefix or text != text.strip() or not is_text(prefix):
        raise errors.UsageError(
            f"{text[:70]!r} is not a prefix; give a folder such as logs/loki/, without the bucket, a leading slash or *"
        )
    if len(prefix.encode()) >= MAX_KEY_BYTES:
        raise errors.UsageError(f"a prefix must be shorter than {MAX_KEY_BYTES} bytes")
    return prefix
