"""Tests that lifecycle rules are either stored as written or rejected."""

import pytest

from p2pfs.buckets.lifecycle import pack, unpack
from p2pfs.s3_formats.error_codes import S3Error
from p2pfs.s3_formats.lifecycle_xml import read_rules, rule_elements
from p2pfs.s3_formats.xml_documents import document

DAYS = "<Expiration><Days>30</Days></Expiration>"
ON, TAG = "<Status>Enabled</Status>", "<Tag><Key>a</Key><Value>b</Value></Tag>"
ABOVE, BELOW = "<ObjectSizeGreaterThan>0</ObjectSizeGreaterThan>", "<ObjectSizeLessThan>9</ObjectSizeLessThan>"


def body(*rules: str) -> bytes:
    return f"<LifecycleConfiguration>{''.join(map('<Rule>{}</Rule>'.format, rules))}</LifecycleConfiguration>".encode()


def test_valid_rules() -> None:
    versions = ("<NoncurrentVersionExpiration><NoncurrentDays>7</NoncurrentDays><NewerNoncurrentVersions>2"
                "</NewerNoncurrentVersions></NoncurrentVersionExpiration>")
    uploads = ("<AbortIncompleteMultipartUpload><DaysAfterInitiation>7</DaysAfterInitiation>"
               "</AbortIncompleteMultipartUpload>")
    assert read_rules(body(
        f"<ID>old</ID><Filter><Prefix>logs/</Prefix></Filter><Status>Enabled</Status>{DAYS}",
        f"<Prefix></Prefix><Status>Disabled</Status>{uploads}{versions}",
        "<Filter/><Status>Enabled</Status><Expiration><Date>2030-01-01T00:00:00Z</Date></Expiration>",
        "<Filter/><Status>Enabled</Status><Expiration><ExpiredObjectDeleteMarker>true</ExpiredObjectDeleteMarker>"
        "</Expiration>",
    )) == [
        {"id": "old", "prefix": "logs/", "is_enabled": True, "expire_days": 30},
        {"id": "", "prefix": "", "is_enabled": False, "old_days": 7, "old_kept": 2, "abort_days": 7, "is_older": True},
        {"id": "", "prefix": "", "is_enabled": True, "expire_at": 1_893_456_000_000},
        {"id": "", "prefix": "", "is_enabled": True, "expire_marks": True},
    ]


@pytest.mark.parametrize(("rule", "code"), [
    (f"{ON}<Filter><Prefix>a</Prefix>{TAG}</Filter>", "MalformedXML"),
    (f"{ON}<Filter>{TAG}<And>{ABOVE}{BELOW}</And></Filter>", "MalformedXML"),
    (f"{ON}<Filter>{TAG}{TAG}</Filter>", "MalformedXML"),
    (f"{ON}<Filter>tmp/</Filter>", "MalformedXML"),
    (f"{ON}<Filter><And>{TAG}tmp/</And></Filter>", "MalformedXML"),
    (f"{ON}<Prefix>a</Prefix><Filter>{TAG}</Filter>", "MalformedXML"),
    (f"{ON}<Filter>{ABOVE.replace('0', '-1')}</Filter>", "MalformedXML"),
    (f"{ON}<Filter><And>{TAG}{TAG}</And></Filter>", "InvalidRequest"),
    (f"{ON}<Filter><And>{ABOVE.replace('0', '9')}{BELOW}</And></Filter>", "InvalidRequest"),
    (f"{ON}<Filter>{BELOW.replace('9', '0')}</Filter>", "InvalidRequest"),
    (f"{ON}<Filter><Tag/></Filter>", "InvalidTag"),
    (f"{ON}<Filter><And><And>{TAG}</And></And></Filter>", "NotImplemented"),
    (f"{ON}<Filter>{TAG}</Filter><Expiration><ExpiredObjectDeleteMarker>true</ExpiredObjectDeleteMarker></Expiration>",
     "InvalidRequest"),
    (f"{ON}<Filter>{BELOW}</Filter><AbortIncompleteMultipartUpload><DaysAfterInitiation>1</DaysAfterInitiation>"
     "</AbortIncompleteMultipartUpload>", "InvalidRequest"),
    (f"{ON}<Filter/>", "InvalidRequest"),
    (f"{ON}<Expiration/><NoncurrentVersionExpiration/><AbortIncompleteMultipartUpload/>", "InvalidRequest"),
    (f"{ON}{DAYS}</Rule><Rule><Status>Disabled</Status>", "InvalidRequest"),
    ("<Transition><Days>1</Days></Transition>", "NotImplemented"),
    ("<Status>enabled</Status>", "MalformedXML"),
    ("<Status>Enabled</Status><Expiration><Days>0</Days></Expiration>", "InvalidArgument"),
    ("<Status>Enabled</Status><Expiration><Date>20300101</Date></Expiration>", "InvalidArgument"),
    ("<Status>Enabled</Status><Expiration><Date>2030-13-01</Date></Expiration>", "InvalidArgument"),
    ("<Status>Enabled</Status><Expiration><Date>2030-01-01T01:00:00Z</Date></Expiration>", "InvalidArgument"),
    (f"<Status>Enabled</Status><ID>{'a' * 256}</ID>", "InvalidArgument"),
    ("<Status>Enabled</Status><ID>a</ID></Rule><Rule><Status>Enabled</Status><ID>a</ID>", "InvalidArgument"),
])
def test_invalid_or_unsupported_rules(rule: str, code: str) -> None:
    with pytest.raises(S3Error, match=code):
        read_rules(body(rule))


@pytest.mark.parametrize("conditions", [
    TAG, ABOVE, BELOW, f"<And>{ABOVE}{BELOW}</And>", f"<And><Prefix></Prefix>{TAG}</And>",
    f"<And><Prefix>p</Prefix>{TAG}{TAG.replace('>a<', '>c<')}{ABOVE}{BELOW}</And>",
])
def test_filters_come_back_as_written(conditions: str) -> None:
    (rule,) = read_rules(body(f"<Filter>{conditions}</Filter>{ON}{DAYS}"))
    text = document("Rule", rule_elements(unpack(pack(rule)))).decode()
    assert f"<Filter>{conditions}</Filter>{ON}{DAYS}" in text


@pytest.mark.parametrize("action", [
    "<Expiration><ExpiredObjectDeleteMarker>false</ExpiredObjectDeleteMarker></Expiration>",
    "<NoncurrentVersionExpiration><NewerNoncurrentVersions>2</NewerNoncurrentVersions></NoncurrentVersionExpiration>",
])
def test_actions_come_back_as_written(action: str) -> None:
    (rule,) = read_rules(body(f"<Filter>{TAG}</Filter>{ON}{action}"))
    assert f"{ON}{action}</Rule>" in document("Rule", rule_elements(unpack(pack(rule)))).decode()
