"""Decodes the body of an S3 request and verifies its checksums and chunk signatures.

`x-amz-content-sha256` says whether the body is plain or *aws-chunked*: length-prefixed chunks, optionally signed and
optionally followed by a trailer with a checksum. HTTP chunked encoding is a separate layer that is removed earlier.

Source: "Signature calculations for the Authorization header: transferring a payload in multiple chunks", and the
following page on trailing headers, in Amazon S3's documentation.
"""

import base64
import contextlib
import hashlib
import hmac
import re
from collections.abc import Collection, Iterator, Mapping
from typing import NamedTuple, Protocol

from p2pfs.formats.checksums import Hash
from p2pfs.gateway.s3.signing import UNSIGNED_PAYLOAD, SigningKey
from p2pfs.s3_formats.checksums import ALGORITHMS, Algorithm, requested_algorithm
from p2pfs.s3_formats.error_codes import S3Error, invalid_argument

MAX_LINE_BYTES = 1024
MAX_TRAILER_BYTES = 8192
_READ_AHEAD_BYTES = 4096
_SHA256 = re.compile("[0-9a-f]{64}")
_CHUNK = re.compile(rb"([0-9a-fA-F]{1,15})(?:;chunk-signature=([0-9a-f]{64}))?")
_LENGTH = re.compile("[0-9]{1,18}")
_CHUNKED = "aws-chunked"
_TRAILER_SIGNATURE = "x-amz-trailer-signature"
_TRAILER_FIELD = re.compile(r"([0-9A-Za-z-]+):([\t -~]*)\n?\r\n")
"""minio-go puts a line feed before the CRLF, which Amazon permits."""
_SDK_ALGORITHM = "x-amz-sdk-checksum-algorithm"
_CHECKSUM_HEADERS = frozenset(algorithm.header for algorithm in ALGORITHMS.values())


class BodyReader(Protocol):
    """A stream that ends where the request body ends."""

    def read_arrived(self, view: memoryview, /) -> int:
        """See `Decoder.read_arrived` in `gateway/http/body.py`."""


def take_arrived(source: BodyReader, size: int) -> bytes:
    """Return the bytes of one call of `read_arrived`."""
    view = memoryview(bytearray(size))
    return bytes(view[: source.read_arrived(view)])


class Payload:
    """A `Decoder` of the content. It reports the end only after all that it computes has been verified."""

    def __init__(self, source: BodyReader, headers: Mapping[str, str], key: SigningKey | None = None,
                 extra: Collection[str] = ()) -> None:
        """`key` is the result of `SignatureClaim.check`. `extra` names checksums to compute even if the client sent
        none.

        Raises S3Error for malformed or contradictory headers.
        """
        framing = _framing(headers)
        length = "x-amz-decoded-content-length" if framing.is_chunked else "content-length"
        self.size = _parse_length(headers, length)
        """The declared content length in bytes, or None if unknown."""
        self._decoder: _PlainDecoder | _ChunkDecoder = _PlainDecoder(source)
        if framing.is_chunked:
            if framing.is_signed and key is None:
                raise S3Error("AccessDenied", "Signed chunks require a request signed with signature version 4")
            self._decoder = _ChunkDecoder(source, key if framing.is_signed else None)
        self._trailers = _declared_trailers(headers, framing)
        self._expected = [*_amz_checksums(headers), *_legacy_checksums(headers)]
        sent = [
            algorithm
            for algorithm in ALGORITHMS.values()
            if algorithm.header in headers or algorithm.header in self._trailers
        ]
        self.sent = [algorithm.name for algorithm in sent]
        """The algorithms of the `x-amz-checksum-*` headers and trailers."""
        self.algorithm = _stored_algorithm(headers, self.sent)
        """The algorithm of the checksum that the client wants stored."""
        names = {*self.sent, *(expected.algorithm for expected in self._expected), *extra}
        if self.algorithm is not None:
            names.add(self.algorithm.name)
        self._hashes: dict[str, Hash] = {name: ALGORITHMS[name].new() for name in names}
        self._remaining = self.size
        self._is_verified = False
        self.digests: Mapping[str, bytes] = {}
        """The digests of all sent and requested algorithms, by name, once the content has been read."""

    @property
    def algorithms(self) -> list[str]:
        """The names of the digests that are needed."""
        return sorted(self._hashes)

    def is_whole(self, body: BodyReader) -> bool:
        """Return whether the content is exactly this body, so that `verify` can replace reading it."""
        return isinstance(self._decoder, _PlainDecoder) and self._decoder.source is body

    @property
    def expected_bytes(self) -> int:
        """See `Decoder.expected_bytes`."""
        return max(0, (self._remaining or 0) - len(self._decoder.buffer))

    def read_arrived(self, view: memoryview) -> int:
        """See `Decoder.read_arrived`. Raises S3Error."""
        if self._remaining != 0 and (count := self._decoder.read_arrived(view[: self._remaining])):
            for hasher in self._hashes.values():
                hasher.update(view[:count])
            if self._remaining is not None:
                self._remaining -= count
            return count
        if self._remaining:
            raise S3Error("IncompleteBody", f"The body ended {self._remaining} bytes early")
        if not self._is_verified:
            self.verify({name: hasher.digest() for name, hasher in self._hashes.items()})
        return 0

    def verify(self, digests: Mapping[str, bytes]) -> None:
        """Compare the digests of the whole content with those that the client sent. Raises S3Error."""
        trailer = self._decoder.end()
        if trailer.keys() != self._trailers:
            raise S3Error("MalformedTrailerError", f"The trailer has {sorted(trailer)}; x-amz-trailer announced "
                                                   f"{sorted(self._trailers)}")
        self._expected += _amz_checksums(trailer)
        self._compare(digests, self._hashes)
        self._is_verified = True

    @contextlib.contextmanager
    def md5_elsewhere(self) -> Iterator[dict[str, bytes]]:
        """The `with` block reads the content, and must put its "MD5" into the dict, which is then verified."""
        del self._hashes["MD5"]
        digests: dict[str, bytes] = {}
        yield digests
        self._compare(digests, ["MD5"])

    def skip_md5(self) -> bool:
        """Compute no MD5, unless the client has sent one or wants it as a checksum. Return whether it is skipped."""
        named = {*self.sent, *(it.algorithm for it in self._expected), self.algorithm and self.algorithm.name}
        if is_skipped := "MD5" not in named:
            del self._hashes["MD5"]
        return is_skipped

    def _compare(self, digests: Mapping[str, bytes], algorithms: Collection[str]) -> None:
        for expected in self._expected:
            if expected.algorithm in algorithms and digests[expected.algorithm] != expected.digest:
                raise S3Error(expected.code, f"{expected.header} does not match the received content")
        self.digests = {**self.digests, **digests}


# --- header parsing ------------------------------------------------------------------------------------------------

class _Framing(NamedTuple):
    """The framing of a body."""

    is_chunked: bool
    is_signed: bool = False
    """Whether each chunk has a signature."""
    has_trailer: bool = False


_FRAMINGS = {
    UNSIGNED_PAYLOAD: _Framing(False),
    "STREAMING-UNSIGNED-PAYLOAD-TRAILER": _Framing(True, has_trailer=True),
    "STREAMING-AWS4-HMAC-SHA256-PAYLOAD": _Framing(True, is_signed=True),
    "STREAMING-AWS4-HMAC-SHA256-PAYLOAD-TRAILER": _Framing(True, is_signed=True, has_trailer=True),
}


def _framing(headers: Mapping[str, str]) -> _Framing:
    declared = headers.get("x-amz-content-sha256", "")
    if not declared and _CHUNKED in _encodings(headers):
        return _FRAMINGS["STREAMING-UNSIGNED-PAYLOAD-TRAILER"]  # sent by older boto3 without credentials
    if declared in _FRAMINGS:
        return _FRAMINGS[declared]
    if declared.startswith("STREAMING-AWS4-ECDSA"):
        raise S3Error("NotImplemented", "Bodies signed with ECDSA (SigV4A) are not supported")
    if declared and not _SHA256.fullmatch(declared):
        raise invalid_argument("x-amz-content-sha256", f"must be a SHA-256 or one of {', '.join(_FRAMINGS)}", declared)
    return _Framing(False)


class _Checksum(NamedTuple):
    """A checksum of the content that a header or trailer declares."""

    header: str
    algorithm: str
    digest: bytes
    code: str = "BadDigest"
    """The error code for a mismatch."""


def _amz_checksums(fields: Mapping[str, str]) -> Iterator[_Checksum]:
    """Yield the checksums in `x-amz-checksum-*` headers or trailers."""
    for algorithm in ALGORITHMS.values():
        if algorithm.header in fields:
            yield _Checksum(
                algorithm.header, algorithm.name, _parse_digest(fields, algorithm.header, algorithm, "InvalidRequest")
            )


def _stored_algorithm(headers: Mapping[str, str], sent: list[str]) -> Algorithm | None:
    """A checksum that is sent takes precedence over an algorithm that is only named, as at Amazon."""
    sdk_name = requested_algorithm(headers, _SDK_ALGORITHM)
    if sdk_name and not sent:
        raise S3Error("InvalidRequest", f"{_SDK_ALGORITHM} needs an x-amz-checksum-* header or trailer")
    name = requested_algorithm(headers) or sdk_name
    return ALGORITHMS.get(sent[0] if sent and name not in sent else name)


def _legacy_checksums(headers: Mapping[str, str]) -> Iterator[_Checksum]:
    """Yield the checksums in the older `Content-MD5` and `x-amz-content-sha256` headers."""
    if "content-md5" in headers:
        yield _Checksum("content-md5", "MD5", _parse_digest(headers, "content-md5", ALGORITHMS["MD5"], "InvalidDigest"))
    declared = headers.get("x-amz-content-sha256", "")
    if _SHA256.fullmatch(declared):
        yield _Checksum("x-amz-content-sha256", "SHA256", bytes.fromhex(declared), "XAmzContentSHA256Mismatch")


def _parse_digest(fields: Mapping[str, str], name: str, algorithm: Algorithm, code: str) -> bytes:
    try:
        digest = base64.b64decode(fields[name], validate=True)
    except ValueError:
        digest = b""
    if len(digest) != len(algorithm.new().digest()):
        raise S3Error(code, f"The value of {name} is not a {algorithm.name} in base64")
    return digest


def stored_encoding(headers: Mapping[str, str]) -> str:
    """Return the Content-Encoding to store: the header's value without `aws-chunked`."""
    return ", ".join(name for name in _encodings(headers) if name.lower() != _CHUNKED)


def _encodings(headers: Mapping[str, str]) -> list[str]:
    return [name.strip() for name in headers.get("content-encoding", "").split(",") if name.strip()]


def _declared_trailers(headers: Mapping[str, str], framing: _Framing) -> frozenset[str]:
    names = frozenset(name.strip().lower() for name in headers.get("x-amz-trailer", "").split(",")) - {""}
    if names and not framing.has_trailer:
        raise S3Error("InvalidRequest", "x-amz-trailer needs an x-amz-content-sha256 that ends in -TRAILER")
    if unknown := names - _CHECKSUM_HEADERS:
        raise S3Error("InvalidRequest", f"x-amz-trailer names {min(unknown)[:80]}, which is not a supported checksum")
    return names


def _parse_length(headers: Mapping[str, str], name: str) -> int | None:
    text = headers.get(name, "")
    if not text:
        return None
    if not _LENGTH.fullmatch(text):
        raise invalid_argument(name, "must be a number of bytes", text)
    return int(text)


# --- framing decoders: `read_arrived` returns the content, then `end` returns the trailer --------------------------

class _PlainDecoder:
    buffer = b""

    def __init__(self, source: BodyReader) -> None:
        self.source = source
        self.read_arrived = source.read_arrived

    def end(self) -> dict[str, str]:
        return {}


class _ChunkDecoder:
    """Decodes aws-chunked: repeated `HEX-LENGTH[;chunk-signature=HEX] CRLF data CRLF`, an empty chunk, and a trailer.
    """

    def __init__(self, source: BodyReader, key: SigningKey | None) -> None:
        self._source = source
        self.buffer = b""
        """Bytes that were read from the source but not yet consumed."""
        self._key = key
        self._signature = key.signature if key else ""
        """The signature of the previous chunk."""
        self._remaining = 0
        """The bytes remaining in the current chunk."""
        self._is_in_chunk = False
        """Whether the next line is the empty one that ends a chunk."""
        self._is_done = False
        """Whether the final, empty chunk has been read."""
        self._claimed = ""
        self._sha256 = hashlib.sha256()

    def read_arrived(self, view: memoryview) -> int:
        """Read from the current chunk. Its signature is verified before the next one begins."""
        if not self._remaining and not self._next_chunk():
            return 0
        view = view[: self._remaining]
        if count := min(len(view), len(self.buffer)):
            view[:count], self.buffer = self.buffer[:count], self.buffer[count:]
        elif not (count := self._source.read_arrived(view)):
            raise S3Error("IncompleteBody", "The body ended within a chunk")
        self._remaining -= count
        if self._key:
            self._sha256.update(view[:count])
        return count

    def end(self) -> dict[str, str]:
        """Read the trailer after the content. Raises S3Error if there is more content."""
        if self._remaining or self._next_chunk():
            raise S3Error("IncompleteBody", "The body is longer than x-amz-decoded-content-length")
        while len(self.buffer) <= MAX_TRAILER_BYTES and (more := take_arrived(self._source, _READ_AHEAD_BYTES)):
            self.buffer += more
        if len(self.buffer) > MAX_TRAILER_BYTES:
            raise S3Error("MalformedTrailerError", f"The trailer is longer than {MAX_TRAILER_BYTES} bytes")
        fields = _parse_trailer(self.buffer.decode("latin-1"))
        if self._key and fields:
            provided = fields.pop(_TRAILER_SIGNATURE, "")
            text = "".join(f"{name}:{value}\n" for name, value in fields.items())
            _compare(provided, self._key.trailer(self._signature, hashlib.sha256(text.encode("latin-1")).hexdigest()))
        return fields

    def _next_chunk(self) -> int:
        """Read the next chunk header and return the chunk's length."""
        if self._is_done:
            return 0
        if self._is_in_chunk:
            if self._read_line():
                raise S3Error("InvalidRequest", "A chunk of the body exceeds its declared size")
            self._verify()
            self._is_in_chunk = False
        match = _CHUNK.fullmatch(self._read_line())
        if match is None or bool(self._key) != bool(match[2]):
            raise S3Error("InvalidRequest", "The body is not chunked as x-amz-content-sha256 declares")
        self._remaining, self._is_in_chunk = int(match[1], 16), True
        self._claimed = (match[2] or b"").decode()
        self._sha256 = hashlib.sha256()
        if not self._remaining:
            self._verify()
            self._is_done = True
        return self._remaining

    def _verify(self) -> None:
        if self._key:
            _compare(self._claimed, self._key.chunk(self._signature, self._sha256.hexdigest()))
            self._signature = self._claimed

    def _read_line(self) -> bytes:
        while b"\n" not in self.buffer:
            more = take_arrived(self._source, _READ_AHEAD_BYTES) if len(self.buffer) <= MAX_LINE_BYTES else b""
            if not more:
                raise S3Error("IncompleteBody", "The body ended between two chunks, or is not chunked")
            self.buffer += more
        line, _, self.buffer = self.buffer.partition(b"\n")
        if not line.endswith(b"\r"):
            raise S3Error("InvalidRequest", "A line of the chunked body does not end in CRLF")
        return line[:-1]


def _parse_trailer(text: str) -> dict[str, str]:
    """Parse trailer fields, which must have distinct names and end with an empty line."""
    fields: dict[str, str] = {}
    offset = 0
    while (match := _TRAILER_FIELD.match(text, offset)) and match[1].lower() not in fields:
        fields[match[1].lower()], offset = match[2].strip(), match.end()
    if text[offset:] != "\r\n":
        raise S3Error("MalformedTrailerError")
    return fields


def _compare(provided: str, expected: str) -> None:
    if not hmac.compare_digest(provided.encode("latin-1"), expected.encode()):
        raise S3Error("SignatureDoesNotMatch", "The signature of a chunk of the body does not match",
                      SignatureProvided=provided)
