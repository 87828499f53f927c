"""Validation of a bucket's notification configuration."""

import pytest

from p2pfs.buckets.events.event_rules import Rule, as_written, decoded, spellings
from p2pfs.s3_formats.error_codes import S3Error
from p2pfs.s3_formats.notification_xml import read_rules


def rule(events: str = "ObjectCreated:*", *filters: str, target: str = "p2pfs:sqs::a", more: str = "") -> str:
    pairs = "".join(
        "<FilterRule><Name>{}</Name><Value>{}</Value></FilterRule>".format(*it.split("=")) for it in filters
    )
    types = "".join(f"<Event>s3:{it}</Event>" for it in events.split())
    return (
        f"<QueueConfiguration><Queue>arn:{target}:webhook</Queue>{types}<Filter><S3Key>{pairs}</S3Key></Filter>{more}"
        "</QueueConfiguration>"
    )


@pytest.mark.parametrize(("rules", "code"), [
    (rule("ObjectCreated:* ObjectRemoved:* ObjectAccessed:*"), ""),
    (rule("ObjectCreated:* ObjectAccessed:*"), "InvalidArgument"),
    (rule("ObjectRestore:*"), "InvalidArgument"),
    (rule("ObjectCreated:PutTagging"), "InvalidArgument"),
    (rule("ObjectCreated:PutTagging", target="minio:sqs:eu-1:_"), ""),
    (rule(""), "MalformedXML"),
    (rule(target="aws:sqs::a"), "InvalidArgument"),
    (rule("ObjectCreated:*", "Prefix=a", "Suffix=b"), ""),
    (rule("ObjectCreated:*", "prefix=a", "Prefix=b"), "InvalidArgument"),
    (rule("ObjectCreated:*", "regex=a"), "InvalidArgument"),
    (rule("ObjectCreated:*", "suffix=*.jpg"), "InvalidArgument"),
    (rule("ObjectCreated:*", "prefix=" + "ü" * 513), "InvalidArgument"),
    (rule("ObjectCreated:*", "prefix=a") + rule("ObjectCreated:Put", "prefix=ab"), "InvalidArgument"),
    (rule("ObjectCreated:*", "prefix=a") + rule("ObjectCreated:Put", "suffix=b"), "InvalidArgument"),
    (rule("ObjectCreated:*", "suffix=.a") + rule("ObjectCreated:*", "suffix=.b") + rule("ObjectRemoved:*"), ""),
    (rule("ObjectCreated:*", "prefix=a+") + rule("ObjectCreated:*", "prefix=a%20b"), "InvalidArgument"),
    (rule("ObjectCreated:*", "prefix=%FF"), ""),
    (rule("ObjectCreated:*", "prefix=%FF", target="minio:sqs::a"), ""),
    (rule() + rule(target="p2pfs:sqs::b"), ""),
    (rule(more="<Id>x</Id>") + rule("ObjectRemoved:*", more="<Id>x</Id>"), "InvalidArgument"),
    (rule(more=f"<Id>{'x' * 256}</Id>"), "InvalidArgument"),
    ("".join(rule(target=f"p2pfs:sqs::t{number}") for number in range(9)), "InvalidArgument"),
    ("".join(rule("ObjectCreated:*", f"prefix={number}/") for number in range(101)), "InvalidArgument"),
    ("<EventBridgeConfiguration/>", "NotImplemented"),
], ids=lambda it: it[-15:])
def test_validation(rules: str, code: str) -> None:
    body = f"<NotificationConfiguration>{rules}</NotificationConfiguration>".encode()
    if code:
        with pytest.raises(S3Error) as raised:
            read_rules(body)
        assert raised.value.code == code
    else:
        assert len(read_rules(body)) == rules.count("<Queue>")


@pytest.mark.parametrize(("partition", "written", "literal"), [
    ("p2pfs", "year%3D2026/my+docs%2B", "year=2026/my docs+"), ("p2pfs", "%c3%bc%2A%2541", "ü*%41"),
    ("p2pfs", "year=2026/ü 100%", "year=2026/ü 100%"), ("minio", "a+b%3D", "a+b%3D"),
])
def test_filters_are_stored_decoded_and_come_back_as_written(partition: str, written: str, literal: str) -> None:
    put = Rule("id", "Queue", f"arn:{partition}:sqs::a:webhook", [], written, written)
    stored = put._replace(prefix=literal, suffix=literal)
    assert decoded(put) == stored and as_written(stored, spellings([put])) == put
    for known in (None, {"prefix id": "outdated", "suffix id": 1}):  # an older version has stored the rule
        assert decoded(as_written(stored, known)) == stored
