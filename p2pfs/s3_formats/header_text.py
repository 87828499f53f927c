"""Names the headers that an object keeps, and checks their text: a query or form can carry what a header cannot."""

import base64
import re

from p2pfs.s3_formats.error_codes import invalid_argument

META = "x-amz-meta-"
STORAGE_CLASS = "x-amz-storage-class"
STORAGE_CLASSES = frozenset((
    "STANDARD", "REDUCED_REDUNDANCY", "STANDARD_IA", "ONEZONE_IA", "INTELLIGENT_TIERING", "GLACIER", "GLACIER_IR",
    "DEEP_ARCHIVE", "OUTPOSTS", "SNOW", "EXPRESS_ONEZONE", "FSX_OPENZFS", "FSX_ONTAP", "AWS_BACKUP_WARM",
    "AWS_BACKUP_LOW_COST_WARM",
))
STORED_HEADERS = {
    name.lower(): name for name in (
        "Content-Type", "Content-Encoding", "Content-Language", "Content-Disposition", "Cache-Control", "Expires",
    )
}
_NAME = re.compile(r"[0-9A-Za-z!#$%&'*+.^_`|~-]+")
_CONTROL = re.compile("[\x00-\x08\x0a-\x1f\x7f]")
_NOT_IN_HEADER = re.compile("[^\t\x20-\x7e\x80-\xff]")


def is_name(text: str) -> bool:
    """Return whether the text is a valid header name (RFC 9110, section 5.1)."""
    return _NAME.fullmatch(text) is not None


def check_value(name: str, value: str) -> str:
    """Return the value of a standard header. Raises S3Error InvalidArgument if it has a control character."""
    if _CONTROL.search(value):
        raise invalid_argument(name, "contains a control character")
    return value


def encode_metadata(value: str) -> str:
    """Return a value that is valid in a header unchanged. Encode any other per RFC 2047, as Amazon S3 does."""
    if not _NOT_IN_HEADER.search(value):
        return value
    return f"=?UTF-8?B?{base64.b64encode(value.encode(errors='replace')).decode()}?="
