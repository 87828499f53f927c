"""The headers of SSE-C."""

import base64
import hashlib

from p2pfs.formats.crypt.segments import HEADER_BYTES, TAG_BYTES
from p2pfs.gateway.buckets import sse_c

MIB = 1024 * 1024
FULL = MIB - HEADER_BYTES - TAG_BYTES
"""The plaintext capacity of the first segment, in bytes."""


def headers(secret: bytes, **other: str) -> dict[str, str]:
    md5 = base64.b64encode(hashlib.md5(secret).digest()).decode()
    values = {"algorithm": "AES256", "key": base64.b64encode(secret).decode(), "key-md5": md5, **other}
    return {sse_c.HEADER_PREFIX + name.replace("_", "-"): value for name, value in values.items()}
