"""What a policy hides from a limited key in the console, and its conditions on a restore."""

from typing import Any

import pytest

from p2pfs.gateway.buckets.backend import Backend
from tests.cluster.console.key_site import (  # noqa: F401 - a fixture and a mark
    Site,
    policy,
    pytestmark,
    s3,
    site,
)

# ruff: noqa: F811 - the fixtures are imported


def test_a_listing_hides_locks_and_encryption_that_the_key_may_not_read(site: Site, s3: Any) -> None:
    denied = ("GetObject", "GetObjectLegalHold", "GetObjectRetention")
    bucket = site.bucket("hiding", versioning="Enabled", lock={"is_on": True},
                         policy=policy("hiding", *(("Deny", it, f"/{it}", {}) for it in denied)))
    for name in (*denied, "open"):
        s3.put_object(Bucket="hiding", Key=name, ServerSideEncryption="AES256", ObjectLockLegalHoldStatus="ON")
    assert [(it["locked"], it["encryption"]) for it in site.key("read").rows(bucket)] == [
        (True, None), (False, "AES256"), (False, "AES256"), (True, "AES256"),
    ]


@pytest.mark.parametrize(("name", "condition"), [
    ("algorithm", {"StringNotEquals": {"s3:x-amz-server-side-encryption": "aws:kms"}}),
    ("master", {"Null": {"s3:x-amz-server-side-encryption-aws-kms-key-id": "true"}}),
])
def test_a_restore_meets_the_conditions_on_encryption(site: Site, s3: Any, name: str, condition: Any) -> None:
    bucket, key, backend = site.bucket(name, versioning="Enabled"), site.key("store"), Backend(site.client)
    versions = [
        s3.put_object(Bucket=name, Key="a", Body=b"a", **encryption)["VersionId"]
        for encryption in ({}, {"ServerSideEncryption": "AES256"}, {"ServerSideEncryption": "aws:kms"})
    ]
    backend.update_bucket(backend.bucket(name), policy=policy(name, ("Deny", "PutObject", "/*", condition)))
    statuses = [key("POST", "recover", {"paths": [f"{bucket}a"], "version": it}).status for it in versions]
    assert statuses == [403, 403, 200]
