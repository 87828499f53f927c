"""The choice of encryption from a request and a bucket's default."""

from typing import Any

import pytest

from p2pfs.buckets.encryption import SSE_KMS, SSE_S3, choose

DEFAULT = {"sse": SSE_KMS, "key": "k", "key_id": "alias/k", "bucket_key": True}


@pytest.mark.parametrize(("default", "requested", "expected"), [
    ({"blocks_sse_c": True}, {"bucket_key": True}, {}),
    (DEFAULT, {}, {"sse": SSE_KMS, "kms": "k", "kms_id": "alias/k", "bucket_key": True}),
    (DEFAULT, {"bucket_key": False}, {"sse": SSE_KMS, "kms": "k", "kms_id": "alias/k"}),
    (DEFAULT, {"sse": SSE_S3}, {"sse": SSE_S3}),
    (DEFAULT, {"sse": SSE_KMS}, {"sse": SSE_KMS, "kms": "default", "bucket_key": True}),
    ({}, {"sse": SSE_KMS, "key": "m", "key_id": "m", "context": "x"}, {"sse": SSE_KMS, "kms": "m", "context": "x"}),
])
def test_choose(default: dict[str, Any], requested: dict[str, Any], expected: dict[str, Any]) -> None:
    assert list(choose(default, requested, "default").items()) == list(expected.items())
