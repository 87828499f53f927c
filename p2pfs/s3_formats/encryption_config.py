"""Names the headers of SSE-S3 and SSE-KMS, and parses and writes a bucket's default encryption."""

from collections.abc import Mapping
from typing import Any

from p2pfs import errors
from p2pfs.buckets.encryption import SSE_KMS, SSE_S3
from p2pfs.buckets.master_keys.wrapping import DEFAULT_KEY, key_name
from p2pfs.s3_formats.error_codes import S3Error, invalid_argument
from p2pfs.s3_formats.xml_documents import XmlContent, flag_at, read, value_at

ALGORITHM = "x-amz-server-side-encryption"
KEY_ID, CONTEXT, BUCKET_KEY = (f"{ALGORITHM}-{name}" for name in ("aws-kms-key-id", "context", "bucket-key-enabled"))
MAX_KEY_ID_BYTES = 256
_OTHER_ALGORITHMS = ("aws:kms:dsse", "aws:fsx", "aws:backup")
ROOT = "ServerSideEncryptionConfiguration"
_DEFAULT, _BLOCKED = "ApplyServerSideEncryptionByDefault", "BlockedEncryptionTypes"
_ELEMENTS = (
    f"Rule Rule/{_DEFAULT} Rule/{_DEFAULT}/SSEAlgorithm Rule/{_DEFAULT}/KMSMasterKeyID Rule/BucketKeyEnabled "
    f"Rule/{_BLOCKED} Rule/{_BLOCKED}/EncryptionType*"
)


def check_algorithm(text: str, argument: str) -> str:
    """Return the name of a supported kind of managed encryption. Raises S3Error."""
    if text in _OTHER_ALGORITHMS:
        raise S3Error("NotImplemented", f"{text} is not implemented; use {SSE_S3} or {SSE_KMS}")
    if text not in (SSE_S3, SSE_KMS):
        raise invalid_argument(argument, f"must be {SSE_S3} or {SSE_KMS}")
    return text


def parse_key_id(text: str, argument: str) -> str:
    """Return the name of the master key with this ID or ARN; an empty one is the default key. Raises S3Error."""
    if len(text) > MAX_KEY_ID_BYTES or not (text.isascii() and text.isprintable()):
        raise invalid_argument(argument, f"must have at most {MAX_KEY_ID_BYTES} printable ASCII characters")
    try:
        return key_name(text) if text else DEFAULT_KEY
    except errors.UsageError as error:
        raise invalid_argument(argument, f"names no master key: {error}") from None


def new_default(algorithm: str, key_id: str) -> dict[str, str | bool]:
    """Return the fields `sse`, `key` and `key_id`. Raises S3Error."""
    setting: dict[str, str | bool] = {"sse": check_algorithm(algorithm, "SSEAlgorithm")}
    if not key_id:
        return setting
    if algorithm != SSE_KMS:
        raise S3Error("InvalidArgument", f"A master key can be named only for {SSE_KMS}", ArgumentName="KMSMasterKeyID")
    name = parse_key_id(key_id, "KMSMasterKeyID")
    return {**setting, "key": name, **({} if key_id == name else {"key_id": key_id})}


def from_xml(body: bytes) -> dict[str, str | bool]:
    """Parse a ServerSideEncryptionConfiguration. Raises S3Error."""
    rule = read(body, ROOT, _ELEMENTS).find("Rule")
    if rule is None or (rule.find(_DEFAULT) is None and rule.find(_BLOCKED) is None):
        raise S3Error("MalformedXML", f"There must be one Rule, with {_DEFAULT} or {_BLOCKED}")
    setting: dict[str, str | bool] = {}
    if (default := rule.find(_DEFAULT)) is not None:
        algorithm, key_id = value_at(default, "SSEAlgorithm"), value_at(default, "KMSMasterKeyID")
        setting = new_default(algorithm, key_id)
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
