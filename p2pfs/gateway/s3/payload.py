"""Decodes the body of an S3 request and verifies its checksums and chunk signatures.

`x-amz-content-sha256` says whether the body is plain or *aws-chunked*: length-prefixed chunks, optionally signed and
optionally followed by a trailer with a checksum. HTTP chunked encoding is a separate layer that is removed earlier.

Source: "Signature calculations for the Authorization header: transferring a payload in multiple chunks", and the
following page on trailing headers, in Amazon S3's documentation.
"""

from __future__ import annotations

import base64
import hashlib
import hmac
import re
from collections.abc import Collection, Iterator, Mapping
from typing import NamedTuple, Protocol

from p2pfs.gateway.s3.checksums import ALGORITHMS, Algorithm, Hash, named_algorithm
from p2pfs.gateway.s3.error_codes import S3Error
from p2pfs.gateway.s3.signing import UNSIGNED_PAYLOAD, SigningKey

MAX_LINE_BYTES = 1024
MAX_TRAILER_BYTES = 8192
_AHEAD_BYTES = 4096
_SHA256 = re.compile("[0-9a-f]{64}")
_CHUNK = re.compile(rb"([0-9a-fA-F]{1,15})(?:;chunk-signature=([0-9a-f]{64}))?")
_LENGTH = re.compile("[0-9]{1,18}")
_CHUNKED = "aws-chunked"
_TRAILER_SIGNATURE = "x-amz-trailer-signature"
_TRAILER_FIELD = re.compile(r"([0-9A-Za-z-]+):([\t -~]*)\n?\r\n")
"""minio-go puts a line feed before the CRLF, which Amazon permits."""
_SDK_ALGORITHM = "x-amz-sdk-checksum-algorithm"
_CHECKSUM_HEADERS = frozenset(row.header for row in ALGORITHMS.values())


class Source(Protocol):
    """A stream that ends where the request body ends."""

    def read(self, size: int, /) -> bytes:
        """Read up to `size` bytes. Returns b"" at EOF."""


class Payload:
    """A stream of the decoded content. The final read succeeds only after everything has been verified."""

    def __init__(self, source: Source, headers: Mapping[str, str], key: SigningKey | None = None,
                 also: Collection[str] = ()) -> None:
        """`key` is the result of `Claim.check`. `also` names checksums to compute even if the client sent none.

        Raises S3Error for malformed or contradictory headers.
        """
        kind = _kind(headers)
        length = "x-amz-decoded-content-length" if kind.is_chunked else "content-length"
        self.size = _number(headers, length)
        """The declared content length in bytes, or None if unknown."""
        self._frames: _Plain | _Chunks = _Plain(source)
        if kind.is_chunked:
            if kind.is_signed and key is None:
                raise S3Error("AccessDenied", "The chunks are signed, but the request is not, or with version 2")
            self._frames = _Chunks(source, key if kind.is_signed else None)
        self._trailers = _announced(headers, kind)
        self._promises = [*_promises(headers), *_older_promises(headers)]
        sent = [row for row in ALGORITHMS.values() if row.header in headers or row.header in self._trailers]
        self.sent = [row.name for row in sent]
        """The algorithms of the `x-amz-checksum-*` headers and trailers."""
        self.algorithm = _kept_algorithm(headers, self.sent)
        """The algorithm of the checksum that the client wants stored."""
        names = {*self.sent, *(promise.algorithm for promise in self._promises), *also}
        if self.algorithm is not None:
            names.add(self.algorithm.name)
        self._running: dict[str, Hash] = {name: ALGORITHMS[name].new() for name in names}
        self._left = self.size
        self._is_checked = False

    @property
    def digests(self) -> dict[str, bytes]:
        """The digests of all sent and requested algorithms, by name. They are final once the content has been read."""
        return {name: running.digest() for name, running in self._running.items()}

    def read(self, size: int) -> bytes:
        """Read up to `size` bytes of content. Returns b"" at EOF. Raises S3Error."""
        if self._is_checked or size <= 0:
            return b""
        wanted = size if self._left is None else min(size, self._left)
        piece = self._frames.read(wanted) if wanted else b""
        for running in self._running.values():
            running.update(piece)
        if self._left is not None:
            if wanted and not piece:
                raise S3Error("IncompleteBody", f"The body ended {self._left} bytes early")
            self._left -= len(piece)
        if self._left == 0 or not piece:
            self._check(self._frames.end())
            self._is_checked = True
        return piece

    def _check(self, trailer: Mapping[str, str]) -> None:
        if trailer.keys() != self._trailers:
            raise S3Error("MalformedTrailerError", f"The trailer has {sorted(trailer)}; x-amz-trailer announced "
                                                   f"{sorted(self._trailers)}")
        digests = self.digests
        for promise in (*self._promises, *_promises(trailer)):
            if digests[promise.algorithm] != promise.digest:
                raise S3Error(promise.code, f"{promise.header} does not match the received content")


# --- header parsing ------------------------------------------------------------------------------------------------

class _Kind(NamedTuple):
    """The framing of a body."""

    is_chunked: bool
    is_signed: bool = False
    """Whether each chunk has a signature."""
    has_trailer: bool = False


_KINDS = {
    UNSIGNED_PAYLOAD: _Kind(False),
    "STREAMING-UNSIGNED-PAYLOAD-TRAILER": _Kind(True, has_trailer=True),
    "STREAMING-AWS4-HMAC-SHA256-PAYLOAD": _Kind(True, is_signed=True),
    "STREAMING-AWS4-HMAC-SHA256-PAYLOAD-TRAILER": _Kind(True, is_signed=True, has_trailer=True),
}


def _kind(headers: Mapping[str, str]) -> _Kind:
    said = headers.get("x-amz-content-sha256", "")
    if not said and _CHUNKED in _encodings(headers):
        return _KINDS["STREAMING-UNSIGNED-PAYLOAD-TRAILER"]  # sent by older boto3 without credentials
    if said in _KINDS:
        return _KINDS[said]
    if said.startswith("STREAMING-AWS4-ECDSA"):
        raise S3Error("NotImplemented", "Bodies signed with ECDSA (SigV4A) are not supported")
    if said and not _SHA256.fullmatch(said):
        raise S3Error("InvalidArgument", f"x-amz-content-sha256 must be a SHA-256 or one of {', '.join(_KINDS)}",
                      ArgumentName="x-amz-content-sha256", ArgumentValue=said)
    return _Kind(False)


class _Promise(NamedTuple):
    """A checksum of the content that a header or trailer declares."""

    header: str
    algorithm: str
    digest: bytes
    code: str = "BadDigest"
    """The error code for a mismatch."""


def _promises(fields: Mapping[str, str]) -> Iterator[_Promise]:
    """Yield the checksums in `x-amz-checksum-*` headers or trailers."""
    for row in ALGORITHMS.values():
        if row.header in fields:
            yield _Promise(row.header, row.name, _digest(fields, row.header, row, "InvalidRequest"))


def _kept_algorithm(headers: Mapping[str, str], sent: list[str]) -> Algorithm | None:
    """A checksum that is sent takes precedence over an algorithm that is only named, as at Amazon."""
    of_sdk = named_algorithm(headers, _SDK_ALGORITHM)
    if of_sdk and not sent:
        raise S3Error("InvalidRequest", f"{_SDK_ALGORITHM} needs an x-amz-checksum-* header or trailer")
    name = named_algorithm(headers) or of_sdk
    return ALGORITHMS.get(sent[0] if sent and name not in sent else name)


def _older_promises(headers: Mapping[str, str]) -> Iterator[_Promise]:
    """Yield the checksums in the older `Content-MD5` and `x-amz-content-sha256` headers."""
    if "content-md5" in headers:
        yield _Promise("content-md5", "MD5", _digest(headers, "content-md5", ALGORITHMS["MD5"], "InvalidDigest"))
    said = headers.get("x-amz-content-sha256", "")
    if _SHA256.fullmatch(said):
        yield _Promise("x-amz-content-sha256", "SHA256", bytes.fromhex(said), "XAmzContentSHA256Mismatch")


def _digest(fields: Mapping[str, str], name: str, row: Algorithm, code: str) -> bytes:
    try:
        digest = base64.b64decode(fields[name], validate=True)
    except ValueError:
        digest = b""
    if len(digest) != len(row.new().digest()):
        raise S3Error(code, f"The value of {name} is not a {row.name} in base64")
    return digest


def kept_encoding(headers: Mapping[str, str]) -> str:
    """Return the Content-Encoding to store: the header's value without `aws-chunked`."""
    return ", ".join(name for name in _encodings(headers) if name.lower() != _CHUNKED)


def _encodings(headers: Mapping[str, str]) -> list[str]:
    return [name.strip() for name in headers.get("content-encoding", "").split(",") if name.strip()]


def _announced(headers: Mapping[str, str], kind: _Kind) -> frozenset[str]:
    names = frozenset(name.strip().lower() for name in headers.get("x-amz-trailer", "").split(",")) - {""}
    if names and not kind.has_trailer:
        raise S3Error("InvalidRequest", "x-amz-trailer needs an x-amz-content-sha256 that ends in -TRAILER")
    if unknown := names - _CHECKSUM_HEADERS:
        raise S3Error("InvalidRequest", f"x-amz-trailer names {min(unknown)[:80]}, which is not a supported checksum")
    return names


def _number(headers: Mapping[str, str], name: str) -> int | None:
    text = headers.get(name, "")
    if not text:
        return None
    if not _LENGTH.fullmatch(text):
        raise S3Error("InvalidArgument", f"{name} must be a number of bytes", ArgumentName=name, ArgumentValue=text)
    return int(text)


# --- framing decoders: `read` returns the content, then `end` returns the trailer ----------------------------------

class _Plain:
    def __init__(self, source: Source) -> None:
        self.read = source.read

    def end(self) -> dict[str, str]:
        return {}


class _Chunks:
    """Decodes aws-chunked: repeated `HEX-LENGTH[;chunk-signature=HEX] CRLF data CRLF`, an empty chunk, and a trailer.
    """

    def __init__(self, source: Source, key: SigningKey | None) -> None:
        self._source = source
        self._ahead = b""
        """Bytes that were read from the source but not yet consumed."""
        self._key = key
        self._signature = key.signature if key else ""
        """The signature of the previous chunk."""
        self._left = 0
        """The bytes remaining in the current chunk."""
        self._is_over = False
        """Whether the final, empty chunk has been read."""
        self._said = ""
        self._sha256 = hashlib.sha256()

    def read(self, size: int) -> bytes:
        """Read from the current chunk, verifying its signature before returning its last bytes. Returns b"" at EOF."""
        if not self._left and not self._begin():
            return b""
        piece = self._some(min(size, self._left))
        self._left -= len(piece)
        if self._key:
            self._sha256.update(piece)
        if not self._left:
            if self._line():
                raise S3Error("InvalidRequest", "A chunk of the body exceeds its declared size")
            self._verify()
        return piece

    def end(self) -> dict[str, str]:
        """Read the trailer after the content. Raises S3Error if there is more content."""
        if self._left or self._begin():
            raise S3Error("IncompleteBody", "The body is longer than x-amz-decoded-content-length")
        while len(self._ahead) <= MAX_TRAILER_BYTES and (more := self._source.read(_AHEAD_BYTES)):
            self._ahead += more
        if len(self._ahead) > MAX_TRAILER_BYTES:
            raise S3Error("MalformedTrailerError", f"The trailer is longer than {MAX_TRAILER_BYTES} bytes")
        fields = _parse_trailer(self._ahead.decode("latin-1"))
        if self._key and fields:
            said = fields.pop(_TRAILER_SIGNATURE, "")
            text = "".join(f"{name}:{value}\n" for name, value in fields.items())
            _compare(said, self._key.trailer(self._signature, hashlib.sha256(text.encode("latin-1")).hexdigest()))
        return fields

    def _begin(self) -> int:
        """Read the next chunk header and return the chunk's length."""
        if self._is_over:
            return 0
        match = _CHUNK.fullmatch(self._line())
        if match is None or bool(self._key) != bool(match[2]):
            raise S3Error("InvalidRequest", "The body is not chunked as x-amz-content-sha256 declares")
        self._left = int(match[1], 16)
        self._said = (match[2] or b"").decode()
        self._sha256 = hashlib.sha256()
        if not self._left:
            self._verify()
            self._is_over = True
        return self._left

    def _verify(self) -> None:
        if self._key:
            _compare(self._said, self._key.chunk(self._signature, self._sha256.hexdigest()))
            self._signature = self._said

    def _some(self, size: int) -> bytes:
        piece, self._ahead = self._ahead[:size], self._ahead[size:]
        piece = piece or self._source.read(size)
        if not piece:
            raise S3Error("IncompleteBody", "The body ended within a chunk")
        return piece

    def _line(self) -> bytes:
        while b"\n" not in self._ahead:
            more = self._source.read(_AHEAD_BYTES) if len(self._ahead) <= MAX_LINE_BYTES else b""
            if not more:
                raise S3Error("IncompleteBody", "The body ended between two chunks, or is not chunked")
            self._ahead += more
        line, _, self._ahead = self._ahead.partition(b"\n")
        if not line.endswith(b"\r"):
            raise S3Error("InvalidRequest", "A line of the chunked body does not end in CRLF")
        return line[:-1]


def _parse_trailer(text: str) -> dict[str, str]:
    """Parse trailer fields, which must have distinct names and end with an empty line."""
    fields: dict[str, str] = {}
    at = 0
    while (match := _TRAILER_FIELD.match(text, at)) and match[1].lower() not in fields:
        fields[match[1].lower()], at = match[2].strip(), match.end()
    if text[at:] != "\r\n":
        raise S3Error("MalformedTrailerError")
    return fields


def _compare(said: str, right: str) -> None:
    if not hmac.compare_digest(said.encode("latin-1"), right.encode()):
        raise S3Error("SignatureDoesNotMatch", "The signature of a chunk of the body does not match",
                      SignatureProvided=said)
