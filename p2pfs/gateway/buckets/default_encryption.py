"""Stores a bucket's default encryption, whose fields `buckets/encryption.py` lists."""

from typing import Any

from p2pfs.buckets.master_keys.wrapping import DEFAULT_KEY
from p2pfs.buckets.rows import BucketInfo
from p2pfs.gateway.buckets.backend import Backend
from p2pfs.gateway.buckets.sse import check_master_key
from p2pfs.gateway.common.node_client import NodeClient


def set_default_encryption(node: NodeClient, backend: Backend, bucket: BucketInfo, setting: dict[str, Any]) -> None:
    """Store a bucket's setting, and return once every gateway follows it. Raises S3Error."""
    if not (setting or bucket.encryption):
        return
    if "sse" in setting:
        check_master_key(node, setting.get("key", DEFAULT_KEY))
    backend.update_bucket(bucket, encryption=setting)
