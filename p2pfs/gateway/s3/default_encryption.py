"""A bucket's encryption setting, `BucketInfo.encryption`. All of its fields are optional:

    sse             AES256 or aws:kms, for new objects whose request names no encryption
    key, key_id     the name of the master key for aws:kms, and the ID as it was given if that differs
    bucket_key      whether objects report a bucket key. It saves Amazon calls to KMS, and none are made here
    blocks_sse_c    whether new objects with SSE-C are refused
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from p2pfs.core.buckets.seals import SSE_KMS
from p2pfs.core.master_keys.wrapping import DEFAULT_KEY
from p2pfs.gateway.buckets import sse
from p2pfs.gateway.buckets.backend import Backend
from p2pfs.gateway.buckets.error_codes import S3Error
from p2pfs.gateway.buckets.rows import BucketInfo
from p2pfs.gateway.common.node_client import NodeClient
from p2pfs.gateway.s3.xml_documents import XmlContent, flag_at, read, value_at

ROOT = "ServerSideEncryptionConfiguration"
_DEFAULT, _BLOCKED = "ApplyServerSideEncryptionByDefault", "BlockedEncryptionTypes"
_ELEMENTS = (
    f"Rule Rule/{_DEFAULT} Rule/{_DEFAULT}/SSEAlgorithm Rule/{_DEFAULT}/KMSMasterKeyID Rule/BucketKeyEnabled "
    f"Rule/{_BLOCKED} Rule/{_BLOCKED}/EncryptionType*"
)


def new_default(algorithm: str, key_id: str) -> dict[str, Any]:
    """Return the fields `sse`, `key` and `key_id`. Raises S3Error."""
    setting = {"sse": sse.check_algorithm(algorithm, "SSEAlgorithm")}
    if not key_id:
        return setting
    if algorithm != SSE_KMS:
        raise S3Error("InvalidArgument", f"A master key can be named only for {SSE_KMS}", ArgumentName="KMSMasterKeyID")
    name = sse.parse_key_id(key_id, "KMSMasterKeyID")
    return {**setting, "key": name, **({} if key_id == name else {"key_id": key_id})}


def from_xml(body: bytes) -> dict[str, Any]:
    """Parse a ServerSideEncryptionConfiguration. Raises S3Error."""
    rule = read(body, ROOT, _ELEMENTS).find("Rule")
    if rule is None or (rule.find(_DEFAULT) is None and rule.find(_BLOCKED) is None):
        raise S3Error("MalformedXML", f"There must be one Rule, with {_DEFAULT} or {_BLOCKED}")
    setting = {}
    if (default := rule.find(_DEFAULT)) is not None:
        setting = new_default(value_at(default, "SSEAlgorithm"), value_at(default, "KMSMasterKeyID"))
    if flag_at(rule, "BucketKeyEnabled"):
        setting["bucket_key"] = True
    if blocked := {(it.text or "").strip() for it in rule.iterfind(f"{_BLOCKED}/EncryptionType")}:
        if blocked not in ({"NONE"}, {"SSE-C"}):
            raise S3Error("MalformedXML", "EncryptionType must be either NONE or SSE-C")
        setting["blocks_sse_c"] = blocked == {"SSE-C"}
    return setting


def to_xml(setting: Mapping[str, Any]) -> XmlContent:
    """Return the content of a ServerSideEncryptionConfiguration."""
    default = [("SSEAlgorithm", setting.get("sse")), ("KMSMasterKeyID", setting.get("key_id", setting.get("key")))]
    blocked = [("EncryptionType", "SSE-C" if setting.get("blocks_sse_c") else "NONE")]
    return [("Rule", [
        (_DEFAULT, default if "sse" in setting else None), ("BucketKeyEnabled", setting.get("bucket_key", False)),
        (_BLOCKED, blocked if "blocks_sse_c" in setting else None),
    ])]


def apply(node: NodeClient, backend: Backend, bucket: BucketInfo, setting: dict[str, Any]) -> None:
    """Store a bucket's setting, and return once every gateway follows it. Raises S3Error."""
    if not (setting or bucket.encryption):
        return
    if setting:
        backend.require_upgraded("a bucket's encryption")
    if "sse" in setting:
        sse.check_master_key(node, setting.get("key", DEFAULT_KEY))
    backend.update_bucket(bucket, encryption=setting)
    backend.wait_for_caches()
