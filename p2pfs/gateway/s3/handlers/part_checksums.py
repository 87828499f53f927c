"""Handles the checksums of multipart uploads: declared on creation, stored with each part, and verified on completion.

A part gets a checksum with its upload's algorithm when it is written, whether or not the client sends one.
CompleteMultipartUpload reads the content only for a checksum that was not declared in advance.
"""

import base64
from collections.abc import Collection, Mapping, Sequence

from p2pfs.buckets import encryption, rows
from p2pfs.buckets.rows import Object
from p2pfs.gateway.buckets.sse import Key, bind
from p2pfs.gateway.buckets.sse_c import CustomerKey
from p2pfs.gateway.s3.handlers.copy_object import get_checksums
from p2pfs.gateway.s3.request import S3Request
from p2pfs.s3_formats.checksums import (
    ALGORITHM,
    ALGORITHMS,
    TYPE,
    PartDigest,
    combine,
    requested_algorithm,
    stored_algorithm,
)
from p2pfs.s3_formats.error_codes import S3Error
from p2pfs.s3_formats.xml_documents import CompletedPart

Sums = dict[str, str]
"""Checksums in the format of `Object.sums`."""


def declared(headers: Mapping[str, str]) -> Sums:
    """Return the `sums` of a new upload. Raises S3Error InvalidRequest."""
    name, kind = requested_algorithm(headers), headers.get(TYPE, "").upper()
    if not name:
        if kind:
            raise S3Error("InvalidRequest", f"{TYPE} needs {ALGORITHM}")
        return {}
    return {name: "", "type": _types(name, kind)[0]}


def check_declared(upload: Object, headers: Mapping[str, str], sent: Collection[str], code: str) -> None:
    """Raise S3Error `code` if the request names a different algorithm or type than the upload was created with."""
    name, requested, kind = stored_algorithm(upload.sums), requested_algorithm(headers), headers.get(TYPE, "").upper()
    if kind:
        _types("CRC32", kind)  # validates the type, since CRC32 supports all of them
    if name and (requested not in ("", name) or (sent and name not in sent) or kind not in ("", upload.sums["type"])):
        raise S3Error(code, f"The upload was created with a {upload.sums['type']} checksum of the algorithm {name}")


def with_sums(part: Object, sums: Sums, key: Key | None) -> Object:
    """Return the part with these checksums of its plaintext, encrypted if there is an SSE-C key."""
    if not isinstance(key, CustomerKey):
        return part.replace(sums=sums)
    return part.replace(sums={}, encryption={**part.encryption, "sums": key.mask(part.encryption, sums)})


def get_sums(part: Object, key: Key | None) -> Sums:
    """The inverse of `with_sums`. Without its key, an SSE-C part has no checksums."""
    return key.mask(part.encryption, part.encryption.get("sums", {})) if isinstance(key, CustomerKey) else part.sums


def verify(
    request: S3Request, upload: Object, listed: Sequence[CompletedPart], parts: Sequence[Object],
    key: Key | None
) -> tuple[Sums, list[str]]:
    """Check every checksum of a CompleteMultipartUpload; return the object's `sums` and `part_sums`.

    Raises S3Error InvalidPart, BadDigest, InvalidRequest.
    """
    expected = _header_checksums(request.headers)
    check_declared(upload, request.headers, expected, "BadDigest")
    name = stored_algorithm(upload.sums) or requested_algorithm(request.headers) or next(iter(expected), "")
    needed = set(expected) if encryption.is_customer(upload.encryption) else {*expected, name} - {""}
    per_part = [_verify_part(request, upload, it, part, needed, key) for it, part in zip(listed, parts, strict=True)]
    name = name or stored_algorithm(per_part[0])
    kind = upload.sums.get("type") or request.headers.get(TYPE, "").upper()

    def candidates(name: str) -> list[Sums]:
        digests = [
            PartDigest(base64.b64decode(it[name]), part.length) for it, part in zip(per_part, parts, strict=True)
        ]
        types = _types(name, kind if name in upload.sums or not upload.sums else "")
        return [{name: combine(ALGORITHMS[name], it, digests), "type": it} for it in types]

    verified = {it: _find_match(it, value, candidates(it)) for it, value in expected.items()}
    if encryption.is_customer(upload.encryption) or not all(name in it for it in per_part):
        return {}, []
    part_sums = [it[name] for it in per_part]
    fits = sum(map(len, part_sums)) <= rows.MAX_PART_SUMS
    return verified.get(name) or candidates(name)[0], part_sums if fits else []


def verify_retry(headers: Mapping[str, str], written: Object) -> None:
    """Verify a retried CompleteMultipartUpload against the object, as its parts are gone. Raises S3Error BadDigest."""
    for name, value in _header_checksums(headers).items():
        if name in written.sums:
            _find_match(name, value, [written.sums])


def _header_checksums(headers: Mapping[str, str]) -> Sums:
    return {name: headers[algorithm.header] for name, algorithm in ALGORITHMS.items() if algorithm.header in headers}


def _types(name: str, kind: str) -> tuple[str, ...]:
    """Return the checksum types that the request may mean, the default first."""
    types = ALGORITHMS[name].types
    if kind and kind not in types:
        raise S3Error("InvalidRequest", f"{TYPE} must be {' or '.join(types)}")
    return (kind,) if kind else types


def _find_match(name: str, value: str, candidates: list[Sums]) -> Sums:
    for sums in candidates:
        if value in (sums[name], sums[name].partition("-")[0]):  # minio-go omits the number of parts
            return sums
    raise S3Error("BadDigest", f"{ALGORITHMS[name].header} is not the checksum of the object")


def _verify_part(
    request: S3Request, upload: Object, listed: CompletedPart, part: Object, needed: set[str], key: Key | None
) -> Sums:
    """Verify the client's checksums of a part. Return the part's checksums, including those in `needed`."""
    expected = {name: value for name, value in listed.checksums.items() if value}
    sums = get_sums(part, key)
    if missing := (needed | expected.keys()) - sums.keys():
        if part.encryption and key is None:
            raise S3Error("InvalidRequest", "Checksums of an encrypted upload cannot be verified without its key")
        # A part's row has no MAC, with which it could pass for the whole object.
        sums = sums | get_checksums(request, bind(part, upload, key), key, sorted(missing))
    for name, value in expected.items():
        if value != sums[name]:
            raise S3Error("InvalidPart", f"{ALGORITHMS[name].element} is not the checksum of the part",
                          PartNumber=str(part.id), ETag=listed.etag)
    return sums
