"""The names of buckets, and the `s3://` REFs of objects and their versions."""

import re
from urllib.parse import quote, unquote

from p2pfs import errors

SCHEME = "s3://"
MAX_KEY_BYTES = 1024
"""The limit of S3. A row of the ledger, which is slow to load, has room for that."""
NAME_RULE = (
    "use 3 to 63 lowercase letters, digits, hyphens and dots, with a letter or digit at both ends and beside each dot, "
    "and no IP address"
)
_LABEL = "[a-z0-9](?:[a-z0-9-]*[a-z0-9])?"
_NAME = re.compile(rf"(?=.{{3,63}}\Z){_LABEL}(?:\.{_LABEL})*")
_IPV4 = re.compile(r"[0-9]+(?:\.[0-9]+){3}")
_VERSION_NAME = re.compile(rf"{SCHEME}([^/@]+)@([0-7][0-9a-f]{{15}})/(.+)", re.DOTALL)


def is_bucket_name(name: str) -> bool:
    """Return whether `name` is a valid bucket name."""
    return bool(_NAME.fullmatch(name)) and not _IPV4.fullmatch(name)


def is_utf8(text: str) -> bool:
    """Return whether a text has no surrogates. Names of pins and objects have none, but a path may have any bytes."""
    return text.encode("utf-8", "ignore").decode() == text


def check_text(name: str) -> str:
    """Return a name for a bucket or object unchanged. Raises UsageError unless it can be encoded as UTF-8."""
    if not is_utf8(name):
        raise errors.UsageError(f"{name[:200]!a} is not UTF-8, as the names of objects must be")
    return name


def split_name(name: str) -> tuple[str, str]:
    """Split `s3://BUCKET/KEY` into bucket and key; the scheme is optional. Raises UsageError if the key is too long."""
    bucket, _, key = name.removeprefix(SCHEME).partition("/")
    if len(key.encode("utf-8", "surrogateescape")) > MAX_KEY_BYTES:
        raise errors.UsageError(f"a key may have up to {MAX_KEY_BYTES} bytes")
    return bucket, key


def version_name(bucket: str, key: str, id: int) -> str:
    """Return `s3://BUCKET@ID/KEY`, the REF of one version. The key is percent-encoded, so that the REF is one word."""
    return f"{SCHEME}{bucket}@{id:016x}/{quote(key)}"


def split_version(name: str) -> tuple[str, int | None]:
    """Split the result of `version_name` into the object's name and the ID. Any other name has no ID."""
    found = _VERSION_NAME.fullmatch(name)
    return (f"{SCHEME}{found[1]}/{unquote(found[3])}", int(found[2], 16)) if found else (name, None)


def is_folder_name(name: str) -> bool:
    """Return whether a name has the form `s3://BUCKET` or ends with a slash. The scheme is optional."""
    return name.endswith("/") or "/" not in name.removeprefix(SCHEME)
