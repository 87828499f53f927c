"""Tests that every body framing decodes, and that the final read succeeds only after verification."""

import base64
import contextlib
import hashlib
import zlib
from datetime import UTC, datetime

import pytest
from hypothesis import given
from hypothesis import strategies as st

from devtools.harness.arrived_body import ArrivedBody
from p2pfs.gateway.s3.payload import MAX_TRAILER_BYTES, Payload, stored_encoding, take_arrived
from p2pfs.gateway.s3.signing import SigningKey, parse_signature
from p2pfs.s3_formats.checksums import encode
from p2pfs.s3_formats.error_codes import S3Error

DATA = b"some content, " * 10
CRC32 = encode(zlib.crc32(DATA).to_bytes(4, "big"))
UNSIGNED, SIGNED = "STREAMING-UNSIGNED-PAYLOAD-TRAILER", "STREAMING-AWS4-HMAC-SHA256-PAYLOAD"


class ShortReader(ArrivedBody):
    """A stream that returns short reads, and has nothing before each."""

    def __init__(self, data: bytes, max_read: int) -> None:
        super().__init__(data)
        self.max_read = max_read
        self.is_paused = False

    def read_arrived(self, view) -> int:
        self.is_paused = not self.is_paused
        if self.is_paused:
            raise BlockingIOError
        return super().read_arrived(view[: self.max_read])


def read_all(payload: Payload, size: int = 1 << 20) -> bytes:
    content = b""
    while True:
        with contextlib.suppress(BlockingIOError):
            if not (piece := take_arrived(payload, size)):
                return content
            content += piece


def chunked(data: bytes, size: int = 50, trailer: str = f"x-amz-checksum-crc32:{CRC32}\r\n\r\n") -> bytes:
    """Encode data as botocore's AwsChunkedWrapper does."""
    pieces = [data[at : at + size] for at in range(0, len(data), size)]
    return b"".join(b"%x\r\n%s\r\n" % (len(piece), piece) for piece in pieces) + b"0\r\n" + trailer.encode()


def headers(data: bytes = DATA, **others: str) -> dict[str, str]:
    return {"x-amz-content-sha256": UNSIGNED, "x-amz-decoded-content-length": str(len(data)),
            "x-amz-trailer": "x-amz-checksum-crc32"} | {name.replace("_", "-"): value for name, value in others.items()}


def error_code(body: bytes, fields: dict[str, str], key: SigningKey | None = None) -> str:
    with pytest.raises(S3Error) as caught:
        read_all(Payload(ArrivedBody(body), fields, key), 7)
    return caught.value.code


# --- plain ---------------------------------------------------------------------------------------------------------

def md5(data: bytes) -> str:
    return base64.b64encode(hashlib.md5(data).digest()).decode()


@pytest.mark.parametrize(("name", "right", "wrong", "code"), [
    ("x-amz-content-sha256", hashlib.sha256(DATA).hexdigest(), "0" * 64, "XAmzContentSHA256Mismatch"),
    ("content-md5", md5(DATA), md5(b""), "BadDigest"),
    ("x-amz-checksum-crc32", CRC32, "AAAAAA==", "BadDigest"),
    ("content-length", str(len(DATA)), str(len(DATA) + 1), "IncompleteBody"),
])
def test_plain_body_is_verified(name: str, right: str, wrong: str, code: str) -> None:
    assert read_all(Payload(ArrivedBody(DATA), {name: right}), 9) == DATA
    assert error_code(DATA, {name: wrong}) == code


def test_wrong_content_has_no_end() -> None:
    said = {"content-length": str(len(DATA)), "content-md5": md5(b"other")}
    payload = Payload(ArrivedBody(DATA), said)
    assert take_arrived(payload, len(DATA)) == DATA
    for _ in range(2):  # a retry fails too
        with pytest.raises(S3Error, match="BadDigest"):
            take_arrived(payload, 1)


def test_no_byte_after_the_announced_length_is_read() -> None:
    source = ArrivedBody(DATA + b"GET / HTTP/1.1")
    assert read_all(Payload(source, {"content-length": str(len(DATA))})) == DATA
    assert source.read() == b"GET / HTTP/1.1"


def test_extra_digests() -> None:
    payload = Payload(ArrivedBody(DATA), {"x-amz-checksum-crc32": CRC32}, extra=["MD5"])
    read_all(payload)
    assert payload.digests == {"MD5": hashlib.md5(DATA).digest(), "CRC32": base64.b64decode(CRC32)}
    assert payload.algorithm is not None and payload.algorithm.name == "CRC32"


@pytest.mark.parametrize(("said", "code"), [
    ({"content-md5": "AAAA"}, "InvalidDigest"),
    ({"content-md5": "é"}, "InvalidDigest"),
    ({"x-amz-checksum-sha1": CRC32}, "InvalidRequest"),
    ({"content-length": "-1"}, "InvalidArgument"),
    ({"x-amz-content-sha256": "STREAMING"}, "InvalidArgument"),
    ({"x-amz-content-sha256": "STREAMING-AWS4-ECDSA-P256-SHA256-PAYLOAD"}, "NotImplemented"),
    ({"x-amz-content-sha256": SIGNED}, "AccessDenied"),
    ({"x-amz-sdk-checksum-algorithm": "CRC32"}, "InvalidRequest"),
    ({"x-amz-sdk-checksum-algorithm": "CRC7", "x-amz-checksum-crc32": CRC32}, "InvalidRequest"),
    ({"x-amz-checksum-algorithm": "CRC7"}, "InvalidRequest"),
    ({"x-amz-trailer": "x-amz-checksum-crc32"}, "InvalidRequest"),
    (headers(x_amz_trailer="x-amz-checksum-crc7"), "InvalidRequest"),
])
def test_invalid_headers(said: dict[str, str], code: str) -> None:
    with pytest.raises(S3Error) as caught:
        Payload(ArrivedBody(DATA), said)
    assert caught.value.code == code


# --- chunks --------------------------------------------------------------------------------------------------------

@given(st.binary(max_size=300), st.integers(1, 200), st.integers(1, 200), st.integers(1, 200), st.booleans())
def test_chunks_in_any_pieces(data: bytes, size: int, most: int, wanted: int, is_said: bool) -> None:
    said = headers(data)
    if not is_said:
        del said["x-amz-decoded-content-length"]
    crc32 = encode(zlib.crc32(data).to_bytes(4, "big"))
    body = chunked(data, size, f"x-amz-checksum-crc32:{crc32}\r\n\r\n")
    assert read_all(Payload(ShortReader(body, most), said), wanted) == data


def test_the_unsigned_trailer_of_minio_go() -> None:
    body = chunked(DATA, trailer=f"x-amz-checksum-crc32:{CRC32}\n\r\n\r\n")
    assert read_all(Payload(ArrivedBody(body), headers())) == DATA


def test_older_boto3_chunks_without_sha256_header() -> None:
    said = headers(content_encoding="gzip,aws-chunked")
    del said["x-amz-content-sha256"]
    assert read_all(Payload(ArrivedBody(chunked(DATA)), said)) == DATA
    assert stored_encoding(said) == "gzip"


@pytest.mark.parametrize(("body", "said", "code"), [
    (chunked(DATA)[:-20], headers(), "MalformedTrailerError"),
    (chunked(DATA)[:70], headers(), "IncompleteBody"),
    (chunked(DATA[:-1]), headers(), "IncompleteBody"),
    (chunked(DATA + b"x"), headers(), "IncompleteBody"),
    (chunked(DATA[:-1] + b"x"), headers(), "BadDigest"),
    (chunked(DATA, trailer="x-amz-checksum-crc32:x\r\n\r\n"), headers(), "InvalidRequest"),
    (chunked(DATA, trailer="\r\n"), headers(), "MalformedTrailerError"),
    (chunked(DATA), headers(x_amz_trailer="x-amz-checksum-sha1"), "MalformedTrailerError"),
    (chunked(DATA, trailer="x" * MAX_TRAILER_BYTES * 2), headers(), "MalformedTrailerError"),
    (DATA, headers(), "IncompleteBody"),
    (DATA * 1000, headers(), "IncompleteBody"),
    (b"3\r\nabcd\r\n", headers(), "InvalidRequest"),
    (b"-3\r\nabc\r\n", headers(), "InvalidRequest"),
    (chunked(DATA).replace(b"\r\n", b"\n", 1), headers(), "InvalidRequest"),
    (chunked(DATA).replace(b"\r\n0\r\n", b"\n0\r\n"), headers(), "InvalidRequest"),
    (chunked(DATA).replace(b"\r\n", b";chunk-signature=%s\r\n" % (b"0" * 64), 1), headers(), "InvalidRequest"),
    (chunked(DATA)[:-2], headers(), "MalformedTrailerError"),
    (chunked(DATA) + b"\r\n", headers(), "MalformedTrailerError"),
    (chunked(DATA, trailer=f"x-amz-checksum-crc32:AAAAAA==\r\nx-amz-checksum-crc32:{CRC32}\r\n\r\n"), headers(),
     "MalformedTrailerError"),
    (chunked(DATA), headers(x_amz_checksum_crc32="AAAAAA=="), "BadDigest"),
    (chunked(DATA), headers(x_amz_checksum_md5=md5(b"")), "BadDigest"),
])
def test_malformed_chunks(body: bytes, said: dict[str, str], code: str) -> None:
    assert error_code(body, said) == code


# --- signed chunks: the examples of Amazon's documentation ---------------------------------------------------------

CONTENT = b"a" * 66560


def signed_head(kind: str, seed: str, others: dict[str, str]) -> tuple[dict[str, str], SigningKey]:
    fields = {"host": "s3.amazonaws.com", "x-amz-date": "20130524T000000Z", "x-amz-storage-class": "REDUCED_REDUNDANCY",
            "x-amz-content-sha256": kind, "content-encoding": "aws-chunked", "x-amz-decoded-content-length": "66560",
            **others}
    fields["authorization"] = ("AWS4-HMAC-SHA256 Credential=AKIAIOSFODNN7EXAMPLE/20130524/us-east-1/s3/aws4_request,"
                             f"SignedHeaders={';'.join(sorted(fields))},Signature={seed}")
    claim = parse_signature("PUT", "/examplebucket/chunkObject.txt", "", fields, datetime(2013, 5, 24, tzinfo=UTC))
    assert claim is not None
    key = claim.check("wJalrXUtnFEMI/K7MDENG/bPxRfiCYEXAMPLEKEY")
    assert key is not None
    return fields, key


def signed_body(signatures: list[str], end: str) -> bytes:
    first, second, last = (f";chunk-signature={signature}\r\n".encode() for signature in signatures)
    return b"10000%s%s\r\n400%s%s\r\n0%s%s" % (first, CONTENT[:65536], second, CONTENT[65536:], last, end.encode())


PLAIN = [
    "ad80c730a21e5b8d04586a2213dd63b9a0e99e0e2307b0ade35a65485a288648",
    "0055627c9e194cb4542bae2aa5492e3c1575bbb81b612b7d234b86a503ef5497",
    "b6c6ea8a5354eaf15b3cb7646744f4275b71ea724fed81ceb9323e279d449df9",
]


@pytest.mark.trouble
def test_signed_chunks() -> None:
    said, key = signed_head(SIGNED, "4f232c4386841ef735655705268965c44a0e4690baa4adea153f7db9fa80a0a9",
                            {"content-length": "66824"})
    body = signed_body(PLAIN, "\r\n")
    assert len(body) == 66824
    assert read_all(Payload(ArrivedBody(body), said, key), 5000) == CONTENT
    assert read_all(Payload(ShortReader(body, 3), said, key), 5000) == CONTENT
    for old, new in ((b"aaa\r\n", b"aab\r\n"), (b"0;chunk-signature=b6", b"0;chunk-signature=b7")):
        payload = Payload(ArrivedBody(body.replace(old, new)), said, key)
        with pytest.raises(S3Error, match="SignatureDoesNotMatch"):
            read_all(payload)
        with pytest.raises(S3Error):  # a retry fails too
            read_all(payload)
    assert error_code(body.replace(b";chunk-signature=" + PLAIN[1].encode(), b""), said, key) == "InvalidRequest"


@pytest.mark.trouble
@pytest.mark.parametrize("end", [
    "x-amz-checksum-crc32c:sOO8/Q==\r\nx-amz-trailer-signature:{}\r\n\r\n",
    "x-amz-checksum-crc32c:sOO8/Q==\n\r\nx-amz-trailer-signature:{}\r\n\r\n",  # minio-go
])
def test_signed_chunks_with_a_signed_trailer(end: str) -> None:
    said, key = signed_head(f"{SIGNED}-TRAILER", "106e2a8a18243abcf37539882f36619c00e2dfc72633413f02d3b74544bfeb8e",
                            {"x-amz-trailer": "x-amz-checksum-crc32c"})
    body = signed_body([
        "b474d8862b1487a5145d686f57f013e54db672cee1c953b3010fb58501ef5aa2",
        "1c1344b170168f8e65b41376b44b20fe354e373826ccbbe2c1d40a8cae51e5c7",
        "2ca2aba2005185cf7159c6277faf83795951dd77a3a99e6e65d5c9f85863f992",
    ], end.format("d81f82fc3505edab99d459891051a732e8730629a2e4a59689829ca17fe2e435"))
    assert read_all(Payload(ArrivedBody(body), said, key)) == CONTENT
    assert error_code(body.replace(b"signature:d8", b"signature:d9"), said, key) == "SignatureDoesNotMatch"
    assert error_code(body.replace(b"sOO8", b"sOO9"), said, key) == "SignatureDoesNotMatch"
    assert (
        error_code(body.replace(b"x-amz-trailer-signature", b"x-amz-trailer-sig"), said, key) == "SignatureDoesNotMatch"
    )
