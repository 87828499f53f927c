"""Tests how another server's settings and listings are read."""

import json
import sys
from types import SimpleNamespace

import pytest

from p2pfs import errors
from p2pfs.mirror.omissions import OBJECT_GRANTS, Omissions
from p2pfs.mirror.s3.bucket_settings import Translator
from p2pfs.mirror.s3.http_client import Failed, Server
from p2pfs.mirror.s3.listing import list_keys
from p2pfs.s3_formats.access import policies

READ = {"Action": "s3:GetObject", "Resource": "arn:aws:s3:::docs/*"}
PUBLIC = {"Effect": "Allow", "Principal": "*", **READ}
UNKNOWN = {"Condition": {"StringEquals": {"ldap:user": "x"}}}


@pytest.mark.parametrize(("statements", "decision"), [
    ([PUBLIC], True),
    ([PUBLIC | UNKNOWN], None),
    ([PUBLIC | {"Principal": {"AWS": "arn:aws:iam::111122223333:user/bob"}}], None),
    ([PUBLIC, PUBLIC | UNKNOWN | {"Effect": "Deny"}], False),
    ([PUBLIC, PUBLIC | {"Effect": "Deny", "Action": ["s3:GetObject", "s3:Unheard"]}], False),
    ([PUBLIC, {"Effect": "Deny", "NotPrincipal": {"AWS": "alice"}, **READ}], False),
])
def test_a_policy_never_grants_more(statements, decision) -> None:
    translator = Translator("docs")
    policy = translator.policy(json.dumps({"Version": "2012-10-17", "Statement": statements}).encode())
    assert policies.decide(policy, "bob", "GetObject", "docs/a", lambda _: None) is decision
    assert len(translator.omitted) == (not decision)


def test_a_rule_loses_an_action_but_never_a_filter() -> None:
    rule = "<Rule><ID>{}</ID><Status>Enabled</Status><Expiration><Days>9</Days></Expiration>{}</Rule>".format
    rules = rule("tier", "<Transition><Days>1</Days></Transition>") + rule("odd", "<Filter><Suffix>x</Suffix></Filter>")
    translator = Translator("docs")
    kept = translator.lifecycle(f"<LifecycleConfiguration>{rules}</LifecycleConfiguration>".encode())
    assert [(it["id"], it["expire_days"]) for it in kept] == [("tier", 9)]
    assert [name.split()[0] for _, name in translator.omitted] == ["tier", "odd"]


def test_omissions_are_bounded_and_outlast_a_plain_round() -> None:
    omissions = Omissions()
    for kind in (OBJECT_GRANTS, *"abcdefghijklmnop"):
        for number in range(30):
            omissions.add(kind, f"{number}{'😀' * 500}")
    lines = omissions.lines()
    assert len(json.dumps(lines)) < 6144 and sum("(30)" in it for it in lines) == 17
    assert Omissions().lines(lines) == lines[:1]


def test_the_missing_extra_is_named(monkeypatch) -> None:
    monkeypatch.setitem(sys.modules, "botocore.auth", None)
    with pytest.raises(errors.Refused, match="pip install botocore"):
        Server("http://127.0.0.1:9000", {"access_key": "a", "secret_key": "b"}, print)


def listed(*pages: str) -> list[dict[str, str]]:
    bodies = (f"<ListVersionsResult>{it}</ListVersionsResult>".encode() for it in pages)
    server = SimpleNamespace(get=lambda *_: next(bodies), run=lambda fn, *args: fn(*args))
    return [
        {key: "".join(it.version_id for it in versions) for key, versions in page.items()}
        for page in list_keys(server, "docs", "", True)
    ]


def test_versions_are_joined_across_pages_and_kinds() -> None:
    entry = "<{0}><Key>{1}</Key><VersionId>{2}</VersionId><Size>0</Size><LastModified>202{2}-01-01</LastModified></{0}>"
    first = "".join(entry.format(*it) for it in (
        ("Version", "a", 3), ("Version", "a", 1), ("Version", "b", 2), ("DeleteMarker", "a", 2)
    )) + "<IsTruncated>true</IsTruncated><NextKeyMarker>b</NextKeyMarker>"
    assert listed(first, entry.format("Version", "b", 1)) == [{"a": "321"}, {"b": "21"}]
    with pytest.raises(Failed, match="does not advance"):
        listed(first, first)
