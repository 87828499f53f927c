"""Every condition key and policy variable, for every kind of caller, as AWS's documentation defines it.

Sources: "Principal key values" and "AWS global condition context keys" in the IAM User Guide, and "Actions, resources,
and condition keys for Amazon S3" in the Service Authorization Reference.
"""

import itertools
from collections.abc import Iterator
from typing import Any, NamedTuple
from urllib.parse import urlencode

import pytest

from devtools.harness.cluster import Cluster, free_port
from devtools.harness.s3 import SECRET, S3Response, make_key, send
from devtools.harness.sessions import Caller, policy, statement
from tests.cluster.access.login_requests import BROWSER, FORM, jar
from tests.cluster.access.user_ids import user_id
from tests.identity_provider import CLIENT, MockProvider, providing

IAM = "arn:aws:iam::p2pfs:"
CONFIG = """
[oidc]
providers = corp issuer={idp} client_id={client}
s3_rules = corp audience=s3 subject=* key=KEY
console_rules = corp subject=* key=KEY
"""
USERS, ROLES = {"key", "key login"}, {"assumed", "web", "single sign-on"}
EVERYONE = USERS | ROLES | {"anonymous"}
SENT = {"referer": "https://a.test/", "user-agent": "agent"}
UNTIL = "2099-01-01T00:00:00Z"
LOCK = {"x-amz-object-lock-mode": "GOVERNANCE", "x-amz-object-lock-retain-until-date": UNTIL}
_numbers = itertools.count()


class Site(NamedTuple):
    idp: MockProvider
    admin: Caller
    http: int
    signers: dict[str, Caller]
    logins: dict[str, dict[str, str]]

    def web_identity(self, policy: str = "", **claims: Any) -> Caller:
        form = {"Action": "AssumeRoleWithWebIdentity", "WebIdentityToken": self.idp.token(**claims)}
        response = send(self.admin.port, "POST", "/", urlencode(form | ({"Policy": policy} if policy else {})).encode(),
                        FORM)
        texts = (response.texts(it)[0] for it in ("AccessKeyId", "SecretAccessKey", "SessionToken"))
        caller = Caller(self.admin.port, *texts)
        assert response.texts("AssumedRoleId") == [user_id(caller)]
        return caller

    def bucket(self, *keys: str) -> str:
        name = f"bucket-{next(_numbers)}"
        assert self.admin("PUT", f"/{name}", headers={"x-amz-bucket-object-lock-enabled": "true"}).status == 200
        for key in keys:
            assert self.admin("PUT", f"/{name}/{key}", headers={"x-amz-tagging": "Kind=old"}).status == 200
        return name

    def set_policy(self, bucket: str, *statements: dict[str, Any]) -> S3Response:
        text = policy(*({"Principal": "*"} | it for it in statements))
        return self.admin("PUT", f"/{bucket}", text.encode(), {"policy": ""})

    def deny(self, bucket: str, actions: str, condition: dict[str, Any], key: str = "*") -> None:
        denial = statement("Deny", actions, bucket, f"{bucket}/{key}", Condition=condition)
        assert self.set_policy(bucket, statement("Allow", "GetObject", f"{bucket}/*"), denial).status == 204

    def denied(self, bucket: str, key: str) -> set[str]:
        """Return who may not read an object."""
        responses = {name: it("GET", f"/{bucket}/{key}", headers=SENT) for name, it in self.signers.items()}
        responses["anonymous"] = send(self.admin.port, "GET", f"/{bucket}/{key}", headers=SENT)
        for name, cookie in self.logins.items():
            responses[name] = send(self.http, "GET", f"/api/v1/content?path=s3://{bucket}/{key}", b"", cookie | SENT)
        assert {it.status for it in responses.values()} <= {200, 403}
        return {name for name, it in responses.items() if it.status == 403}


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    folder, s3, http = tmp_path_factory.mktemp("conditions"), free_port(), free_port()
    with providing() as idp:
        cluster = Cluster(folder, 1, s3__listen=f"127.0.0.1:{s3}", gateway__listen=f"127.0.0.1:{http}")
        cluster[0].config = folder / "node.ini"
        cluster[0].config.write_text(CONFIG.format(idp=idp.url, client=CLIENT))
        idp.client_secret = ""
        idp.documents["/.well-known/openid-configuration"]["token_endpoint_auth_methods_supported"] = ["none"]
        with cluster:
            make_key(cluster[0].control)
            make_key(cluster[0].control, "KEY", "store")
            make_key(cluster[0].control, "reader", "read")
            site, key = Site(idp, Caller(s3), http, {}, {}), Caller(s3, "KEY")
            site.signers.update(key=key, assumed=key.assume(RoleSessionName="job"), web=site.web_identity())
            form = urlencode({"access_key": "KEY", "secret_key": SECRET}).encode()
            origin = {"Origin": f"http://{BROWSER['Host']}"}
            site.logins["key login"] = jar(send(http, "POST", "/login", form, BROWSER | FORM | origin))
            begun = send(http, "GET", "/login/oidc/corp", headers=BROWSER)
            query = urlencode(idp.authorize(begun.headers["Location"], preferred_username="Ann"))
            finished = send(http, "GET", f"/login/oidc/corp/callback?{query}", b"", jar(begun))
            site.logins["single sign-on"] = jar(finished)
            yield site


@pytest.mark.parametrize(("operator", "key", "value", "denied"), [
    ("ArnEquals", "aws:PrincipalArn", f"{IAM}role/KEY", ROLES),
    ("ArnLike", "aws:PrincipalArn", "arn:*:iam::123456789012:role/K*", ROLES),
    ("ArnNotEquals", "aws:PrincipalArn", f"{IAM}role/KEY", EVERYONE - ROLES),
    ("ArnNotEquals", "aws:PrincipalArn", f"{IAM}user/KEY", EVERYONE - USERS),
    ("ArnLike", "aws:PrincipalArn", f"{IAM}user/*", USERS),
    ("ArnLike", "aws:PrincipalArn", "arn:aws:sts::p2pfs:assumed-role/*", set()),
    ("Null", "aws:PrincipalArn", "true", {"anonymous"}),
    ("StringEquals", "aws:PrincipalType", "AssumedRole", ROLES),
    ("StringEquals", "aws:PrincipalType", "User", USERS),
    ("StringEquals", "aws:PrincipalType", "Anonymous", {"anonymous"}),
    ("StringLike", "aws:userid", "KEY:*", ROLES),
    ("StringNotLike", "aws:userid", "KEY:*", EVERYONE - ROLES),
    ("StringNotEquals", "aws:userid", "KEY", EVERYONE - USERS),
    ("StringEquals", "aws:userid", "KEY:job", {"assumed"}),
    ("StringEquals", "aws:userid", "KEY:corp/ann", {"web", "single sign-on"}),
    ("StringEquals", "aws:userid", "anonymous", {"anonymous"}),
    ("Null", "aws:username", "false", USERS),
    ("StringNotEquals", "aws:username", "KEY", EVERYONE - USERS),
    ("IpAddress", "aws:SourceIp", "127.0.0.0/8", EVERYONE),
    ("NotIpAddress", "aws:SourceIp", "127.0.0.0/8", set()),
    ("Bool", "aws:SecureTransport", "false", EVERYONE),
    ("StringEquals", "aws:Referer", "https://a.test/", EVERYONE),
    ("StringEquals", "aws:UserAgent", "agent", EVERYONE),
    ("DateGreaterThan", "aws:CurrentTime", "2020-01-01T00:00:00Z", EVERYONE),
    ("DateGreaterThan", "aws:EpochTime", UNTIL, set()),
    ("NumericGreaterThan", "aws:EpochTime", "1600000000", EVERYONE),
    ("StringEquals", "s3:ExistingObjectTag/KIND", "old", EVERYONE),
    ("StringEquals", "s3:ExistingObjectTag/Kind", "OLD", set()),
    # Any key may make a session, so that must not lift a Deny that names it.
    ("StringEquals", "aws:username", "KEY", USERS | ROLES),
    ("StringEquals", "aws:userid", "KEY", USERS | ROLES),
    ("ArnEquals", "aws:PrincipalArn", f"{IAM}user/KEY", USERS | ROLES),
], ids=lambda it: it if isinstance(it, str) else "")
def test_whom_a_condition_denies(site: Site, operator: str, key: str, value: str, denied: set[str]) -> None:
    site.deny(bucket := site.bucket("k"), "GetObject", {operator: {key: value}})
    assert site.denied(bucket, "k") == denied


@pytest.mark.parametrize(("name", "status"), [("reader", 403), ("KEY", 200)])
def test_a_session_gets_no_allow_that_excepts_its_key(site: Site, name: str, status: int) -> None:
    bucket = site.bucket()
    condition = {"StringNotEquals": {"aws:username": name, "aws:PrincipalType": "Anonymous"}}
    assert site.set_policy(bucket, statement("Allow", "PutObject", f"{bucket}/*", Condition=condition)).status == 204
    reader = Caller(site.admin.port, "reader")
    assert [it("PUT", f"/{bucket}/k").status for it in (reader, reader.assume())] == [status] * 2


def test_a_deny_can_name_a_key_without_its_sessions(site: Site) -> None:
    site.deny(bucket := site.bucket("k"), "GetObject",
              {"StringEquals": {"aws:username": "KEY", "aws:PrincipalType": "User"}})
    assert site.denied(bucket, "k") == USERS


@pytest.mark.parametrize(("variable", "value", "allowed"), [
    ("aws:userid", "KEY", USERS), ("aws:userid", "KEY:job", {"assumed"}), ("aws:userid", "anonymous", {"anonymous"}),
    ("aws:userid", "KEY:corp/ann", {"web", "single sign-on"}), ("aws:username", "KEY", USERS),
    ("aws:username, 'none'", "none", EVERYONE - USERS), ("aws:PrincipalType", "AssumedRole", ROLES),
    ("aws:PrincipalArn", f"{IAM}role/KEY", ROLES), ("aws:SourceIp", "127.0.0.1", EVERYONE),
    ("aws:SecureTransport", "false", EVERYONE), ("aws:UserAgent", "agent", EVERYONE),
    ("s3:ExistingObjectTag/kind", "old", EVERYONE),
], ids=lambda it: it if isinstance(it, str) else "")
def test_whom_a_variable_admits(site: Site, variable: str, value: str, allowed: set[str]) -> None:
    bucket = site.bucket(f"{value}/k")
    own = f"arn:aws:s3:::{bucket}/${{{variable}}}/*"
    others = {"Effect": "Deny", "Action": "s3:GetObject", "NotResource": own}
    assert site.set_policy(bucket, statement("Allow", "GetObject", f"{bucket}/*"), others).status == 204
    assert site.denied(bucket, f"{value}/k") == EVERYONE - allowed


def test_each_identity_has_its_own_home(site: Site) -> None:
    bucket = site.bucket()
    home = policy(statement("Allow", "GetObject PutObject", f"{bucket}/home/${{aws:userid}}/*"))
    callers = [site.web_identity(home, sub=subject, preferred_username="alice") for subject in (
        "alice", "bob", "alice/x", "alice%2Fx", "ü" * 255, "ü" * 254 + "u",
    )] + [site.signers["key"].assume(Policy=home, **it) for it in ({}, {}, {"RoleSessionName": "alice"})]
    paths = [f"/{bucket}/home/{user_id(it)}/file" for it in callers]
    assert [caller("PUT", path).status for caller, path in zip(callers, paths, strict=True)] == [200] * len(paths)
    for number, caller in enumerate(callers):
        assert [at for at, path in enumerate(paths) if caller("GET", path).status != 403] == [number]
    assert site.web_identity(home, sub="alice", preferred_username="renamed")("GET", paths[0]).status == 200
    assert site.signers["key"].sts(RoleSessionName="corp").status == 400, "its home would contain the provider's"


def test_a_session_policy_that_denies_the_key_by_name(site: Site) -> None:
    bucket = site.bucket("KEY/k", "k")
    text = policy(statement("Allow", "*"), statement("Deny", "GetObject", f"{bucket}/${{aws:username}}/*"))
    session = site.signers["key"].assume(Policy=text)
    assert [session("GET", f"/{bucket}/{it}").status for it in ("KEY/k", "k")] == [403, 200]


def upload(name: str, value: str, **more: str) -> tuple[Any, ...]:
    return "PutObject", "StringEquals", f"s3:{name}", value, "PUT", "/new", {}, {name: value, **more}


@pytest.mark.parametrize(("action", "operator", "key", "value", "method", "path", "query", "headers"), [
    ("ListBucket", "StringEquals", "s3:prefix", "a/", "GET", "", {"prefix": "a/"}, {}),
    ("ListBucketVersions", "StringEquals", "s3:delimiter", "/", "GET", "", {"versions": "", "delimiter": "/"}, {}),
    ("ListBucket", "NumericGreaterThan", "s3:max-keys", "10", "GET", "", {"max-keys": "11"}, {}),
    ("ListBucket", "NumericGreaterThan", "s3:max-keys", "10", "GET", "", {}, {}),
    ("GetObjectVersion", "StringEquals", "s3:versionid", "null", "GET", "/k", {"versionId": "null"}, {}),
    ("GetObjectTagging", "StringEquals", "s3:ExistingObjectTag/kind", "old", "GET", "/k", {"tagging": ""}, {}),
    *(("PutObject", "StringEquals", "s3:RequestObjectTag/a", "b", "PUT", "/new", {}, {"x-amz-tagging": it})
      for it in ("a=b", "A=b", "a=c&A=b")),
    ("PutObject", "StringNotEquals", "s3:RequestObjectTag/a", "b", "PUT", "/new", {}, {"x-amz-tagging": "a=b&A=c"}),
    ("PutObject", "ForAnyValue:StringEquals", "s3:RequestObjectTagKeys", "a", "PUT", "/new", {},
     {"x-amz-tagging": "b=c&a=b"}),
    ("PutObject", "StringEquals", "s3:object-lock-mode", "GOVERNANCE", "PUT", "/new", {}, LOCK),
    ("PutObject", "DateEquals", "s3:object-lock-retain-until-date", UNTIL, "PUT", "/new", {}, LOCK),
    ("PutObject", "NumericGreaterThan", "s3:object-lock-remaining-retention-days", "9", "PUT", "/new", {}, LOCK),
    ("PutObject", "StringEquals", "s3:object-lock-legal-hold", "ON", "PUT", "/new", {},
     {"x-amz-object-lock-legal-hold": "ON"}),
    upload("x-amz-acl", "private"), upload("x-amz-storage-class", "STANDARD"), upload("x-amz-copy-source", "b/k"),
    upload("x-amz-content-sha256", "UNSIGNED-PAYLOAD"), upload("x-amz-website-redirect-location", "/a"),
    upload("x-amz-metadata-directive", "COPY", **{"x-amz-copy-source": "b/k"}),
    *(upload(f"x-amz-grant-{it}", "id=p2pfs") for it in ("full-control", "read", "read-acp", "write", "write-acp")),
    upload("x-amz-server-side-encryption", "AES256"), upload("x-amz-server-side-encryption-aws-kms-key-id", "a"),
    upload("x-amz-server-side-encryption-customer-algorithm", "AES256"),
    upload("x-amz-meta-a", "b"), upload("x-amz-tagging", "a=b"), upload("x-amz-object-lock-legal-hold", "ON"),
    ("CreateBucket", "StringEquals", "s3:x-amz-object-ownership", "ObjectWriter", "PUT", "", {},
     {"x-amz-object-ownership": "ObjectWriter"}),
    # IAM gives these keys no value for these actions.
    ("*", "Null", "s3:ExistingObjectTag/Kind", "true", "DELETE", "/k", {}, {}),
    ("*", "Null", "s3:ExistingObjectTag/Kind", "true", "PUT", "/k", {}, {}),
    ("*", "Null", "s3:prefix", "true", "GET", "", {"uploads": "", "prefix": "a"}, {}),
    ("*", "Null", "s3:prefix", "true", "GET", "/k", {"prefix": "a"}, {}),
    ("*", "Null", "s3:versionid", "true", "GET", "/k", {"retention": "", "versionId": "null"}, {}),
    # A Deny holds all the same if the request has the value.
    ("*", "StringEquals", "s3:ExistingObjectTag/Kind", "old", "DELETE", "/k", {}, {}),
], ids=lambda it: it if isinstance(it, str) else "")
def test_the_keys_of_s3(
    site: Site, action: str, operator: str, key: str, value: str, method: str, path: str, query: Any, headers: Any
) -> None:
    site.deny(bucket := site.bucket("k"), action, {operator: {key: value}})
    for caller in site.signers.values():
        assert b"policy denies" in caller(method, f"/{bucket}{path}", b"", query, headers).body
    assert site.signers["key"]("GET", f"/{bucket}", query={"max-keys": "1"}).status == 200 or action == "*"
    assert site.signers["key"]("PUT", f"/{bucket}/plain").status == 200 or action == "*" or "Not" in operator


@pytest.mark.parametrize(("operator", "value", "others"), [
    ("StringEquals", "UNSIGNED-PAYLOAD", set()), ("Null", "true", {"anonymous", "key login", "single sign-on"}),
])
def test_a_deny_of_presigned_urls(site: Site, operator: str, value: str, others: set[str]) -> None:
    bucket = site.bucket("k")
    site.deny(bucket, "GetObject", {operator: {"s3:x-amz-content-sha256": value}})
    port, target = site.signers["key"].signed_url("GET", f"/{bucket}/k")
    assert (send(port, "GET", target).status, site.denied(bucket, "k")) == (403, others)


@pytest.mark.parametrize(("effect", "action", "operator", "key"), [
    ("Deny", "PutObject", "StringEquals", "s3:x-amz-misspelled"),
    ("Deny", "GetObject DeleteObject", "StringEquals", "s3:ExistingObjectTag/a"),
    ("Allow", "PutObject", "StringNotEquals", "s3:ExistingObjectTag/a"),
    ("Deny", "ListBucketMultipartUploads", "StringEquals", "s3:prefix"),
    ("Deny", "PutObjectRetention", "StringEquals", "s3:versionid"),
    ("Deny", "GetObject", "StringEquals", "s3:x-amz-server-side-encryption-customer-algorithm"),
    *(("Deny", "GetObject", "StringEquals", it) for it in (
        "aws:PrincipalAccount", "aws:PrincipalTag/a", "aws:TokenIssueTime", "aws:FederatedProvider", "s3:authType",
    )),
])
def test_what_would_differ_from_iam_is_refused(site: Site, effect: str, action: str, operator: str, key: str) -> None:
    bucket = site.bucket()
    refused = statement(effect, action, bucket, f"{bucket}/*", Condition={operator: {key: "a"}})
    assert site.set_policy(bucket, refused).outcome == (400, "MalformedPolicy")
    assert site.admin.sts(Policy=policy(refused)).outcome == (400, "MalformedPolicyDocument")


@pytest.mark.parametrize(("arn", "status"), [
    ("arn:aws:iam::123456789012:role/KEY", 403), ("arn:aws:iam::123456789012:role/path/KEY", 403),
    ("arn:minio:iam:us-east-1::role/KEY", 403), ("arn:aws:sts::1:assumed-role/KEY/name", 403), ("KEY", 403),
    ("arn:aws:iam::123456789012:role/tests", 200), ("arn:aws:iam::123456789012:role/KEY/any", 200),
    ("arn:xxx:xxx:xxx:xxxx", 200), ("any text ü/", 200),
])
def test_a_role_that_names_another_key_is_refused(site: Site, arn: str, status: int) -> None:
    assert site.admin.sts(RoleArn=arn).status == status
