"""Normalizes the inputs of an S3 request, whether they came as headers, query parameters or form fields.

Handlers and policies see only the result: headers by lowercase name, and the remaining query parameters.
"""

import re
from collections.abc import Iterable, Mapping
from urllib.parse import parse_qsl, urlencode

from p2pfs.s3_formats.checksums import ALGORITHMS, encode
from p2pfs.s3_formats.error_codes import S3Error, invalid_argument
from p2pfs.s3_formats.xml_documents import read_tagging

HEADERS_IN_QUERY = ("x-amz-", "content-type", "content-md5")
"""Prefixes of the headers that SDKs move into the query of a presigned URL."""
SIGNATURE = frozenset((
    "awsaccesskeyid", "signature", "x-amz-algorithm", "x-amz-credential", "x-amz-date", "x-amz-expires",
    "x-amz-signedheaders", "x-amz-signature", "x-amz-content-sha256",
))
"""Parameters and fields that only `signing` reads."""
_SDK_ALGORITHM = "x-amz-sdk-checksum-algorithm"
_SURROGATE = re.compile("[\udc80-\udcff]")


def from_query(method: str, raw_query: str, headers: dict[str, str]) -> tuple[dict[str, str], dict[str, str]]:
    """Return the normalized query parameters and headers of a request. Raises S3Error InvalidArgument."""
    query: dict[str, str] = {}
    moved: dict[str, str] = {}
    for name, value in parse_qsl(raw_query, keep_blank_values=True, errors="surrogateescape"):
        if _is_custom(name):
            continue
        if _SURROGATE.search(name + value):
            if method not in ("GET", "HEAD"):
                raise S3Error("InvalidArgument", "The query is not UTF-8")
            name, value = _SURROGATE.sub("\ufffd", name), _SURROGATE.sub("\ufffd", value)
        lower = name.lower()
        if lower in SIGNATURE or name == "Expires":
            continue
        if lower.startswith(HEADERS_IN_QUERY):
            add(moved, [(lower, value)])
        elif method in ("GET", "HEAD") and name != "versionId":
            query[name] = value  # web pages may repeat their own parameters
        else:
            add(query, [(name, value)])
    if not moved:
        return query, headers
    if method == "PUT":
        _drop_placeholder_checksum(moved)
    # If both have the same bytes, keep the header. Header text is decoded as Latin-1 and query text as UTF-8.
    differing = {name: value for name, value in moved.items() if headers.get(name) != value.encode().decode("latin-1")}
    return query, add(dict(headers), differing.items())


def _is_custom(name: str) -> bool:
    """Amazon S3 leaves the parameters that begin with `x-` to its users, who tag their access logs with them."""
    return name[:2] in ("x-", "X-") and name != "x-id" and not name.lower().startswith("x-amz-")


def _drop_placeholder_checksum(moved: dict[str, str]) -> None:
    """The JavaScript SDK presigns a PUT before it has the body, and puts the checksum of an empty body into the URL."""
    algorithm = ALGORITHMS.get(moved.get(_SDK_ALGORITHM, "").upper())
    if algorithm is not None and moved.get(algorithm.header) in (None, encode(algorithm.new().digest())):
        del moved[_SDK_ALGORITHM]
        moved.pop(algorithm.header, None)


def from_form(fields: Mapping[str, str]) -> dict[str, str]:
    """Return the headers of the equivalent PutObject request. Raises S3Error."""
    headers = {name: value for name, value in fields.items() if name not in SIGNATURE}
    if acl := headers.pop("acl", ""):
        add(headers, [("x-amz-acl", acl)])
    if tagging := headers.pop("tagging", ""):
        add(headers, [("x-amz-tagging", urlencode(read_tagging(tagging.encode())))])
    return headers


def add(inputs: dict[str, str], pairs: Iterable[tuple[str, str]]) -> dict[str, str]:
    """Add to `inputs` and return it. Raises S3Error InvalidArgument for a name with two different values."""
    for name, value in pairs:
        if inputs.setdefault(name, value) != value:
            raise invalid_argument(name, "is given twice, with different values")
    return inputs
