"""Finds the greatest role, buckets and prefix with which a key can do nothing that its MinIO policies forbade.

The tables say what MinIO requires for the requests that each role permits (`gateway/s3/operations.py` and
`gateway/s3/auth/key_limits.py`). `tests/cluster/access/test_key_import_minio.py` compares the two servers.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from p2pfs import errors
from p2pfs.client.minio_iam.policies import Policy, Rule, decide, literal_start, rules_of
from p2pfs.core.buckets.names import is_bucket_name

ROLES = ("read", "backup", "store", "admin")
"""Each needs the actions of those before it too."""
_ON_OBJECTS = {
    "read": {
        "GetObject", "GetObjectAttributes", "GetObjectVersionAttributes", "GetObjectTagging", "GetObjectRetention",
        "GetObjectLegalHold", "ListMultipartUploadParts",
    },
    "backup": {"PutObject", "AbortMultipartUpload", "PutObjectTagging", "PutObjectRetention", "PutObjectLegalHold"},
    "store": {"DeleteObject", "DeleteObjectTagging"},
    "admin": {"BypassGovernanceRetention"},
}
_ON_BUCKETS = {
    "read": {
        "ListBucket", "ListBucketMultipartUploads", "GetBucketLocation", "GetBucketVersioning",
        "GetBucketObjectLockConfiguration", "GetEncryptionConfiguration",
    },
    "admin": {"PutBucketPolicy"},  # even with a prefix, it can make objects public
}
_WITHOUT_PREFIX = {
    "read": {
        "GetBucketPolicy", "GetBucketPolicyStatus", "GetBucketNotification", "GetBucketTagging", "GetBucketCors",
        "GetLifecycleConfiguration", "GetReplicationConfiguration",
    },
    "backup": {"CreateBucket", "PutBucketObjectLockConfiguration", "PutBucketVersioning"},
    "store": {"DeleteBucket"},
    "admin": {
        "DeleteBucketPolicy", "PutBucketNotification", "PutBucketTagging", "PutBucketCors", "DeleteBucketCors",
        "PutLifecycleConfiguration", "PutEncryptionConfiguration",
    },
}
_VERSIONED = {
    "ListBucketVersions": "ListBucket",
    **{it.replace("Object", "ObjectVersion"): it for it in (
        "GetObject", "DeleteObject", "GetObjectTagging", "PutObjectTagging", "DeleteObjectTagging",
    )},
}
"""MinIO allows these along with the plain action, but a Deny may name them alone."""
_OBJECT_ACTIONS = frozenset(_VERSIONED).union(*_ON_OBJECTS.values()) - {"ListBucketVersions"}
_ACTIONS = _OBJECT_ACTIONS.union(_VERSIONED, *_ON_BUCKETS.values(), *_WITHOUT_PREFIX.values())


class Rights(NamedTuple):
    """What an access key may do."""

    role: str = "admin"
    buckets: tuple[str, ...] = ()
    """Sorted. Empty means all."""
    prefix: str = ""
    """With a final slash, or empty."""


def greatest(policies: Sequence[Policy], user: str, most: Rights) -> tuple[Rights, list[str]]:
    """Return rights within `most` that every policy allows, and what the key loses. Raises UsageError if none fit.

    Where no choice includes all others, the higher role wins, then the shallower folder, then more buckets.
    """
    layers = [rules_of(it, user, _ACTIONS) for it in policies]
    allowed = {place: _allowed(layers, *place) for place in sorted(set(_places(layers, most)))}
    for role in reversed(ROLES[: ROLES.index(most.role) + 1]):
        buckets: dict[str, list[str]] = defaultdict(list)
        for (bucket, prefix), actions in allowed.items():
            if _needed(role, prefix) <= actions:
                buckets[prefix].append(bucket)
        if buckets:
            prefix = min(buckets, key=lambda it: (it.count("/"), -len(buckets[it])))
            rights = Rights(role, () if "" in buckets[prefix] else tuple(buckets[prefix]), prefix)
            return rights, list(_losses(policies, layers, rights))
    lacking = [_needed("read", prefix) - actions for (_, prefix), actions in allowed.items() if actions]
    if not lacking:
        raise errors.UsageError(
            "its policies allow nothing throughout a bucket or folder and without conditions"
            + ("" if most.buckets else "; if they have wildcards or a Deny, name its buckets with --bucket")
        )
    raise errors.UsageError(f"even the role read would add {_some_actions(min(lacking, key=len))}")


def _needed(role: str, prefix: str) -> set[str]:
    tables = (_ON_OBJECTS, _ON_BUCKETS) if prefix else (_ON_OBJECTS, _ON_BUCKETS, _WITHOUT_PREFIX)
    return {it for table in tables for name in ROLES[: ROLES.index(role) + 1] for it in table.get(name, ())}


def _allowed(layers: list[list[Rule]], bucket: str, prefix: str) -> set[str]:
    result = set(_ACTIONS)
    for rules in layers:
        allowed, denied = decide(rules, bucket, prefix, _OBJECT_ACTIONS)
        result &= allowed - denied - {_VERSIONED.get(it, it) for it in denied}
    return result


def _resources(rules: list[Rule]) -> set[str]:
    return {it for rule in rules if not rule.is_deny for it in rule.resources}


def _places(layers: list[list[Rule]], most: Rights) -> Iterator[tuple[str, str]]:
    """Yield the buckets and prefixes that are worth trying. An empty name stands for all buckets."""
    yield from ((it, most.prefix) for it in most.buckets or [""])
    for pattern in (it for rules in layers for it in _resources(rules)):
        bucket, _, path = pattern.partition("/")
        prefix = (start := literal_start(path)) and start.removesuffix("/") + "/"
        if is_bucket_name(bucket) and bucket in (most.buckets or [bucket]) and prefix.startswith(most.prefix):
            yield bucket, prefix


def _losses(policies: Sequence[Policy], layers: list[list[Rule]], rights: Rights) -> Iterator[str]:
    """Name what the policies allowed, if only in part, beyond these rights."""
    named = [{it for rule in rules if not rule.is_deny for it in rule.actions} for rules in layers]
    if actions := set.intersection(*named) - _needed(rights.role, rights.prefix) - set(_VERSIONED):
        yield _some_actions(actions)
    folders = tuple(f"{it}/{rights.prefix}" for it in rights.buckets) or ("",)
    outside = [{it for it in _resources(rules) - set(rights.buckets) if not it.startswith(folders)} for rules in layers]
    if all(outside):
        yield f"other access to {_some(sorted(outside[-1]))}"
    if all(map(_administers, policies)):
        yield "MinIO's administration"


def _administers(policy: Policy) -> bool:
    allowing = (it for it in policy.statements or () if it.effect == "Allow")
    return any(name.startswith(("admin:", "kms:", "*")) for it in allowing for name in it.actions or ())


def _some_actions(actions: set[str]) -> str:
    basic = ("GetObject", "PutObject", "DeleteObject", "ListBucket")
    return _some([f"s3:{it}" for it in sorted(actions, key=lambda it: (it not in basic, it))])


def _some(names: list[str], shown: int = 4) -> str:
    return ", ".join(names[:shown]) + (f" and {len(names) - shown} more" if len(names) > shown else "")
