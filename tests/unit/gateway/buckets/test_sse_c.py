"""Tests that SSE-C content is unreadable without its key, and that any range of it decrypts."""

import contextlib
import random
from collections.abc import Iterator
from typing import Any, cast

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from p2pfs import errors
from p2pfs.buckets.gateway_verbs import UploadRequest, Written
from p2pfs.buckets.rows import Object, ObjectContent
from p2pfs.formats.crypt.segments import ciphertext_size
from p2pfs.formats.ipld.cid import CID
from p2pfs.gateway.buckets import encrypted_content, sse_c
from p2pfs.gateway.buckets.object_upload import ObjectUpload
from p2pfs.gateway.common.node_client import NodeClient
from p2pfs.s3_formats.error_codes import S3Error
from tests.unit.gateway.buckets.sse_c_headers import FULL, MIB, headers

ANY = CID.parse("bafkqaaa")


def make_key(byte: bytes) -> sse_c.CustomerKey:
    key = sse_c.read_key(headers(byte * 32))
    assert key is not None
    return key


class FakeNode:
    """A fake node that appends everything it stores to one byte string."""

    def __init__(self) -> None:
        self.uploads = self
        self.content = b""

    def open_upload(self, request: UploadRequest) -> contextlib.nullcontext[FakeNode]:
        assert request.chunker == "fixed-1MiB", "a segment is a leaf"
        return contextlib.nullcontext(self)

    def write(self, source: Any) -> Written:
        new = b"".join(source(lambda: None))
        self.content += new
        return Written(ObjectContent(str(ANY), len(new), 1, 1), {})

    def read(self, cid: CID, offset: int, length: int) -> Iterator[bytes]:
        data = self.content[offset : offset + length]
        yield from (data[at : at + 300_000] for at in range(0, len(data), 300_000))


def stored(node: FakeNode, key: sse_c.CustomerKey, sizes: list[int]) -> tuple[Object, bytes]:
    """Store an object with parts of these sizes. Return it and its plaintext."""
    plain = [random.Random(size).randbytes(size) for size in sizes]
    parts = [
        ObjectUpload(cast(NodeClient, node), "b").write(
            lambda _, it=it: iter([it[:700_000], it[700_000:]]), Object("k", 0, 0, 0), key
        )  # type: ignore[misc,arg-type]
        for it in plain
    ]
    assert [part.length for part in parts] == sizes
    metadata = {**parts[0].encryption, "size": sum(sizes)}
    obj = Object("k", 0, 0, 0, cid=str(ANY), size=sum(part.size for part in parts), parts=sizes, encryption=metadata)
    return obj, b"".join(plain)


def read(node: FakeNode, obj: Object, key: sse_c.CustomerKey, start: int, length: int) -> Iterator[bytes]:
    content = encrypted_content.content_of(obj, key.key)
    return map(bytes, content.decrypt(lambda *span: node.read(ANY, *span), start, start + length))


@pytest.mark.trouble
@settings(max_examples=30)
@given(st.lists(st.sampled_from([1, 100, FULL - 1, FULL, FULL + 1, 2 * MIB]), min_size=1, max_size=3),
       st.floats(0, 1), st.floats(0, 1))
@example([FULL, 1], 0.0, 1.0)
@example([0], 0.0, 1.0)
def test_any_range_decrypts(sizes: list[int], begin: float, end: float) -> None:
    node, key = FakeNode(), make_key(b"a")
    obj, plain = stored(node, key, sizes)
    assert len(node.content) == sum(map(ciphertext_size, sizes))
    start, stop = sorted((int(begin * len(plain)), int(end * len(plain))))
    assert b"".join(read(node, obj, key, start, stop - start)) == plain[start:stop]


def test_missing_or_wrong_key() -> None:
    node, key = FakeNode(), make_key(b"a")
    obj, plain = stored(node, key, [100])
    assert plain not in node.content and key.key.hex() not in obj.value()
    sse_c.check_key(obj.encryption, key)
    sse_c.check_key({}, None)
    for verifier, other in ((obj.encryption, None), (obj.encryption, make_key(b"b")), ({}, key)):
        with pytest.raises(S3Error, match="InvalidRequest"):
            sse_c.check_key(verifier, other)
    with pytest.raises(errors.Corrupt):
        list(read(node, obj, make_key(b"b"), 0, 100))


@pytest.mark.parametrize("wrong", [
    {"algorithm": "AES128"}, {"key": "AAAA"}, {"key": "?"}, {"key_md5": "AAAAAAAAAAAAAAAAAAAAAA=="},
])
def test_malformed_key_headers(wrong: dict[str, str]) -> None:
    assert sse_c.read_key({}) is None
    with pytest.raises(S3Error, match="InvalidArgument"):
        sse_c.read_key(headers(b"k" * 32, **wrong))
    values = headers(b"k" * 32)
    del values[sse_c.HEADER_PREFIX + next(iter(wrong)).replace("_", "-")]
    with pytest.raises(S3Error, match="InvalidArgument"):
        sse_c.read_key(values)
