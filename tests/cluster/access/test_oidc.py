"""Web identity and single sign-on at two real nodes."""

import json
import os
import signal
import subprocess
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from datetime import datetime
from pathlib import Path
from typing import Any, NamedTuple
from urllib.parse import urlencode

import boto3
import pytest

from devtools.harness.cluster import Cluster, free_port, wait_until
from devtools.harness.s3 import ACCESS, SECRET, S3Client, S3Response, make_key, send
from devtools.harness.webhook import Receiver, receiving, rules_document
from tests.cluster.access.login_requests import BROWSER, FORM, jar
from tests.cluster.s3_tools import s3_clients
from tests.cluster.s3_tools.client_packages import install
from tests.identity_provider import CLIENT, CLIENT_SECRET, MockProvider, providing

ROLE = "arn:aws:iam::p2pfs:role/"
CONFIG = """
[oidc]
providers = corp issuer={idp} client_id={client} secret_file={folder}/secret
    down issuer=http://127.0.0.1:{down} client_id=a
s3_rules = corp audience=s3 subject=pod:* key=photos lifetime=5m
    corp audience=s3 group=ops key=tests
    corp audience=s3 group=old key=removed
console_rules = corp group="IT staff" role=admin lifetime=1h
    corp group=guests role=read
    corp group=artists key=photos
    corp group=old key=removed
"""


class Site(NamedTuple):
    cluster: Cluster
    idp: MockProvider
    events: Receiver
    s3: list[int]
    http: list[int]
    down: int

    def assume(self, key: str = "", **claims: Any) -> S3Response:
        form = {"Action": "AssumeRoleWithWebIdentity", "WebIdentityToken": self.idp.token(**claims)}
        return send(self.s3[0], "POST", "/", urlencode(form | ({"RoleArn": ROLE + key} if key else {})).encode(), FORM)

    def log_in(self, name: str, group: str, destination: str = "/", has_cookie: bool = True) -> S3Response:
        """Begin at one node, and finish at the other."""
        self.idp.documents["/userinfo"] = {"sub": name, "groups": [group]}
        begun = send(self.http[0], "GET", f"/login/oidc/corp?{urlencode({'next': destination})}", headers=BROWSER)
        query = urlencode(self.idp.authorize(begun.headers["Location"], sub=name))
        return send(self.http[1], "GET", f"/login/oidc/corp/callback?{query}", b"", jar(begun) if has_cookie else {})

    def browse(self, login: S3Response, target: str, method: str = "GET") -> S3Response:
        return send(self.http[0], method, target, b"", jar(login) | {"Origin": "http://localhost:8080"})

    def logged(self, **fields: Any) -> Any:
        def find() -> Any:
            lines = (line for it in self.cluster.folder.glob("*.access") for line in it.read_text().split("\n")[:-1])
            return next((it for it in map(json.loads, lines) if fields.items() <= it.items()), None)

        return wait_until(find, 20, f"the access log has {fields}")

    def author(self, key: str) -> Any:
        found = wait_until(lambda: [it for it in self.events.messages if it["Key"] == f"photos/{key}"], 30, "an event")
        return found[0]["Records"][0]["userIdentity"]


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    folder = tmp_path_factory.mktemp("oidc")
    (folder / "secret").touch(0o600)
    (folder / "secret").write_text(CLIENT_SECRET)
    with providing() as idp, receiving() as events:
        cluster = Cluster(folder, 2, cluster__replicas="2", s3__webhooks=f"main {events.url}")
        site = Site(cluster, idp, events, [free_port(), free_port()], [free_port(), free_port()], free_port())
        for node, s3, http in zip(cluster, site.s3, site.http, strict=True):
            node.config = folder / "node.ini"
            node.config.write_text(CONFIG.format(idp=idp.url, client=CLIENT, folder=folder, down=site.down))
            node.options |= {
                "s3.listen": f"127.0.0.1:{s3}", "gateway.listen": f"127.0.0.1:{http}",
                "log.access": f"{folder}/{node.name}.access",
            }
        with cluster:
            make_key(cluster[0].control)
            make_key(cluster[0].control, "photos", "store", "photos")
            admin = S3Client(site.s3[:1])
            assert admin("PUT", "/photos").status == admin("PUT", "/vault").status == 200
            assert admin("PUT", "/photos", rules_document("main"), {"notification": ""}).status == 200
            yield site


@pytest.fixture
def token_file(site: Site, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Set the environment of a pod that has no secret, and that finds S3 and STS at different nodes."""
    for name in [it for it in os.environ if it.startswith("AWS_")]:
        monkeypatch.delenv(name)
    for name, value in {
        "ENDPOINT_URL": f"http://127.0.0.1:{site.s3[1]}", "ENDPOINT_URL_STS": f"http://127.0.0.1:{site.s3[0]}",
        "WEB_IDENTITY_TOKEN_FILE": f"{tmp_path}/token", "ROLE_ARN": f"{ROLE}photos", "DEFAULT_REGION": "p2pfs",
        "EC2_METADATA_DISABLED": "true", "CONFIG_FILE": os.devnull, "SHARED_CREDENTIALS_FILE": os.devnull,
    }.items():
        monkeypatch.setenv(f"AWS_{name}", value)
    monkeypatch.setenv("HOME", str(tmp_path))
    return tmp_path / "token"


@pytest.mark.parametrize(("key", "parent", "seconds"), [("", "photos", 300), ("tests", "tests", 3600)])
def test_the_role_chooses_among_the_rules(site: Site, key: str, parent: str, seconds: int) -> None:
    response = site.assume(key, sub="pod:a", groups=["ops"])
    assert response.texts("Arn") == [f"arn:aws:sts::p2pfs:assumed-role/{parent}/corp/pod:a"]
    assert abs(datetime.fromisoformat(response.texts("Expiration")[0]).timestamp() - time.time() - seconds) < 30


@pytest.mark.parametrize(("fields", "code"), [
    ({}, "AccessDenied"), ({"sub": "pod:a", "key": "tests"}, "AccessDenied"), ({"groups": ["old"]}, "AccessDenied"),
    ({"groups": ["artists"]}, "AccessDenied"), ({"sub": "pod:a", "aud": CLIENT}, "InvalidIdentityToken"),
    ({"sub": "pod:a", "exp": -60}, "ExpiredTokenException"), ({"sub": "<\0\ud800"}, "AccessDenied"),
], ids=str)
def test_refused_web_identities(site: Site, fields: dict[str, Any], code: str) -> None:
    assert site.assume(**fields).texts("Code") == [code]


def test_boto3_gets_and_refreshes_credentials(site: Site, token_file: Path) -> None:
    session = boto3.Session()
    assert session.client("sts").meta.endpoint_url == os.environ["AWS_ENDPOINT_URL_STS"]
    s3 = session.client("s3", endpoint_url=os.environ["AWS_ENDPOINT_URL"])
    for name in ("first", "rotated"):  # botocore refreshes credentials that have less than ten minutes left
        token_file.write_text(site.idp.token(sub=f"pod:{name}") + "\n")
        s3.put_object(Bucket="photos", Key=name)
    with pytest.raises(s3.exceptions.ClientError, match="AccessDenied"):
        s3.put_object(Bucket="vault", Key="a")
    assert site.logged(object="rotated", user="corp/pod:rotated", access_key="photos")
    assert site.logged(operation="AssumeRoleWithWebIdentity", user="corp/pod:first", access_key="photos")
    assert site.author("first") == {"principalId": "photos", "userName": "corp/pod:first"}


@pytest.mark.slow
@pytest.mark.timeout(900)
def test_the_aws_cli_gets_and_refreshes_credentials(site: Site, token_file: Path) -> None:
    install()
    token_file.write_text(site.idp.token(sub="pod:cli"))
    command = [f"{s3_clients.HOME}/aws/bin/aws", "s3", "cp", "-", "s3://photos/cli"]
    subprocess.run(command, input=bytes(9 * s3_clients.MIB), check=True, timeout=60)
    lines = [site.logged(user="corp/pod:cli", operation=f"{it}MultipartUpload") for it in ("Create", "Complete")]
    assert lines[0]["token_id"] != lines[1]["token_id"]


def test_a_person_gets_a_role_until_revoked(site: Site) -> None:
    login = site.log_in("ann", "IT staff", "/files?path=a;b,c")
    assert login.headers["Refresh"] == "0; url=/files?path=a;b,c" and "Max-Age=35" in login.headers["Set-Cookie"]
    assert b'data-role="admin"' in site.browse(login, "/").body
    assert site.browse(login, "/api/v1/content?path=s3://photos/ann", "PUT").status == 201
    assert site.author("ann")["userName"] == "corp/ann"
    second, colleague = site.log_in("ann", "guests"), site.log_in("bob", "IT staff", "//elsewhere.test")
    assert colleague.headers["Refresh"] == "0; url=/"
    site.cluster[0].cli("forget", "--revoke", site.logged(user="corp/ann", method="PUT")["token_id"])
    assert site.browse(second, "/").status == 401  # the gateway has not cached this one
    wait_until(lambda: b"revoked" in site.log_in("ann", "IT staff").body, 30, "a new login is refused")
    assert site.browse(colleague, "/").status == 200


def test_a_person_gets_the_rights_of_a_key(site: Site) -> None:
    login = site.log_in("cy", "artists")
    for path, status in (("s3://photos/cy", 201), ("s3://vault/cy", 403), ("pin", 403)):
        assert site.browse(login, f"/api/v1/content?path={path}", "PUT").status == status
    assert site.logged(user="corp/cy", access_key="photos", method="PUT")
    assert site.author("cy") == {"principalId": "photos", "userName": "corp/cy"}


@pytest.mark.parametrize(("group", "has_cookie", "status", "cause"), [
    ("<b>", True, 403, b"groups: &lt;b&gt;"), ("ops", True, 403, b"no rule"), ("old", True, 403, b"does not exist"),
    ("IT staff", False, 401, b"begin again"),
])
def test_refused_logins(site: Site, group: str, has_cookie: bool, status: int, cause: bytes) -> None:
    response = site.log_in("dee", group, has_cookie=has_cookie)
    assert response.status == status and cause in response.body and "Set-Cookie" not in response.headers


def test_rules_are_reloaded(site: Site) -> None:
    def statuses() -> set[int]:
        return {site.assume(groups=["new"]).status, site.log_in("eve", "new").status}

    original = site.cluster[0].config.read_text()
    for text, status in ((original.replace("old key=removed", "new key=photos"), 200), (original, 403)):
        site.cluster[0].config.write_text(text)
        for node in site.cluster:
            node.signal(signal.SIGHUP)
        wait_until(lambda: statuses() == {status}, 30, "the rules apply")  # noqa: B023


@pytest.mark.trouble
def test_a_provider_that_is_down_or_hangs_locks_nobody_else_out(site: Site) -> None:
    response = site.assume(iss=f"http://127.0.0.1:{site.down}")
    assert response.texts("Code") == ["IDPCommunicationError"] and b"refused" in response.body
    with providing(site.down) as hanging, ThreadPoolExecutor(8) as threads:
        hanging.answering.clear()
        waiting = [threads.submit(send, site.http[0], "GET", "/login/oidc/down", b"", BROWSER) for _ in range(8)]
        wait_until(lambda: hanging.requests, 30, "the provider is asked")
        token = site.cluster[0].json("token", "--role=read")[0]["token"]
        for form in ({"token": token}, {"access_key": ACCESS, "secret_key": SECRET}):
            assert send(site.http[0], "POST", "/login", urlencode(form).encode(), FORM).status == 303
        assert site.log_in("fay", "artists").status == 200
        assert all(b"timed out" in it.result().body and b"secret_key" in it.result().body for it in waiting)
        assert len(hanging.requests) == 1
