"""Builds and stores a bucket's default encryption, whose fields `core/buckets/encryption.py` lists."""

from __future__ import annotations

from typing import Any

from p2pfs.core.buckets.encryption import SSE_KMS
from p2pfs.core.buckets.rows import BucketInfo
from p2pfs.core.features import Feature
from p2pfs.core.master_keys.wrapping import DEFAULT_KEY
from p2pfs.gateway.buckets import sse
from p2pfs.gateway.buckets.backend import Backend
from p2pfs.gateway.buckets.error_codes import S3Error
from p2pfs.gateway.common.node_client import NodeClient


def new_default(algorithm: str, key_id: str) -> dict[str, Any]:
    """Return the fields `sse`, `key` and `key_id`. Raises S3Error."""
    setting = {"sse": sse.check_algorithm(algorithm, "SSEAlgorithm")}
    if not key_id:
        return setting
    if algorithm != SSE_KMS:
        raise S3Error("InvalidArgument", f"A master key can be named only for {SSE_KMS}", ArgumentName="KMSMasterKeyID")
    name = sse.parse_key_id(key_id, "KMSMasterKeyID")
    return {**setting, "key": name, **({} if key_id == name else {"key_id": key_id})}


def apply(node: NodeClient, backend: Backend, bucket: BucketInfo, setting: dict[str, Any]) -> None:
    """Store a bucket's setting, and return once every gateway follows it. Raises S3Error."""
    if not (setting or bucket.encryption):
        return
    if setting:
        backend.require(Feature.ENCRYPTED_BUCKETS)  # before a master key is created
    if "sse" in setting:
        sse.check_master_key(node, setting.get("key", DEFAULT_KEY))
    backend.update_bucket(bucket, encryption=setting)
    backend.wait_for_caches()
