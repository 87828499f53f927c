"""Describes an access key's rights in words."""

from __future__ import annotations

import time


def describe_rights(role: str, bucket: str, prefix: str, expires: float | None) -> str:
    """Return a phrase such as `role read, bucket photos`. The arguments are fields of `AccessKey`."""
    scope = f"bucket{'s' * (',' in bucket)} {bucket}" if bucket else "all buckets"
    until = "" if expires is None else time.strftime(", until %FT%RZ", time.gmtime(expires))
    return f"role {role}, {scope}{prefix and ', prefix ' + prefix}{until}"
