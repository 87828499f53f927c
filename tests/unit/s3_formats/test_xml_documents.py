"""Tests serialization and parsing of S3's XML documents."""

import tracemalloc
from xml.etree import ElementTree

import pytest
from hypothesis import given
from hypothesis import strategies as st

from p2pfs.s3_formats import xml_documents
from p2pfs.s3_formats.error_codes import ERROR_CODES, S3Error
from p2pfs.s3_formats.xml_documents import (
    NAMESPACE,
    CompletedPart,
    DeleteRequest,
    ObjectIdentifier,
    document,
    error_document,
    key_encoder,
)

# --- serialization -------------------------------------------------------------------------------------------------


@given(st.text("a<&>\"]\0\t\n\r\x1f\x7f\x85\ud800\udfff\ufffe\uffff\U0001f600"))
def test_any_text_round_trips(text: str) -> None:
    found = ElementTree.fromstring(document("A", text)).text or ""
    assert len(found) == len(text)
    assert all(a == b or b == "\ufffd" for a, b in zip(text, found, strict=True))


def test_elements() -> None:
    written = document("List", [("Name", "a<&>"), ("Left", None), ("Item", [("Size", 0), ("Is", False)]), ("Item", [])])
    assert written.endswith(f'<List xmlns="{NAMESPACE}"><Name>a&lt;&amp;&gt;</Name><Item><Size>0</Size><Is>false</Is>'
                            "</Item><Item></Item></List>".encode())
    grantee = document("Grantee", [('Grantee xmlns:xsi="x" xsi:type="CanonicalUser"', [("ID", "me")])])
    assert ElementTree.fromstring(grantee)[0].attrib == {"{x}type": "CanonicalUser"}


def test_errors() -> None:
    error = S3Error("NoSuchKey", Key="a&b")
    assert error.status == 404
    root = ElementTree.fromstring(error_document(error, "/bucket/a&b", "17"))
    assert root.tag == "Error"
    assert {child.tag: child.text for child in root} == {
        "Code": "NoSuchKey", "Message": ERROR_CODES["NoSuchKey"].message, "Key": "a&b", "Resource": "/bucket/a&b",
        "RequestId": "17",
    }


def test_names_in_listings() -> None:
    assert key_encoder("url")("a b/ü\x01") == "a%20b/%C3%BC%01"
    assert key_encoder("")("a b") == "a b"
    with pytest.raises(S3Error, match="InvalidArgument"):
        key_encoder("base64")


# --- parsing -------------------------------------------------------------------------------------------------------

def test_delete() -> None:
    body = (f'<?xml version="1.0"?><Delete xmlns="{NAMESPACE}"><Object><Key> a&#10;&lt;</Key><VersionId>null'
            "</VersionId></Object><Object><Key>b</Key><ETag>&quot;e&quot;</ETag><Size>3</Size></Object><Quiet>true</Quiet></Delete>")
    expected = DeleteRequest([ObjectIdentifier(" a\n<", "null"), ObjectIdentifier("b", etag='"e"', size="3")], True)
    assert xml_documents.read_delete(body.encode()) == expected
    assert xml_documents.read_delete(body.replace(f' xmlns="{NAMESPACE}"', "").encode()) == expected


def test_prefixes_are_dropped() -> None:
    body = f'<s3:Delete xmlns:s3="{NAMESPACE}"><s3:Object><s3:Key>a</s3:Key></s3:Object></s3:Delete>'
    assert xml_documents.read_delete(body.encode()).objects == [ObjectIdentifier("a")]


@pytest.mark.parametrize(("template", "item"), [
    ('<Delete xmlns="{}">{}</Delete>', "<a{}/>"), ('<Delete xmlns:p="{}"{}/>', ' p:a{}=""'),
], ids=["elements", "attributes"])
def test_a_long_namespace_is_not_copied_for_each_name(template: str, item: str) -> None:
    body = template.format("n" * 50_000, "".join(map(item.format, range(500)))).encode()
    tracemalloc.start()
    try:
        xml_documents.read(body, "Delete")
        assert tracemalloc.get_traced_memory()[1] < 25 * len(body)
    finally:
        tracemalloc.stop()


@pytest.mark.parametrize("etag", ['"e-1"', "e-1", "&#34;e-1&#34;", "&quot;e-1&quot;"])
def test_complete(etag: str) -> None:
    part = f"<Part><ETag>{etag}</ETag><PartNumber>1</PartNumber><ChecksumCRC32>AAAAAA==</ChecksumCRC32></Part>"
    body = f"<CompleteMultipartUpload>{part}{part.replace('>1<', '>7<')}</CompleteMultipartUpload>"
    assert xml_documents.read_complete(body.encode()) == [
        CompletedPart(n, "e-1", {"CRC32": "AAAAAA=="}) for n in (1, 7)
    ]
    with pytest.raises(S3Error, match="InvalidPartOrder"):
        xml_documents.read_complete(body.replace(">7<", ">1<").encode())


def test_settings() -> None:
    assert xml_documents.read_bucket_configuration(
        b"<CreateBucketConfiguration><LocationConstraint>p2pfs</LocationConstraint>"
        b"<Tags><Tag><Key>a</Key><Value>b</Value></Tag></Tags></CreateBucketConfiguration>") == {"a": "b"}
    assert xml_documents.read_versioning(b"<VersioningConfiguration><Status>Enabled</Status></VersioningConfiguration>"
                                     ) == "Enabled"
    assert xml_documents.read_tagging(
        b"<Tagging><TagSet><Tag><Key>a</Key><Value> 1 </Value></Tag><Tag><Key>b</Key></Tag></TagSet></Tagging>"
    ) == {"a": " 1 ", "b": ""}


@pytest.mark.parametrize("tags", [
    [("a", "1"), ("a", "2")], [("", "1")], [("a" * 129, "1")], [("a", "1" * 257)], [(str(n), "") for n in range(11)],
])
def test_invalid_tags(tags: list[tuple[str, str]]) -> None:
    with pytest.raises(S3Error, match="InvalidTag"):
        xml_documents.read_tagging(document("Tagging", [
            ("TagSet", [("Tag", [("Key", key), ("Value", value)]) for key, value in tags]),
        ]))


@pytest.mark.parametrize("body", [
    b"", b"no XML", b"<Delete>", b"<Delete/>", b"<Other><Object><Key>a</Key></Object></Other>",
    b"<Delete><Object/></Delete>",
    b"<Delete>" + b"<Object><Key>a</Key></Object>" * 1001 + b"</Delete>",
    b"<Delete><Object><Key>a</Key></Object>" + b"<a>" * 20 + b"</a>" * 20 + b"</Delete>",
    b"<Delete><Object><Key>" + b"a" * xml_documents.MAX_BYTES + b"</Key></Object></Delete>",
    b'<!DOCTYPE Delete [<!ENTITY a "aa">]><Delete><Object><Key>&a;</Key></Object></Delete>',
    b'<!DOCTYPE Delete SYSTEM "file:///etc/passwd"><Delete><Object><Key>a</Key></Object></Delete>',
    b'<?xml version="1.0" encoding="utf-7"?><Delete><Object><Key>a\xff</Key></Object></Delete>',
])
def test_malformed_documents(body: bytes) -> None:
    with pytest.raises(S3Error, match="MalformedXML"):
        xml_documents.read_delete(body)
