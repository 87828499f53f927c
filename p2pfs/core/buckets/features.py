"""The bucket settings that every member must know before they are used, with the first version that does."""

from __future__ import annotations

from collections.abc import Iterable

from p2pfs.core.swim.versions import BUCKET_SERVICES, Versioned, require_version

FEATURES = {
    "encryption": (BUCKET_SERVICES, "a bucket's encryption"),
    "website": (BUCKET_SERVICES, "A website"),
    "notifications": (BUCKET_SERVICES, "event notification"),
    "lifecycle filters": (BUCKET_SERVICES, "a lifecycle rule with a filter by tag or size"),
}
"""A row that is named like a field of `BucketInfo` is checked whenever that field is set."""


def require_feature(members: Iterable[Versioned], name: str) -> None:
    """Raise Refused while a member is too old for one of FEATURES."""
    require_version(members, *FEATURES[name])
