"""Tests on a real node that every effect of an S3 request needs its own permission."""

import io
import itertools
import json
import time
from collections.abc import Iterator
from typing import Any
from urllib.parse import urlencode

import pytest

from devtools.harness import s3
from devtools.harness.cluster import free_port
from devtools.harness.s3 import S3Client, S3Response
from p2pfs.client import Client
from p2pfs.ledger.rows import RowKey
from tests.cluster import buckets

DENIED = (403, "AccessDenied")
UNTIL = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(time.time() + 5 * 86400))
GOVERNANCE = {"x-amz-object-lock-mode": "GOVERNANCE", "x-amz-object-lock-retain-until-date": UNTIL}
PUBLIC = {"x-amz-acl": "public-read"}
INPUTS = {
    "PutObjectRetention": GOVERNANCE, "PutObjectLegalHold": {"x-amz-object-lock-legal-hold": "ON"},
    "PutObjectTagging": {"x-amz-tagging": "a=b"}, "PutObjectAcl": PUBLIC,
}
LOCKABLE = {"x-amz-bucket-object-lock-enabled": "true"}
BLOCK = "<PublicAccessBlockConfiguration>{}</PublicAccessBlockConfiguration>"
_numbers = itertools.count()


class Server:
    """One node with S3 and anonymous HTTP reads, and a caller of each kind."""

    def __init__(self, node: Any) -> None:
        self.node = node
        self.port, self.http_port = (int(node.options[f"{it}.listen"].split(":")[1]) for it in ("s3", "gateway"))
        self.admin, self.store, self.reader = S3Client([self.port]), self.key("store"), self.key("read")

    def key(self, role: str, bucket: str = "") -> S3Client:
        s3.make_key(self.node.control, role + bucket, role, bucket)
        return S3Client([self.port], access=role + bucket)

    def anonymous(self, method: str, path: str, body: bytes = b"", query: Any = (), headers: Any = ()) -> S3Response:
        return s3.send(self.port, method, f"{path}?{urlencode(query)}", body, dict(headers))

    def bucket(self, headers: Any = ()) -> str:
        path = f"/bucket-{next(_numbers)}"
        assert self.admin("PUT", path, headers=dict(headers)).status == 200
        return path

    def policy(self, path: str, *statements: dict[str, Any]) -> None:
        full = [{"Principal": "*", "Resource": f"arn:aws:s3:::{path[1:]}/*", **it} for it in statements]
        response = self.admin("PUT", path, json.dumps({"Version": "2012-10-17", "Statement": full}).encode(),
                            {"policy": ""})
        assert response.status == 204, response.body

    def http(self, target: str, headers: Any = ()) -> S3Response:
        return s3.send(self.http_port, "GET", target, headers=dict(headers))


def allow(*actions: str, **more: Any) -> dict[str, Any]:
    return {"Effect": "Allow", "Action": [f"s3:{it}" for it in actions], **more}


def deny(*actions: str, **more: Any) -> dict[str, Any]:
    return {**allow(*actions, **more), "Effect": "Deny"}


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Server]:
    options = {"gateway__listen": f"127.0.0.1:{free_port()}", "gateway__anonymous": "read"}
    with buckets.serving(tmp_path_factory.mktemp("authorization"), 1, True, **options) as cluster:
        yield Server(cluster[0])


@pytest.mark.parametrize("action", INPUTS)
def test_each_input_of_an_upload_needs_its_permission(server: Server, action: str) -> None:
    path, headers = server.bucket(LOCKABLE), INPUTS[action]
    assert server.store("PUT", f"{path}/source", b"x").status == 200

    def outcomes(caller: Any) -> set[tuple[int, str]]:
        return {
            caller("PUT", f"{path}/k", b"x", headers=headers).outcome,
            caller("POST", f"{path}/k", query={"uploads": ""}, headers=headers).outcome,
            caller("PUT", f"{path}/k", headers={
                **headers, "x-amz-copy-source": f"{path}/source", "x-amz-tagging-directive": "REPLACE"}).outcome,
        }

    server.policy(path, allow("PutObject", "GetObject"))
    assert server.anonymous("PUT", f"{path}/plain", b"x", headers={"x-amz-acl": "private"}).status == 200
    assert (outcomes(server.anonymous), outcomes(server.store)) == ({DENIED}, {(200, "")})
    server.policy(path, allow("PutObject", "GetObject", action))
    assert outcomes(server.anonymous) == {(200, "")}
    server.policy(path, allow("*"), deny(action))
    assert outcomes(server.anonymous) == outcomes(server.admin) == {DENIED}


@pytest.mark.parametrize("fields", [
    GOVERNANCE, {"acl": "public-read"},
    {"tagging": "<Tagging><TagSet><Tag><Key>a</Key><Value>b</Value></Tag></TagSet></Tagging>"},
])
def test_each_form_field_needs_its_permission(server: Server, fields: dict[str, str]) -> None:
    path = server.bucket(LOCKABLE)
    body = "".join(f'--x\r\nContent-Disposition: form-data; name="{name}"\r\n\r\n{value}\r\n'
                   for name, value in {"key": "k", **fields, "file": "content"}.items()) + "--x--\r\n"
    for actions, status in ((["PutObject"], 403), (["PutObject", *INPUTS], 204)):
        server.policy(path, allow(*actions))
        response = server.anonymous(
            "POST", path, body.encode(), (), {"content-type": "multipart/form-data; boundary=x"}
        )
        assert response.status == status


def test_tags_and_locks_are_read_only_with_permission(server: Server) -> None:
    path = server.bucket(LOCKABLE)
    inputs = {**GOVERNANCE, **INPUTS["PutObjectLegalHold"], "x-amz-tagging": "a=b"}
    assert server.store("PUT", f"{path}/k", b"x", headers=inputs).status == 200
    reported = ("x-amz-tagging-count", "x-amz-object-lock-mode", "x-amz-object-lock-legal-hold")
    copy = {"x-amz-copy-source": f"{path}/k"}
    server.policy(path, deny("GetObjectTagging", "GetObjectRetention", Principal={"AWS": "read"}),
                  allow("GetObject", "PutObject", "PutObjectTagging"))
    assert [it in server.store("GET", f"{path}/k").headers for it in reported] == [True, True, True]
    assert [it in server.reader("GET", f"{path}/k").headers for it in reported] == [False, False, True]
    assert server.anonymous("PUT", f"{path}/copy", headers=copy).outcome == DENIED
    server.policy(path, deny("PutObject", Condition={"StringEquals": {"s3:RequestObjectTag/a": "b"}}))
    assert server.store("PUT", f"{path}/copy", headers=copy).outcome == DENIED
    assert server.store("PUT", f"{path}/copy", headers={**copy, "x-amz-tagging-directive": "REPLACE"}).status == 200


def test_bypassing_governance(server: Server) -> None:
    path = server.bucket(LOCKABLE)
    version = {"versionId": server.store("PUT", f"{path}/k", b"x", headers=GOVERNANCE).headers["x-amz-version-id"]}
    bypass = {"x-amz-bypass-governance-retention": "true"}
    server.policy(path, deny("BypassGovernanceRetention"))
    assert server.admin("DELETE", f"{path}/k", b"", version, bypass).outcome == DENIED
    assert server.admin("PUT", f"{path}/k", b"<Retention/>", {"retention": ""}, bypass).outcome == DENIED
    server.policy(path, allow("*"))
    assert server.store("DELETE", f"{path}/k", b"", version, bypass).outcome == DENIED
    server.policy(path, allow("BypassGovernanceRetention", Principal={"AWS": "store"}))
    assert server.store("DELETE", f"{path}/k", b"", version, bypass).status == 204


def test_conditions_see_the_body_of_a_request(server: Server) -> None:
    path = server.bucket(LOCKABLE)
    server.store("PUT", f"{path}/k", b"x")
    server.policy(
        path, deny("PutObjectTagging", Condition={"ForAnyValue:StringNotEquals": {"s3:RequestObjectTagKeys": "good"}}),
        deny("PutObjectRetention", Condition={"NumericGreaterThan": {"s3:object-lock-remaining-retention-days": 5}}),
    )
    for tag, until, status in (("bad", "9999-01-01T00:00:00Z", 403), ("good", UNTIL, 200)):
        tags = f"<Tagging><TagSet><Tag><Key>{tag}</Key><Value/></Tag></TagSet></Tagging>"
        retention = f"<Retention><Mode>GOVERNANCE</Mode><RetainUntilDate>{until}</RetainUntilDate></Retention>"
        assert server.store("PUT", f"{path}/k", tags.encode(), {"tagging": ""}).status == status
        assert server.store("PUT", f"{path}/k", retention.encode(), {"retention": ""}).status == status
        lock = {**GOVERNANCE, "x-amz-object-lock-retain-until-date": until}
        assert server.store("PUT", f"{path}/new", b"x", headers=lock).status == status


def test_an_input_without_effect_satisfies_no_condition(server: Server) -> None:
    path = server.bucket()
    server.store("PUT", f"{path}/secret", b"x")
    condition = {"StringLike": {"s3:prefix": "pub/*"}}
    server.policy(path, allow("ListBucket", "GetObject", Resource="*", Condition=condition))
    assert server.anonymous("GET", path, query={"prefix": "pub/"}).status == 200
    assert server.anonymous("GET", f"{path}/secret", query={"prefix": "pub/"}).outcome == DENIED
    assert [server.anonymous("GET", f"{path}/{it}").status for it in ("pub/none", "none")] == [404, 403]


def test_a_deny_binds_keys_by_variable_and_by_account(server: Server) -> None:
    path = server.bucket()
    server.policy(path, deny("PutObject", Resource=f"arn:aws:s3:::{path[1:]}/${{aws:username}}/*"),
                  deny("GetBucketPolicy", Resource="*", Principal={"AWS": "arn:aws:iam::123456789012:root"}))
    assert [server.store("PUT", f"{path}/{it}/k", b"x").status for it in ("store", "other")] == [403, 200]
    assert [it("GET", path, query={"policy": ""}).status for it in (server.reader, server.admin)] == [403, 200]
    unknown = {"Statement": deny("*", Resource="*", Principal={"AWS": "no-such-key"})}
    assert server.admin("PUT", path, json.dumps(unknown).encode(), {"policy": ""}).outcome == (400, "MalformedPolicy")


def test_deleting_bucket_with_settings_needs_admin(server: Server) -> None:
    path = server.bucket()
    limited, limited_admin = server.key("store", path[1:]), server.key("admin", path[1:])
    assert [limited(method, path).status for method in ("DELETE", "PUT")] == [204, 200]
    server.policy(path, allow("*", Resource="*"))
    assert {it("DELETE", path).outcome for it in (limited, server.store, server.anonymous)} == {DENIED}
    assert limited_admin("DELETE", path).status == 204
    buckets.change(server.node, (RowKey("bucket", "", path[1:]), {"at": 1, "quota": 1000}))
    assert {it("DELETE", path).outcome for it in (limited, limited_admin, server.store)} == {DENIED}
    assert server.admin("DELETE", path).status == 204
    assert server.store("PUT", path, headers=LOCKABLE).status == 200
    assert [it("DELETE", path).status for it in (limited, server.store)] == [403, 204]
    for key in (limited, server.store):
        buckets.change(server.node, (RowKey("bucket", "", path[1:]), {"at": 1, "versioning": "Enabled"}))
        assert [it("DELETE", path).status for it in (server.reader, key)] == [403, 204]


def test_a_store_key_may_set_a_public_acl_where_the_policy_is_public(server: Server) -> None:
    path = server.bucket()
    server.policy(path, allow("GetObject", Resource=f"arn:aws:s3:::{path[1:]}/media/*"))
    assert [server.store("PUT", f"{path}/{it}/k", b"x", headers=PUBLIC).status for it in ("media", "db")] == [200, 403]
    assert server.store("PUT", f"{path}/media/k", query={"acl": ""}, headers=PUBLIC).status == 200
    assert server.store("PUT", path, query={"acl": ""}, headers=PUBLIC).outcome == DENIED


@pytest.mark.parametrize(("subresource", "document"), [
    ("publicAccessBlock", BLOCK.format("<BlockPublicAcls>yes</BlockPublicAcls>")),
    ("publicAccessBlock", BLOCK.format("<BlockPublicACLs>true</BlockPublicACLs>")),
    ("publicAccessBlock", BLOCK.format("<BlockPublicAcls>false</BlockPublicAcls>" * 2)),
    ("ownershipControls", "<OwnershipControls><Rule><ObjectOwnership>ObjectWriter</ObjectOwnership></Rule><Rule/>"
                          "</OwnershipControls>"),
    ("acl", "<AccessControlPolicy><Grants/></AccessControlPolicy>"),
    ("acl", "<AccessControlPolicy><AccessControlList><Grant/></AccessControlList></AccessControlPolicy>"),
])
def test_documents_with_unknown_content_are_refused(server: Server, subresource: str, document: str) -> None:
    outcome = server.admin("PUT", server.bucket(), document.encode(), {subresource: ""}).outcome
    assert outcome in ((400, "MalformedXML"), (501, "NotImplemented"))


def test_anonymous_http_reads_obey_the_block_and_a_deny(server: Server) -> None:
    path = server.bucket()
    name = path[1:]
    for key in ("open", "secret"):
        server.store("PUT", f"{path}/{key}", key.encode())

    def statuses(key: str, headers: Any = ()) -> set[int]:
        routes = ("/pins/", "/api/v1/files/", "/api/v1/stat/", "/api/v1/explain/", "/api/v1/placement?ref=")
        return {server.http(f"{route}{scheme}{name}/{key}", headers).status
                for route in routes for scheme in ("", "s3:%2F%2F")}

    def listed() -> list[str]:
        page = json.loads(server.http(f"/api/v1/folder?path=s3://{name}/").body)
        return sorted(it["path"] for it in page["rows"])

    assert statuses("secret") == {200} and len(listed()) == 2
    server.policy(path, deny("GetObject", Resource=f"arn:aws:s3:::{name}/s*",
                             Condition={"IpAddress": {"aws:SourceIp": "127.0.0.0/8"}}))
    assert [statuses(it) for it in ("open", "secret", "s-none", "none")] == [{200}, {403}, {403}, {404}]
    assert server.http(f"/api/v1/content?path=s3://{name}/secret").status == 403
    assert [it["name"] for it in json.loads(server.http(f"/api/v1/ls/{name}").body)] == ["open"]
    assert listed() == [f"s3://{name}/open"]

    block = BLOCK.format("<RestrictPublicBuckets>true</RestrictPublicBuckets>").encode()
    assert server.admin("PUT", path, block, {"publicAccessBlock": ""}).status == 200
    assert statuses("open") == {403} and server.http(f"/api/v1/folder?path=s3://{name}/").status == 403
    assert [server.http(f"/api/v1/ls/{it}{name}").status for it in ("", "s3://")] == [403, 403]
    with_bom = [f"/api/v1/{it}/%EF%BB%BF{name}/open" for it in ("stat", "explain", "ls")]  # the client strips it
    assert {server.http(it).status for it in with_bom} == {403}
    assert statuses("open", {"Cookie": f"p2pfs-{server.http_port}=stale"}) == {403}
    with Client(str(server.node.control)) as client:
        token = client.token(role="read", expires_s=600).token
        assert statuses("secret", {"Authorization": f"Bearer {token}"}) == {200}
        for key in ("pinned", "secret"):
            client.store(io.BytesIO(b"a pin"), name=f"{name}/{key}")
    for key in ("pinned", "secret"):
        assert server.http(f"/pins/{name}/{key}").body == b"a pin", "a pin is not an object"


def test_another_spelling_of_a_header_does_not_evade_a_deny(server: Server) -> None:
    path = server.bucket()
    server.admin("PUT", f"{path}/ż a", b"content")
    server.policy(path, deny("PutObject", Condition={"StringEquals": {"s3:x-amz-storage-class": "GLACIER"}}),
                  deny("PutObject", Condition={"StringEquals": {"s3:x-amz-copy-source": f"{path}/ż a"}}))
    sources = (f"{path}/ż a".encode().decode("latin-1"), f"{path}/%C5%BC+a")
    for headers in ({"x-amz-storage-class": "glacier"}, *({"x-amz-copy-source": it} for it in sources)):
        assert server.store("PUT", f"{path}/k", headers=headers).outcome == DENIED, headers


def test_an_ignored_input_satisfies_no_condition(server: Server) -> None:
    path = server.bucket(LOCKABLE)
    version = {"versionId": server.store("PUT", f"{path}/k", b"x", headers=GOVERNANCE).headers["x-amz-version-id"]}
    server.policy(
        path, allow("PutObject", Condition={"StringEquals": {"s3:x-amz-metadata-directive": "COPY"}}),
        allow("PutObject", Condition={"Null": {"s3:x-amz-acl": "false"}}),
        allow("BypassGovernanceRetention", Condition={"StringEquals": {"s3:RequestObjectTag/a": "b"}}),
    )
    for headers in ({"x-amz-metadata-directive": "COPY"}, {"x-amz-acl": ""}):
        assert server.reader("PUT", f"{path}/k", headers=headers).outcome == DENIED, headers
    bypass = {"x-amz-bypass-governance-retention": "true", "x-amz-tagging": "a=b"}
    assert server.store("DELETE", f"{path}/k", b"", version, bypass).outcome == DENIED


@pytest.mark.parametrize("denied", ["a b", "a+b"])
def test_a_copy_source_with_a_plus_reveals_nothing_about_a_denied_key(server: Server, denied: str) -> None:
    path, allowed = server.bucket(), ({"a b", "a+b"} - {denied}).pop()
    server.policy(path, deny("GetObject", Resource=f"arn:aws:s3:::{path[1:]}/{denied}"))

    def results() -> Iterator[tuple[Any, ...]]:
        for method in ("PUT", "DELETE"):
            server.admin(method, f"{path}/{denied}", b"secret" * (method == "PUT"))
            response = server.store("PUT", f"{path}/copy", headers={"x-amz-copy-source": f"{path}/a+b"})
            yield response.outcome, *response.texts("Message"), server.admin("GET", f"{path}/copy").body

    server.admin("PUT", f"{path}/copy", b"before")
    ((outcome, _, content),) = set(results())
    assert (outcome, content) == (DENIED if denied == "a b" else (404, "NoSuchKey"), b"before")
    server.admin("PUT", f"{path}/{allowed}", b"open")
    assert set(results()) == {((200, ""), b"open")}


def test_a_condition_on_the_copy_source_sees_the_key_that_is_read(server: Server) -> None:
    path = server.bucket()
    server.admin("PUT", f"{path}/c++/a", b"a")
    for operator, outcome in (("StringLike", DENIED), ("StringNotLike", (200, ""))):
        server.policy(path, deny("PutObject", Condition={operator: {"s3:x-amz-copy-source": f"{path[1:]}/c++/*"}}))
        assert server.store("PUT", f"{path}/k", headers={"x-amz-copy-source": f"{path}/c++/a"}).outcome == outcome


def with_acls(server: Server) -> str:
    path = server.bucket()
    rule = b"<OwnershipControls><Rule><ObjectOwnership>ObjectWriter</ObjectOwnership></Rule></OwnershipControls>"
    assert server.admin("PUT", path, rule, {"ownershipControls": ""}).status == 200
    return path


def test_an_anonymous_reader_may_ask_for_a_download_of_the_same_type(server: Server) -> None:
    path = f"{with_acls(server)}/a.png"
    server.admin("PUT", path, b"<script>", headers=PUBLIC)
    for value in ("attachment", "Attachment;", 'attachment; filename="my cat.PNG"', "attachment;filename=b.png",
                  "attachment; filename=\"u.png\"; filename*=UTF-8''%C3%BC.png",
                  "attachment; filename*=UTF-8''a%E3%80%80b.png"):
        query = {"response-content-disposition": value}
        assert server.anonymous("GET", path, query=query).headers["Content-Disposition"] == value
        assert server.anonymous("GET", path, query=query | {"response-content-type": "text/html"}).status == 400
    for value in ("inline", "attachment, inline", "attachment; filename=a.html", 'attachment; filename="a.exe"; x=.png',
                  "attachment; filename=a.png; filename*=UTF-8''a.exe", "attachment; filename*=UTF-8''a.exe%00.png",
                  "attachment; filename=a.exe%00.png", "attachment; filename=a", "attachment; filename=a.exe .png",
                  ";attachment", 'attach; filename="a.png"ment', '; filename="a.png"attachment'):
        assert server.anonymous("GET", path, query={"response-content-disposition": value}).status == 400, value


def test_an_anonymous_reader_cannot_choose_response_headers(server: Server) -> None:
    path, as_page = with_acls(server), {"response-content-type": "text/html"}
    server.admin("PUT", f"{path}/k", b"<script>", headers={**PUBLIC, "content-type": "image/png"})
    for name in ("cache-control", "content-disposition", "content-encoding", "content-language", "content-type",
                 "expires"):
        query = {f"response-{name}": "a"}
        assert server.anonymous("GET", f"{path}/k", query=query).outcome == (400, "InvalidRequest")
        assert server.anonymous("HEAD", f"{path}/k", query=query).status == 400
    assert server.anonymous("GET", f"{path}/k", query={"response-id": "1"}).headers["Content-Type"] == "image/png"
    assert server.reader("GET", f"{path}/k", query=as_page).headers["Content-Type"] == "text/html"
    in_api = f"/api/v1/files/s3:/{path}/k"
    assert server.http(in_api).body == b"<script>"
    assert server.http(f"{in_api}?{urlencode(as_page)}").status == 400
