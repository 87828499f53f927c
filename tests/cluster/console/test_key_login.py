"""Console login with an access key, which must do and learn no more than the same key does through S3."""

import itertools
import json
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from devtools.harness.cluster import Cluster, wait_until
from devtools.harness.raft import await_voters
from devtools.harness.s3 import ACCESS, SECRET
from devtools.harness.webhook import rules_document
from p2pfs.access import temporary_credentials
from p2pfs.access.verbs import KEYSECRET, SecretRequest
from p2pfs.gateway.api.dispatch import ROUTES
from p2pfs.gateway.buckets.backend import Backend
from p2pfs.gateway.files.entry_sources import encode_cursor
from p2pfs.gateway.router import MOUNTS
from p2pfs.protocol.rights import KEY_ROLES
from tests.cluster import buckets
from tests.cluster.console.key_site import (
    Login,
    Site,
    policy,
    pytestmark,  # noqa: F401
    site,  # noqa: F401
)
from tests.cluster.http.files_client import tar_of, unpacked
from tests.cluster.http.http_client import HttpResponse, http_request

# ruff: noqa: F811 - fixtures are imported


ANY_CID = re.compile(r"\bbaf[a-z2-7]{20,}")
POLICIES: dict[str, list[tuple[str, str, str, dict[str, Any]]]] = {
    "none": [],
    "allow": [("Allow", "GetObject PutObject DeleteObject", "/out/*", {}), ("Allow", "ListBucket", "", {})],
    "deny": [
        ("Deny", "GetObject PutObject DeleteObject", "/in/*", {}), ("Deny", "*ObjectVersion", "/out/*", {}),
        ("Deny", "PutBucketVersioning PutLifecycleConfiguration", "", {}),
    ],
    "conditions": [
        ("Deny", "ListBucket*", "", {"StringLike": {"s3:prefix": "out/*"}}),
        ("Deny", "GetObject*", "/out/*", {"IpAddress": {"aws:SourceIp": "127.0.0.0/8"}}),
        ("Deny", "PutObject", "/in/*", {"Null": {"s3:x-amz-server-side-encryption": "true"}}),
        ("Deny", "GetLifecycleConfiguration", "", {"Bool": {"aws:SecureTransport": "false"}}),
    ],
}


def check_confined(site: Site, key: Login) -> None:
    """Try every route and mount."""
    cid = site.put("pinned", b"pinned content")["cid"]
    for route in ROUTES:
        if not route.admits_keys:
            assert key(route.method, re.sub(r"\{\w+\}", "pinned", route.path)).status == 403, route
        elif not route.path.startswith("buckets"):
            for path in ("pinned", "pinned/", f"ipfs://{cid}", f"ipfs://{cid}/", "s3://pinned"):
                body, query = ({"paths": [path]}, {}) if route.json_body else (None, {"path": path})
                assert key(route.method, route.path, body, **query).status in (400, 403), (route, path)
    assert http_request(f"{site.origin}/ipfs/{cid}", Authorization=f"Bearer {site.tokens['read']}").status == 200
    for mount, rest in itertools.product(MOUNTS, ("", cid, "pinned", "pins")):  # that response is cached now
        if mount.name not in ("login", "metrics", "health", "pages"):  # these need no login
            status = http_request(site.origin + mount.path + rest, **key.headers).status
            assert status == (404 if mount.name in ("api", "share") else 403), (mount, rest)
    for source, search in itertools.product(("", "names", "unnamed"), ("", "pinned")):
        assert {it["kind"] for it in key.rows("", search=search, after=encode_cursor(source, ""))} <= {"bucket"}


@pytest.mark.parametrize(("role", "limits"), [
    ("store", {}), ("admin", {"buckets": ["some"]}), ("admin", {"expires_s": 3600}),
])
def test_a_limited_key_reaches_only_buckets(site: Site, role: str, limits: dict[str, Any]) -> None:
    check_confined(site, site.key(role, **limits))


Outcomes = Iterator[tuple[str, bool, bool]]
"""Operations, each with its success in the console and through S3."""


def passes(response: Any) -> bool:
    assert response.status in (200, 201, 204, 403, 404, 409), response.body
    assert not (isinstance(response, HttpResponse) and ANY_CID.search(f"{response.headers}{response.body!r}"))
    return bool(response.status < 300)


def object_outcomes(site: Site, key: Login, bucket: str, folder: str, version: str) -> Outcomes:
    s3, top, url = site.s3(key.name), f"s3://{bucket}/{folder}", f"/{bucket}/{folder}"

    def shows(response: Any, text: str = f"{folder}file") -> bool:
        return passes(response) and text.encode() in response.body

    may_get, may_list = passes(s3("GET", f"{url}file")), shows(s3("GET", f"/{bucket}", query={"prefix": folder}))
    for route in ("file", "content"):
        yield route, passes(key("GET", route, path=f"{top}file")), may_get
    yield "version", passes(key("GET", "content", path=f"{top}file", version=version)), passes(
        s3("GET", f"{url}file", query={"versionId": version}))
    yield "list", shows(key("GET", "folder", path=top)), may_list
    yield "search", shows(key("GET", "folder", path=f"s3://{bucket}/", search="file")), shows(s3("GET", f"/{bucket}"))
    yield "archive", shows(key("GET", "archive", path=top), "the content"), may_get and may_list
    yield "history", shows(key("GET", "history", path=f"{top}file")), shows(
        s3("GET", f"/{bucket}", query={"versions": "", "prefix": f"{folder}file"}))
    may_put = passes(s3("PUT", f"{url}{key.name}-s3"))
    yield "upload", passes(key("PUT", "content", b"", path=top + key.name)), may_put
    yield "tar", passes(key("PUT", "content", tar_of({f"{key.name}-tar": b""}), path=top)), may_put
    yield "restore", passes(key("POST", "recover", {"paths": [f"{top}file"], "version": version})), passes(
        s3("PUT", f"{url}file", headers={"x-amz-copy-source": f"{url}file?versionId={version}"}))
    yield "overwrite", passes(key("PUT", "content", f"the content {key.name}".encode(), path=f"{top}file")), passes(
        s3("PUT", f"{url}file", f"the content of {key.name}".encode()))
    may_purge = passes(s3("DELETE", f"{url}absent", query={"versionId": "null"}))
    purge = key("POST", "delete", {"paths": [f"{top}file"], "permanent": True}, dry_run="true")
    yield "purge", passes(purge), may_purge
    if is_deleted := passes(key("POST", "delete", {"paths": [f"{top}file"]})):
        site.post("recover", f"{top}file")
    yield "delete", is_deleted, passes(s3("DELETE", f"{url}absent"))
    if is_back := passes(key("POST", "recover", {"paths": [f"{top}gone"]})):
        site.post("delete", f"{top}gone")
    yield "undelete", is_back, may_purge


def bucket_outcomes(site: Site, key: Login, bucket: str) -> Outcomes:
    def s3_admits(method: str, subresource: str) -> bool:  # without a body, a permitted change gets a 400
        return site.s3(key.name)(method, f"/{bucket}", query={subresource: ""}).status != 403

    yield "details", passes(key("GET", f"buckets/{bucket}")), s3_admits("GET", "lifecycle")
    for method, route, body, subresource in (
        ("PUT", "versioning", {"status": "enabled"}, "versioning"), ("PUT", "lock", {}, "object-lock"),
        ("PUT", "access", {"access": "public", "replace": True}, "policy"),
        ("PUT", "encryption", {"algorithm": "off"}, "encryption"),
        ("POST", "lifecycle", {"id": "old", "expire_days": 9}, "lifecycle"),
    ):
        change = key(method, f"buckets/{bucket}/{route}", body, dry_run="true")
        yield route, passes(change), s3_admits("PUT", subresource)
    yield "create", passes(key("POST", "buckets", {"name": key.name})), passes(
        site.s3(key.name)("PUT", f"/{key.name}-s3"))
    empty = f"{bucket}-empty"
    site.s3()("PUT", f"/{empty}")
    yield "remove", passes(key("DELETE", f"buckets/{empty}", dry_run="true")), passes(
        site.s3(key.name)("DELETE", f"/{empty}"))


@pytest.mark.parametrize("kind", POLICIES)
@pytest.mark.parametrize("keys", [
    pytest.param([("admin", "all"), ("store", "prefix"), ("backup", "prefix"), ("read", "other")], id="some"),
    pytest.param(list(itertools.product(KEY_ROLES, ("all", "own", "other", "prefix"))), id="all",
                 marks=pytest.mark.slow),
])
def test_the_console_succeeds_only_where_s3_does(site: Site, kind: str, keys: list[tuple[str, str]]) -> None:
    bucket = f"{kind}-{len(keys)}"
    top = site.bucket(bucket, versioning="Enabled", policy=policy(bucket, *POLICIES[kind]))
    site.put(top, tar_of(dict.fromkeys(("in/file", "out/file", "in/gone", "out/gone"), b"old")))
    versions = {it: site.rows(f"{top}{it}file", "history")[0]["version"] for it in ("in/", "out/")}
    site.put(top, tar_of(dict.fromkeys(("in/file", "out/file"), b"the content")))
    site.post("delete", f"{top}in/gone", f"{top}out/gone")
    scopes: dict[str, dict[str, Any]] = {
        "all": {"expires_s": 3600}, "own": {"buckets": [bucket]}, "other": {"buckets": ["other"]},
        "prefix": {"buckets": [bucket], "prefix": "in/"},
    }
    seen = set()
    for role, scope in keys:
        key = site.key(role, **scopes[scope])
        key.headers["x-amz-server-side-encryption"] = "AES256"  # it has no effect, so it must satisfy no condition
        for name, in_console, in_s3 in itertools.chain(
            bucket_outcomes(site, key, bucket), *(object_outcomes(site, key, bucket, *it) for it in versions.items())
        ):
            # The console must also list what it deletes, and read the settings that it changes.
            is_stricter = kind == "conditions" and name not in ("content", "list", "upload")
            assert in_console <= in_s3 if is_stricter else in_console == in_s3, (role, scope, name)
            seen.add((name, in_console))
    assert kind != "none" or all((name, not outcome) in seen for name, outcome in seen)


def test_cursors_and_archives_stay_inside_the_prefix(site: Site) -> None:
    for name in ("mine", "theirs"):
        site.put(site.bucket(name), tar_of(dict.fromkeys(("a/x", "in/x", "inx", "z/x"), b"x")))
    key = site.key("store", buckets=["mine"], prefix="in/")
    assert {
        row["path"] for path in ("", "s3://mine/", "s3://theirs/") for search in ("", "x")
        for source in ("buckets", "objects", "objects/mine", "objects/theirs") for start in ("a", "in0", "z/")
        for row in key.rows(path, search=search, after=encode_cursor(source, start))
    } == {"s3://mine/", "s3://mine/in/", "s3://mine/in/x"}
    assert list(unpacked(key("GET", "archive", path="s3://mine/"))) == ["mine/in/x"]
    assert key("PUT", "content", tar_of({"in/y": b"", "z/y": b""}), path="s3://mine/").status == 403
    assert key("POST", "delete", {"paths": ["s3://mine/"], "after": encode_cursor("0000", "a")}).status == 200
    assert site.listed("s3://mine/", search="/") == ["a/x", "z/x"]


def test_rows_and_errors_tell_no_more_than_s3(site: Site) -> None:
    denied = ("Deny", "ListBucketVersions GetBucketVersioning", "", {}), ("Deny", "GetObject", "/a", {})
    top = site.bucket("terse", versioning="Enabled", policy=policy("terse", *denied))
    site.bucket("unlisted", policy=policy("unlisted", ("Deny", "ListBucket", "", {})))
    for content in (b"1", b"2"):
        cid = site.put(f"{top}a", content, Content_Type="text/secret")["cid"]
    key = site.key("read", buckets=["terse", "unlisted"])
    assert [it["objects"] for it in key.rows("")] == [1, None]
    assert [(it["versions"], it["content_type"]) for it in key.rows(top)] == [(None, None)]
    assert not json.loads(key("GET", "folder", path=top).body)["versioning"]
    assert json.loads(key("GET", "buckets").body)["buckets"] == []
    backend = Backend(site.client)
    lost = backend.object("terse", "a").replace(cid=f"{cid[:20]}aaaaaaaa{cid[28:]}", headers={})
    buckets.change(site.node, (lost.replace(key="lost").row_key("terse"), lost.value()))
    assert ANY_CID.search(site.get("content", f"{top}lost").body.decode())
    assert not ANY_CID.search(key("GET", "content", path=f"{top}lost").body.decode())


def test_a_restored_version_needs_what_its_upload_would(site: Site) -> None:
    cheap = {"StringEquals": {"s3:x-amz-storage-class": "REDUCED_REDUNDANCY"}}
    top, backend, key = site.bucket("copied", versioning="Enabled"), Backend(site.client), site.key("store")
    s3 = buckets.boto(site.node)
    versions = [s3.put_object(Bucket="copied", Key="a", Body=b"a", **extra)["VersionId"] for extra in (
        {}, {"StorageClass": "REDUCED_REDUNDANCY"}, {"SSECustomerAlgorithm": "AES256", "SSECustomerKey": "k" * 32},
    )]
    backend.update_bucket(backend.bucket("copied"), policy=policy("copied", ("Deny", "PutObject", "/*", cheap)))
    assert [key("POST", "recover", {"paths": [f"{top}a"], "version": it}).status for it in versions] == [200, 403, 403]


def test_a_session_is_for_s3_or_for_the_console(site: Site) -> None:
    secret = bytes.fromhex(site.client.transport.call(KEYSECRET, SecretRequest(ACCESS)).session_key)
    console = temporary_credentials.verify(secret, Login(site, ACCESS).token)
    s3 = temporary_credentials.issue(secret, console.claims._replace(audience="s3"), "")
    for session in (console, s3):
        response = site.s3(session.access_key, session.secret)("GET", "/", headers={
            "x-amz-security-token": session.token,
        })
        assert (response.status == 200) == (session is s3)
        status = http_request(f"{site.url}keys", Authorization=f"Bearer {session.token}").status
        assert status == (200 if session is console else 401)
        assert site.log_in(session.access_key, session.secret).status == 401
    assert http_request(f"{site.origin}/login?token={s3.token}").status == 401


def test_guesses_are_bounded_and_tell_nothing(site: Site) -> None:
    answers = [site.log_in(name, "wrong", X_Forwarded_For="192.0.2.1") for name in (ACCESS, "nobody") * 5]
    assert {(it.status, it.body) for it in answers} == {(401, answers[0].body)}
    assert site.log_in(ACCESS, X_Forwarded_For="192.0.2.1").status == 429
    assert site.log_in(ACCESS).status == 303


def test_only_the_consoles_own_pages_log_in_and_write(site: Site) -> None:
    assert site.log_in(ACCESS, Origin="http://other.example").status == 403
    assert {"HttpOnly", "SameSite=Strict"} <= set(site.log_in(ACCESS).headers["Set-Cookie"].split("; "))
    cookie, url = site.key("store").headers["Cookie"], f"{site.url}content?path={site.bucket('forged')}a"
    for origin, status in (("http://other.example", 403), ("null", 403), ("", 403), (site.origin, 201)):
        assert http_request(url, "PUT", b"", Cookie=cookie, **{"Origin": origin} if origin else {}).status == status


def test_the_owner_needs_no_terminal(site: Site) -> None:
    owner = Login(site, ACCESS)
    assert owner("GET", "cluster").status == 200 and owner("POST", "keys", {}).status == 201
    assert owner("PUT", "content", b"owned", path="owned").status == 201
    share = json.loads(owner("POST", "shares", {"ref": "owned"}).body)
    assert http_request(share["url"]).body == b"owned"
    assert owner("DELETE", f"shares/{share['id']}").status == 200


def test_the_access_log_and_events_name_the_key(site: Site) -> None:
    path, key = f"{site.bucket('watched', versioning='Enabled')}a", site.key("store")
    assert site.s3()("PUT", "/watched", rules_document("main"), {"notification": ""}).status == 200
    key("PUT", "content", b"a", path=path)
    for route in ("delete", "recover"):
        key("POST", route, {"paths": [path]})
    assert {it["Records"][0]["userIdentity"]["principalId"] for it in site.receiver.wait("watched", 3)} == {key.name}
    log = Path(site.node.options["log.access"])
    wait_until(lambda: len(re.findall(f'"access_key": ?"{key.name}"', log.read_text())) == 4, 30, "four lines")
    assert all(it not in log.read_text() + site.node.log() for it in (SECRET, key.token))


@pytest.mark.slow
def test_removing_the_key_ends_the_login_and_its_open_upload(site: Site) -> None:
    key, top = site.key("store"), site.bucket("ended")
    tar = tar_of({"before": b"1", "padding": bytes(4_000_000), "after": b"2"})

    def slowly() -> Iterator[bytes]:
        yield tar[:3_000_000]
        wait_until(lambda: site.listed(top), 30, "the upload has begun")
        site.json("DELETE", f"keys/{key.name}")
        wait_until(lambda: key.name.encode() not in key("GET", "/").body, 30, "the cached key has expired")
        yield tar[3_000_000:]

    assert key("PUT", "content", slowly(), path=top).status == 401
    assert "after" not in site.listed(top)


def test_a_login_on_other_nodes(tmp_path: Path) -> None:
    cluster = Cluster(tmp_path, 3, gateway__listen="127.0.0.1:0")
    cluster[2].options["gateway.key_login"] = "off"
    with cluster:
        first, second, keyless = map(Site, cluster)
        kept, removed = first.key("read"), first.key("read")
        check_confined(first, kept)  # here without anonymous reads
        first.json("DELETE", f"keys/{removed.name}")
        for at, key, status in ((second, kept, 200), (second, removed, 401), (keyless, kept, 401)):
            assert http_request(f"{at.url}folder", Authorization=f"Bearer {key.token}").status == status
        refused = keyless.log_in(kept.name, Accept="text/html")
        assert refused.status == 403 and re.search(rb'(?s)id="key-login"[^>]* hidden.*<details open', refused.body)


@pytest.mark.slow
def test_a_token_logs_in_while_a_key_cannot_be_checked(tmp_path: Path) -> None:
    with Cluster(tmp_path, 3, gateway__listen="127.0.0.1:0") as cluster:
        first, second = Site(cluster[0]), Site(cluster[1])
        uncached = first.key("admin").token
        cookie = f"{second.key('read').headers['Cookie'].partition('=')[0]}={uncached}"
        await_voters(cluster, 3)
        cluster[0].kill()
        cluster[2].kill()
        page = http_request(f"{second.origin}/", Cookie=cookie)
        assert page.status == 503 and b"<details open" in page.body
        login = http_request(f"{second.origin}/login?token={second.tokens['admin']}", Cookie=cookie)
        assert http_request(f"{second.origin}/", Cookie=login.headers["Set-Cookie"].partition(";")[0]).status == 200
