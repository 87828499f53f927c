"""Tests that every checksum of a source is verified, and that none is taken for what it is not."""

import pytest

from p2pfs.mirror.s3.content_check import ContentCheck
from p2pfs.mirror.s3.http_client import Failed
from p2pfs.mirror.s3.listing import Version
from p2pfs.s3_formats.checksums import ALGORITHMS, COMPOSITE, FULL_OBJECT, TYPE, PartDigest, combine, compute

PARTS = b"first part", b"end"
CONTENT = b"".join(PARTS)


def accepts(content: bytes, headers: dict[str, str], etag: str = "0" * 32 + "-2", has_sizes: bool = True) -> bool:
    headers = {"x-amz-server-side-encryption": "aws:kms", **headers}
    sizes = {2: list(map(len, PARTS))} if has_sizes else {}
    check = ContentCheck(Version("a", "null", 1, etag, len(content), False), headers, lambda it: sizes.get(it, []))
    for start in range(0, len(content), 4):
        check.update(memoryview(content)[start : start + 4])
    try:
        check.verify()
    except Failed:
        return False
    return True


def composite(name: str) -> str:
    hashes = [ALGORITHMS[name].new() for _ in PARTS]
    for it, part in zip(hashes, PARTS, strict=True):
        it.update(part)
    return combine(ALGORITHMS[name], COMPOSITE, [PartDigest(it.digest(), 0) for it in hashes])


@pytest.mark.parametrize("name", ALGORITHMS)
def test_each_algorithm_and_type(name: str) -> None:
    header, whole = ALGORITHMS[name].header, compute([name], [CONTENT])[name]
    for headers, etag in (
        ({header: whole}, "0" * 32), ({header: whole}, "0" * 32 + "-2"), ({header: composite(name)}, "opaque"),
        ({header: whole, TYPE: FULL_OBJECT}, "opaque"),
        ({header: composite(name)[:-2], TYPE: COMPOSITE}, "0" * 32 + "-2"),
    ):
        assert accepts(CONTENT, headers, etag) and not accepts(CONTENT[:-1] + b"?", headers, etag)


def test_a_checksum_of_unknown_type_or_parts_refuses_no_right_content() -> None:
    assert accepts(CONTENT, {"x-amz-checksum-sha1": composite("SHA1")[:-2]})
    for value in (composite("SHA1"), composite("SHA1")[:-2]):
        assert accepts(CONTENT, {"x-amz-checksum-sha1": value}, has_sizes=False)
    assert not accepts(CONTENT, {"x-amz-checksum-crc64nvme": "AAAAAAAAAAA="}, has_sizes=False)


def test_one_right_checksum_excuses_no_other() -> None:
    assert not accepts(CONTENT, {"x-amz-checksum-crc32": composite("CRC32"), "x-amz-checksum-sha1": "AAAA-2"})
