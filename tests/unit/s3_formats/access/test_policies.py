"""Tests validation and evaluation of bucket policies."""

import json
import time
from typing import Any

import pytest

from p2pfs.s3_formats.access.policies import decide, is_public, is_public_object, validate
from p2pfs.s3_formats.error_codes import S3Error


def policy(**other: Any) -> str:
    """Return a public-read policy with the given elements overridden. None removes an element."""
    statement = {"Effect": "Allow", "Principal": "*", "Action": "s3:GetObject", "Resource": "arn:aws:s3:::b/*", **other}
    return json.dumps({"Version": "2012-10-17", "Statement": [{k: v for k, v in statement.items() if v is not None}]})


def evaluate(
    text: str, caller: str = "", action: str = "GetObject", resource: str = "b/k", **facts: Any
) -> bool | None:
    context = {name.replace("_", ":"): value for name, value in facts.items()}
    return decide(text, caller, action, resource, context.get)


def put(text: str) -> None:
    validate(text, "b", {"KEY": "store", "ADMIN": "admin"}.get)


def test_principals() -> None:
    for one in ("KEY", "arn:aws:iam::1:user/KEY", ["other", "KEY"]):
        text = policy(Principal={"AWS": one})
        assert (evaluate(text, "KEY"), evaluate(text, "EY"), evaluate(text)) == (True, None, None)
        assert not is_public(text)
    assert evaluate(policy(Principal={"AWS": "*"})) and is_public(policy(Principal={"AWS": "*"}))


def test_actions_and_resources() -> None:
    text = policy(Action=["s3:get*", "s3:ListBucket"], Resource=["arn:aws:s3:::b/a/*", "arn:aws:s3:::b"])
    assert evaluate(text, resource="b/a/k") and evaluate(text, action="ListBucket", resource="b")
    assert evaluate(text, resource="b/k") is evaluate(text, action="PutObject", resource="b/a/k") is None
    others = policy(Effect="Deny", Action=None, NotAction="s3:Get*", Resource=None, NotResource="arn:aws:s3:::b/free/?")
    assert evaluate(others, action="PutObject") is False
    assert evaluate(others) is evaluate(others, action="PutObject", resource="b/free/1") is None


def test_deny_overrides_allow() -> None:
    allow, deny = (json.loads(policy(Effect=effect))["Statement"][0] for effect in ("Allow", "Deny"))
    assert evaluate(json.dumps({"Statement": [allow, deny]})) is False
    assert evaluate("") is None


@pytest.mark.parametrize(("condition", "facts", "holds"), [
    ({"IpAddress": {"aws:SourceIp": ["10.0.0.0/8", "::1"]}}, {"aws_sourceip": "10.1.2.3"}, True),
    ({"IpAddress": {"aws:SourceIp": "10.0.0.0/8"}}, {"aws_sourceip": "11.1.2.3"}, False),
    ({"NotIpAddress": {"aws:SourceIp": "10.0.0.0/8"}}, {"aws_sourceip": "11.1.2.3"}, True),
    ({"Bool": {"aws:SecureTransport": "false"}}, {"aws_securetransport": "false"}, True),
    ({"Bool": {"aws:SecureTransport": False}}, {"aws_securetransport": "true"}, False),
    ({"StringLike": {"s3:prefix": "a/*"}}, {"s3_prefix": "a/b"}, True),
    ({"StringLike": {"s3:prefix": "a/*"}}, {}, False),
    ({"StringLikeIfExists": {"aws:Referer": "https://a/*"}}, {}, True),
    ({"StringNotEquals": {"s3:x-amz-acl": "private"}}, {}, True),
    ({"StringNotEquals": {"s3:x-amz-acl": ["private", "x"]}}, {"s3_x-amz-acl": "x"}, False),
    ({"StringEquals": {"s3:ExistingObjectTag/Kind": "a"}}, {"s3_existingobjecttag/kind": "a"}, True),
    ({"Null": {"s3:x-amz-acl": "true"}}, {}, True),
    ({"Null": {"s3:x-amz-acl": "true"}}, {"s3_x-amz-acl": "private"}, False),
    ({"StringLike": {"s3:prefix": "a*"}, "Null": {"s3:delimiter": "false"}}, {"s3_prefix": "ab"}, False),
    ({"Null": {"s3:x-amz-acl": "True"}}, {}, True),
    ({"NumericLessThanEquals": {"s3:max-keys": 10}}, {"s3_max-keys": "9"}, True),
    ({"NumericLessThanEquals": {"s3:max-keys": 10}}, {"s3_max-keys": "100"}, False),
    ({"NumericNotEquals": {"s3:max-keys": "10"}}, {"s3_max-keys": "ten"}, False),
    ({"DateLessThan": {"aws:CurrentTime": "2030-01-01"}}, {"aws_currenttime": "2029-12-31T23:59:59Z"}, True),
    ({"DateLessThan": {"aws:CurrentTime": "2030-01-01T01:00:00+01:00"}}, {"aws_currenttime": "1893456000"}, False),
    ({"ArnLike": {"aws:PrincipalArn": "arn:aws:iam::1:user/K*"}}, {"aws_principalarn": "arn:aws:iam::p2pfs:user/KEY"},
     True),
    ({"ArnNotEquals": {"aws:PrincipalArn": "arn:aws:iam::1:user/KEY"}}, {}, True),
    ({"ForAllValues:StringEquals": {"s3:RequestObjectTagKeys": ["a", "b"]}}, {"s3_requestobjecttagkeys": ["a"]}, True),
    ({"ForAllValues:StringEquals": {"s3:RequestObjectTagKeys": "a"}}, {"s3_requestobjecttagkeys": ["a", "c"]}, False),
    ({"ForAllValues:StringEquals": {"s3:RequestObjectTagKeys": "a"}}, {"s3_requestobjecttagkeys": []}, True),
    ({"ForAnyValue:StringEquals": {"s3:RequestObjectTagKeys": "a"}}, {"s3_requestobjecttagkeys": ["c", "a"]}, True),
    ({"ForAnyValue:StringNotEquals": {"s3:RequestObjectTagKeys": "a"}}, {"s3_requestobjecttagkeys": ["c", "a"]}, True),
    ({"ForAnyValue:StringNotEquals": {"s3:RequestObjectTagKeys": "a"}}, {}, False),
    ({"StringLike": {"s3:prefix": "${aws:username}/*"}}, {"s3_prefix": "KEY/a", "aws_username": "KEY"}, True),
    ({"StringEquals": {"s3:prefix": "${aws:username}"}}, {"s3_prefix": ""}, False),
    ({"StringEquals": {"s3:prefix": "${aws:username, 'guest'}"}}, {"s3_prefix": "guest"}, True),
    ({"StringLike": {"s3:prefix": "${aws:Referer}"}}, {"s3_prefix": "a", "aws_referer": "*"}, False),
    ({"StringLike": {"s3:prefix": "a${*}"}}, {"s3_prefix": "ab"}, False),
    ({"StringLike": {"s3:prefix": "a${*}\\*"}}, {"s3_prefix": "a*\\b"}, True),
])
def test_conditions(condition: dict[str, Any], facts: dict[str, Any], holds: bool) -> None:
    put(policy(Condition=condition))
    assert evaluate(policy(Condition=condition), **facts) is (True if holds else None)


def test_restricted_policy_is_not_public() -> None:
    assert not is_public(policy(Condition={"IpAddress": {"aws:SourceIp": "10.0.0.0/8"}}))
    assert is_public(policy(Condition={"NotIpAddress": {"aws:SourceIp": "10.0.0.0/8"}}))
    assert is_public(policy(Condition={"StringLike": {"s3:prefix": "*"}}))
    assert not is_public(policy(Effect="Deny"))
    assert not is_public(policy(Condition={"StringEquals": {"aws:username": "KEY"}}))
    assert not is_public(policy(Principal={"AWS": "arn:aws:iam::s3tenant1:root"}))


@pytest.mark.parametrize("condition", [
    {"IpAddress": {"aws:SourceIp": ["10.0.0.0/8", "0.0.0.0/1"]}}, {"IpAddress": {"aws:SourceIp": "2000::/3"}},
    {"StringLike": {"aws:username": "*"}}, {"Null": {"aws:username": "true"}},
    {"ForAllValues:StringEquals": {"aws:username": "KEY"}}, {"StringEquals": {"aws:userid": "anonymous"}},
    {"StringEquals": {"aws:username": "${aws:username}"}},
])
def test_broad_condition_is_public(condition: dict[str, Any]) -> None:
    assert is_public(policy(Condition=condition))


def test_public_objects() -> None:
    assert is_public_object(policy(Resource="arn:aws:s3:::b/a/*"), "b/a/k")
    assert not is_public_object(policy(Resource="arn:aws:s3:::b/a/*"), "b/k")
    assert not is_public_object(policy(Action="s3:PutObject"), "b/k") and not is_public_object("", "b/k")


@pytest.mark.parametrize("account", ["arn:aws:iam::123456789012:root", "123456789012", "p2pfs"])
def test_an_account_is_every_access_key(account: str) -> None:
    deny = policy(Effect="Deny", Principal={"AWS": account})
    put(deny)
    assert (evaluate(deny, "KEY"), evaluate(deny)) == (False, None)
    assert evaluate(policy(Principal={"AWS": account}), "KEY") is None, "an Allow leaves it to the key's role"


def test_variables_depend_on_the_version() -> None:
    text = policy(Effect="Deny", Resource="arn:aws:s3:::b/${aws:username}/*")
    assert evaluate(text, "KEY", resource="b/KEY/k", aws_username="KEY") is False
    assert evaluate(text, "KEY", resource="b/other/k", aws_username="KEY") is None
    old = text.replace("2012", "2008")
    assert evaluate(old, "KEY", resource="b/KEY/k", aws_username="KEY") is None
    assert evaluate(old, "KEY", resource="b/${aws:username}/k") is False
    with pytest.raises(S3Error, match="Version"):
        put(old)


@pytest.mark.parametrize("other", [
    {"Resource": "arn:aws:s3:::b/${aws:PrincipalTag/team}"}, {"Principal": {"AWS": "arn:aws:iam::*:user/*"}},
    {"Principal": {"AWS": "arn:aws:iam::1:role/KEY"}}, {"Principal": {"AWS": "arn:aws:sts::1:assumed-role/KEY/a"}},
    {"NotAction": "s3:GetObject"}, {"Condition": {"Bool": {"aws:SecureTransport": "no"}}},
    {"Condition": {"BinaryEquals": {"aws:Referer": "YQ=="}}}, {"Condition": {"StringEquals": {"aws:SourceVpc": "x"}}},
])
def test_a_stored_statement_that_cannot_be_evaluated_fails_closed(other: dict[str, Any]) -> None:
    assert evaluate(policy(**other), "KEY", aws_securetransport="true") is None
    assert evaluate(policy(Effect="Deny", **other), "KEY", aws_securetransport="true") is False
    assert evaluate(policy(Effect="Deny", **other), "KEY", "PutObject", "b") is None or "Resource" in other


def test_a_stored_policy_that_would_be_refused_now_keeps_working() -> None:
    assert evaluate(policy(
        Principal={"AWS": ["GONE", "arn:aws:iam::1:role/x", "KEY"]}, Action=["s3:GetObjekt", "s3:GetObject"],
        Resource=["arn:aws:s3:::other/*", "arn:aws:s3:::b/${nonsense}", "arn:aws:s3:::b/*"],
        Condition={"StringEquals": {"s3:x-amz-anything": "a"}},
    ), "KEY", **{"s3_x-amz-anything": "a"})


def test_duplicate_keys() -> None:
    twice = policy().replace('"Effect"', '"Effect": "Deny", "Effect"')
    assert evaluate(twice) is False
    assert evaluate(policy().replace('"Action"', '"Action": "s3:PutObject", "Action"')) is None
    with pytest.raises(S3Error, match="twice"):
        put(twice)


@pytest.mark.parametrize("other", [
    {"Action": "*", "Resource": "*"}, {"Resource": ["arn:aws:s3:::*", "arn:aws:s3:::*/*", "arn:aws:s3:::*.jpg"]},
    {"Action": "s3:PutObject", "Resource": "arn:aws:s3:::b"}, {"Action": "s3:RestoreObject", "Sid": ""},
    {"Action": "s3:PutBucketCORS", "Principal": {"AWS": "ADMIN"}}, {"Principal": {"AWS": "arn:aws:iam:::user/a/KEY"}},
    {"Effect": "Deny", "Action": "s3:PutBucketPolicy", "Resource": "arn:aws:s3:::b"},
])
def test_accepted(other: dict[str, Any]) -> None:
    put(policy(**other))


@pytest.mark.parametrize("other", [
    {"Effect": "allow"}, {"Principal": None}, {"Principal": {"Service": "x"}}, {"Principal": "KEY"},
    {"NotPrincipal": {"AWS": "x"}}, {"Action": "ec2:Run"}, {"Action": []}, {"Resource": "b/*"}, {"Resource": None},
    {"Condition": {"DateLessThan": {"aws:CurrentTime": "tomorrow"}}}, {"Condition": {"StringLike": {"aws:x": "y"}}},
    {"Condition": {"IpAddress": {"aws:SourceIp": "ten"}}}, {"Condition": {"NotNull": {"s3:prefix": "true"}}},
    {"Action": "s3:" + 13_000 * "x"}, {"Action": "s3:GetObjekt"}, {"NotAction": "s3:PutObject"}, {"NotResource": "*"},
    {"Resource": "arn:aws:s3:::other/*"}, {"Resource": "arn:aws:s3:::b/${aws:x}"}, {"Resource": "arn:aws:s3:::b/${"},
    {"Principal": {"AWS": "NOBODY"}}, {"Principal": {"AWS": "arn:aws:iam::1:role/KEY"}}, {"Principal": {"AWS": "K*"}},
    {"Effect": "Deny", "Resource": "arn:aws:s3:::b"}, {"Action": "s3:PutBucketPolicy"}, {"Effect": []},
    {"Condition": {"Null": {"s3:x-amz-acll": "true"}}}, {"Condition": {"Null": {"s3:prefix": "yes"}}},
    {"Condition": {"StringEquals": {"s3:RequestObjectTagKeys": "a"}}}, {"Condition": {"StringEquals": "a"}},
    {"Condition": {"NumericEquals": {"s3:max-keys": "NaN"}}}, {"Condition": {"ArnLike": {"aws:PrincipalArn": "KEY"}}},
])
def test_unenforceable_policy_is_rejected(other: dict[str, Any]) -> None:
    with pytest.raises(S3Error, match="MalformedPolicy") as refused:
        put(policy(**other))
    assert "Error" not in refused.value.message


@pytest.mark.parametrize("text", ["{", "[]", "{}", "1", '{"Statement": 1}', "[" * 10_000], ids=range(6))
def test_malformed_policy(text: str) -> None:
    with pytest.raises(S3Error, match="MalformedPolicy"):
        put(text)
    assert evaluate(text, "KEY") is False, "stored, it denies everything"


def test_a_stored_policy_without_statements_says_nothing() -> None:
    with pytest.raises(S3Error, match="MalformedPolicy"):
        put('{"Statement": []}')
    assert evaluate('{"Statement": []}', "KEY") is None


def test_many_wildcards_match_quickly() -> None:
    begin = time.monotonic()
    assert evaluate(policy(Resource="arn:aws:s3:::b/" + "*a" * 30), resource="b/" + "a" * 1000 + "b") is None
    assert time.monotonic() - begin < 10  # backtracking would take years
