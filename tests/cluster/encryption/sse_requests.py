"""Requests and content for server-side encryption."""

import base64
import zlib
from collections.abc import Mapping

from devtools.harness.s3 import S3Client, S3Response
from p2pfs.s3_formats.encryption_config import ALGORITHM, KEY_ID, ROOT
from tests.unit.gateway.buckets.sse_c_headers import headers as customer_headers

SSE_S3 = {ALGORITHM: "AES256"}
SSE_KMS = {ALGORITHM: "aws:kms", KEY_ID: "named"}
SSE_C = customer_headers(b"k" * 32)
MODES = {"plain": {}, "sse-c": SSE_C, "sse-s3": SSE_S3, "kms": SSE_KMS}
MARK = b"this text must reach no disk"
ENCRYPTION = {"encryption": ""}


def marked(size: int) -> bytes:
    return (MARK * (size // len(MARK) + 1))[:size]


def crc32(content: bytes) -> str:
    return base64.b64encode(zlib.crc32(content).to_bytes(4)).decode()


def rule(default: str, rest: str = "") -> bytes:
    default = default and f"<ApplyServerSideEncryptionByDefault>{default}</ApplyServerSideEncryptionByDefault>"
    return f"<{ROOT}><Rule>{default}{rest}</Rule></{ROOT}>".encode()


def begin(send: S3Client, path: str, headers: Mapping[str, str]) -> dict[str, str]:
    return {"uploadId": send("POST", path, query={"uploads": ""}, headers=headers).texts("UploadId")[0]}


def complete(
    send: S3Client, path: str, upload: dict[str, str], count: int, headers: Mapping[str, str] = {}
) -> S3Response:
    parts = "".join(f"<Part><PartNumber>{number + 1}</PartNumber></Part>" for number in range(count))
    return send("POST", path, f"<CompleteMultipartUpload>{parts}</CompleteMultipartUpload>".encode(), upload, headers)
