"""Text in response headers. A query or a form can carry any character, and a header cannot."""

from __future__ import annotations

import base64
import re

from p2pfs.gateway.s3.error_codes import S3Error

META = "x-amz-meta-"
_NAME = re.compile(r"[0-9A-Za-z!#$%&'*+.^_`|~-]+")
_CONTROL = re.compile("[\x00-\x08\x0a-\x1f\x7f]")
_NOT_IN_HEADER = re.compile("[^\t\x20-\x7e\x80-\xff]")


def is_name(text: str) -> bool:
    """Whether a header can have this name (RFC 9110, section 5.1)."""
    return _NAME.fullmatch(text) is not None


def check_value(name: str, value: str) -> str:
    """Return the value of a standard header. Raises S3Error InvalidArgument if it has a control character."""
    if _CONTROL.search(value):
        raise S3Error("InvalidArgument", f"{name} contains a control character", ArgumentName=name)
    return value


def encode_metadata(value: str) -> str:
    """A value that came in a header goes back unchanged. Any other is encoded by RFC 2047, as at Amazon."""
    if not _NOT_IN_HEADER.search(value):
        return value
    return f"=?UTF-8?B?{base64.b64encode(value.encode(errors='replace')).decode()}?="
