"""AssumeRole, GetCallerIdentity and the life of a session. test_session_rights.py covers what it may do."""

import hashlib
import json
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple

import pytest
from botocore.auth import SigV4Auth
from botocore.awsrequest import AWSRequest
from botocore.config import Config
from botocore.credentials import Credentials
from botocore.exceptions import ClientError

from devtools.harness.cluster import Cluster, free_port, wait_until
from devtools.harness.s3 import ACCESS, SECRET, make_key, post_form, send
from devtools.harness.sessions import Caller, lakekeeper_policy, polaris_policy, policy, statement
from devtools.harness.webhook import Receiver, receiving, rules_document
from p2pfs import Client
from p2pfs.access import temporary_credentials
from p2pfs.access.verbs import KEYSECRET, SecretRequest
from p2pfs.gateway.common.node_client import NodeClient
from tests.cluster.buckets import read
from tests.cluster.s3_tools.client_packages import install
from tests.cluster.s3_tools.s3_clients import HOME, S3Cluster

ROLE = f"arn:aws:iam::p2pfs:role/{ACCESS}"
OK, DENIED, INVALID, UNKNOWN = (200, ""), (403, "AccessDenied"), (400, "InvalidToken"), (403, "InvalidAccessKeyId")
KMS = {"Effect": "Allow", "Action": ["kms:Decrypt", "kms:GenerateDataKey"], "Resource": "arn:aws:kms:r:1:key/a"}
EMPTY_SHA256 = hashlib.sha256().hexdigest()


class Site(NamedTuple):
    cluster: Cluster
    key: Caller
    other_port: int
    receiver: Receiver


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    with receiving() as receiver, pytest.MonkeyPatch.context() as patch:
        cluster = Cluster(tmp_path_factory.mktemp("sts"), 2, s3__webhooks=f"main {receiver.url}")
        ports = [free_port() for _ in cluster]
        for node, port in zip(cluster, ports, strict=True):
            node.options |= {"s3.listen": f"127.0.0.1:{port}", "log.access": str(cluster.folder / f"{port}.log")}
        patch.setenv("AWS_EC2_METADATA_DISABLED", "true")
        for name in ("AWS_ENDPOINT_URL", "AWS_ENDPOINT_URL_STS"):
            patch.setenv(name, f"http://127.0.0.1:{ports[0]}")
        with cluster:
            make_key(cluster[0].control)
            assert Caller(ports[0])("PUT", "/lake").outcome == OK
            yield Site(cluster, Caller(ports[0]), ports[1], receiver)


def boto(service: str, caller: Caller, **config: Any) -> Any:
    return pytest.importorskip("boto3").client(
        service, endpoint_url=f"http://127.0.0.1:{caller.port}", region_name="us-east-1", config=Config(**config),
        aws_access_key_id=caller.access, aws_secret_access_key=caller.secret, aws_session_token=caller.token or None,
    )


def listing(caller: Caller) -> tuple[int, str]:
    return caller("GET", "/lake").outcome


def target(url: str) -> str:
    return "/" + url.split("/", 3)[3]


def test_a_session_is_valid_on_another_node_and_makes_no_credentials(site: Site) -> None:
    sts = boto("sts", site.key)
    assert sts.get_caller_identity()["Arn"] == f"arn:aws:iam::p2pfs:user/{ACCESS}"
    for asked, seconds in (({}, 3600), ({"DurationSeconds": 900}, 900), ({"DurationSeconds": 10**8}, 7 * 86400)):
        result = sts.assume_role(
            RoleArn=ROLE, RoleSessionName="ann", ExternalId="id", Tags=[{"Key": "a", "Value": "b"}], **asked
        )
        assert result["Credentials"]["Expiration"].timestamp() == pytest.approx(time.time() + seconds, abs=60)
    issued = result["Credentials"]
    session = Caller(site.other_port, issued["AccessKeyId"], issued["SecretAccessKey"], issued["SessionToken"])
    assert listing(session) == OK
    sts, arn = boto("sts", session), f"arn:aws:sts::p2pfs:assumed-role/{ACCESS}/ann"
    assert sts.get_caller_identity()["Arn"] == result["AssumedRoleUser"]["Arn"] == arn
    url = sts.generate_presigned_url("get_caller_identity", HttpMethod="GET")
    assert send(session.port, "GET", target(url)).texts("Arn") == [arn]
    with pytest.raises(ClientError, match=r"\(AccessDenied\).*cannot make other credentials"):
        sts.assume_role(RoleArn=ROLE, RoleSessionName="again")


@pytest.mark.parametrize(("name", "value", "code"), [
    ("Action", "GetSessionToken", "InvalidAction"),
    ("DurationSeconds", "899", "ValidationError"),
    ("RoleSessionName", "provider/ann", "ValidationError"),
    ("RoleArn", "arn:aws:iam::p2pfs:role/other", "AccessDenied"),
    ("PolicyArns.member.1.arn", "arn:aws:iam::aws:policy/ReadOnlyAccess", "ValidationError"),
    ("\x01<", "a", "ValidationError"),
    ("Policy", "", "MalformedPolicyDocument"),
    ("Policy", policy(), "MalformedPolicyDocument"),
    ("Policy", policy(statement("Deny", "GetObjekt\ud800")), "MalformedPolicyDocument"),
    ("Policy", policy(statement("Allow", "*")).ljust(temporary_credentials.MAX_POLICY_BYTES + 1),
     "PackedPolicyTooLarge"),
], ids=lambda it: it[:24])
def test_refused_parameters(site: Site, name: str, value: str, code: str) -> None:
    assert site.key.sts(**{name: value}).outcome[1] == code


def test_a_signature_covers_the_service_and_the_parameters(site: Site) -> None:
    key, body = site.key, b"Action=AssumeRole"
    for service, s3_status, sts_status in (("s3", 200, 400), ("sts", 400, 200)):
        headers = key.sign_for(service, "GET", b"", {"x-amz-content-sha256": EMPTY_SHA256})
        assert (send(key.port, "GET", "/", b"", headers).status, key.sts(service).status) == (s3_status, sts_status)
    for version in ("s3", "s3v4"):
        url = target(boto("s3", key, signature_version=version).generate_presigned_url("list_buckets"))
        assert send(key.port, "GET", url).outcome == OK
        assert send(key.port, "GET", f"{url}&Action=AssumeRole").status in (400, 403)
    form = {"content-type": "application/x-www-form-urlencoded"}
    assert send(key.port, "POST", "/", body, form).outcome == DENIED
    headers = key.sign_for("sts", "POST", b"", form | {"x-amz-content-sha256": EMPTY_SHA256})
    assert send(key.port, "POST", "/", body, headers).outcome == (403, "SignatureDoesNotMatch")


def test_changed_and_expired_tokens(site: Site) -> None:
    session = site.key.assume(Policy=policy(statement("Allow", "ListBucket")))
    claims, _ = temporary_credentials.parse(session.token)
    assert listing(session) == OK
    assert listing(Caller(session.port, session.access, session.secret)) == UNKNOWN
    assert listing(Caller(session.port, session.access, SECRET, session.token)) == (403, "SignatureDoesNotMatch")
    changed = [f"{session.token[:at]}{'AB'[session.token[at] == 'A']}{session.token[at + 1:]}" for at in (-5, -60)]
    for token in (*changed, session.token[:-1], session.token + "=", site.key.assume().token):
        assert listing(Caller(session.port, session.access, session.secret, token)) == INVALID
    with NodeClient(str(site.cluster[0].control)) as node:
        key = bytes.fromhex(node.transport.call(KEYSECRET, SecretRequest(ACCESS)).session_key)

    def signed(key: bytes, **changes: Any) -> Caller:
        return Caller(session.port, *temporary_credentials.issue(key, claims._replace(**changes))[2:])

    assert listing(signed(key)) == OK
    assert listing(signed(SECRET.encode())) == listing(signed(key, audience="console")) == INVALID
    brief = signed(key, expires=int(time.time()) + 1)
    wait_until(lambda: listing(brief) == (400, "ExpiredToken"), 5, "a session in use expires")
    assert brief.sts(Action="GetCallerIdentity").outcome[1] == "ExpiredToken"


@pytest.mark.parametrize("new_secret", [None, SECRET, "another-secret"], ids=["removed", "restored", "replaced"])
def test_sessions_end_with_their_parent(site: Site, new_secret: str | None) -> None:
    with Client(site.cluster[0].control) as client:
        name = f"parent-{len(new_secret or '')}"
        client.new_access_key(access_key=name, secret_key=SECRET)
        parent = Caller(site.key.port, name)
        assert listing(session := parent.assume()) == OK
        client.remove_access_key(name)
        if new_secret:
            client.new_access_key(access_key=name, secret_key=new_secret)
    # The first node has the old key in its cache.
    if new_secret == SECRET:
        assert listing(parent.assume().at(site.other_port)) == OK
    else:
        assert parent.sts().status == 403
    assert listing(session) == listing(session.at(site.other_port)) == (INVALID if new_secret else UNKNOWN)


@pytest.mark.slow
def test_a_session_expires_with_its_parent(site: Site) -> None:
    with Client(site.cluster[0].control) as client:
        key = client.new_access_key(expires_s=3)
    session = Caller(site.key.port, key.access_key, key.secret_key).assume()
    assert listing(session) == OK
    assert temporary_credentials.parse(session.token)[0].expires <= time.time() + 3
    wait_until(lambda: listing(session) == UNKNOWN, 8, "the parent has expired")


@pytest.mark.parametrize("version", ["s3", "s3v4"])
def test_urls_and_forms_with_the_largest_policy(site: Site, version: str) -> None:
    largest = polaris_policy("lake", "in").ljust(temporary_credentials.MAX_POLICY_BYTES)
    session = site.key.assume(Policy=largest, RoleSessionName="n" * 64)
    s3 = boto("s3", session, signature_version=version)
    for key, statuses in (("in/".ljust(1024, "k"), (200, 200, 204)), ("out", (403, 403, 403))):
        put, get = (s3.generate_presigned_url(f"{it}_object", {"Bucket": "lake", "Key": key}) for it in ("put", "get"))
        assert statuses == (
            send(session.port, "PUT", target(put), b"data").status, send(session.port, "GET", target(get)).status,
            post_form(session.port, "/lake", s3.generate_presigned_post("lake", key)["fields"]).status,
        )


def test_chunks_are_signed_with_the_secret_of_the_session(site: Site) -> None:
    session = site.key.assume()
    headers = session.sign(session.port, "PUT", "/lake/chunks", "STREAMING-AWS4-HMAC-SHA256-PAYLOAD", {}, {
        "content-encoding": "aws-chunked", "x-amz-decoded-content-length": "4",
    })
    request = AWSRequest()
    request.context["timestamp"] = now = headers["x-amz-date"]
    for secret, status in ((SECRET, 403), (session.secret, 200)):
        signer, signature, body = SigV4Auth(Credentials("", secret), "s3", "p2pfs"), headers["authorization"][-64:], b""
        for chunk in (b"data", b""):
            lines = now, signer.credential_scope(request), signature, EMPTY_SHA256, hashlib.sha256(chunk).hexdigest()
            signature = signer.signature("\n".join(("AWS4-HMAC-SHA256-PAYLOAD", *lines)), request)
            body += b"%x;chunk-signature=%b\r\n%b\r\n" % (len(chunk), signature.encode(), chunk)
        assert send(session.port, "PUT", "/lake/chunks", body, headers).status == status
    assert session("GET", "/lake/chunks").body == b"data"


@pytest.mark.parametrize(
    "text", [lakekeeper_policy("lake", "db/t", KMS), polaris_policy("lake", "db/t")], ids=["Lakekeeper", "Polaris"]
)
def test_the_policy_of_a_catalog_confines_to_one_table(site: Site, text: str) -> None:
    session, renewed = (site.key.assume(Policy=text, RoleArn="arn:aws:iam::123456789012:role/any") for _ in range(2))
    s3, upload = boto("s3", session), {"Bucket": "lake", "Key": "db/t/data"}
    upload["UploadId"] = s3.create_multipart_upload(**upload)["UploadId"]
    part = {"PartNumber": 1, "ETag": s3.upload_part(**upload, PartNumber=1, Body=b"rows")["ETag"]}
    boto("s3", renewed).complete_multipart_upload(**upload, MultipartUpload={"Parts": [part]})
    assert read(s3, "lake", "db/t/data") == b"rows"
    assert s3.list_objects_v2(Bucket="lake", Prefix="db/t/")["KeyCount"] == 1
    assert session("GET", "/lake", query={"location": ""}).outcome == OK
    assert session("HEAD", "/lake/db/t/missing").status == 404
    assert {session("GET", "/lake", query={"prefix": it}).outcome for it in ("", "db/t", "db/t2/")} == {DENIED}
    assert session("PUT", "/lake/db/t2/data").outcome == session("GET", "/").outcome == DENIED
    result = s3.delete_objects(Bucket="lake", Delete={"Objects": [{"Key": "db/t/data"}, {"Key": "db/t2/data"}]})
    assert [[it["Key"] for it in result[kind]] for kind in ("Deleted", "Errors")] == [["db/t/data"], ["db/t2/data"]]


def test_logs_and_events_name_the_user_and_the_parent(site: Site) -> None:
    site.key("PUT", "/events")
    assert site.key("PUT", "/events", rules_document("main", partition="minio"), {"notification": ""}).outcome == OK
    session = site.key.assume(RoleSessionName="bob@example.org")
    paths = [site.cluster.folder / f"{port}.log" for port in (session.port, site.other_port)]
    for port in (session.port, site.other_port):  # one of them is not the leader
        _, url = session.at(port).signed_url("PUT", "/events/a", query={"X-Amz-Security-Token": session.token})
        assert send(port, "PUT", url.replace("?", "%3F")).status == send(port, "GET", url).status == 403
        assert send(port, "PUT", url).outcome == OK
    for message in site.receiver.wait("events", 2):
        assert message["Records"][0]["userIdentity"] == {"principalId": ACCESS, "userName": "bob@example.org"}

    def operations() -> list[str]:
        lines = [json.loads(line) for path in paths if path.exists() for line in path.read_text().split("\n")[:-1]]
        caller = {"access_key": ACCESS, "user": "bob@example.org", "token_id": session.access}
        return sorted(it["operation"] for it in lines if caller.items() <= it.items())

    wait_until(lambda: operations() == ["AssumeRole", "PutObject", "PutObject"], 30, "all lines are written")
    for text in (*map(Path.read_text, paths), *(it.log() for it in site.cluster), str(site.receiver.messages)):
        assert session.token[20:50] not in text and session.secret not in text


MINIO_PY = """
import io, sys, minio, minio.credentials
host, access, secret, policy = sys.argv[1:]
provider = minio.credentials.AssumeRoleProvider(
    sts_endpoint=f"http://{host}", access_key=access, secret_key=secret, policy=policy)
client = minio.Minio(endpoint=host, credentials=provider, secure=False)
client.put_object(bucket_name="lake", object_name="py/a", data=io.BytesIO(b"data"), length=4)
try:
    client.get_object(bucket_name="lake", object_name="other")
except minio.S3Error as error:
    print(client.get_object(bucket_name="lake", object_name="py/a").read().decode(), error.code)
"""


@pytest.mark.slow
@pytest.mark.timeout(900)
def test_the_aws_cli_and_minio_py_assume_a_role_by_themselves(site: Site, tmp_path: Path) -> None:
    install()
    served = S3Cluster(site.cluster, [site.key.port])
    (config := tmp_path / "config").write_text(
        f"[profile role]\nrole_arn = {ROLE}\nrole_session_name = cli\ncredential_source = Environment\n"
    )
    env = {"AWS_CONFIG_FILE": str(config), "AWS_ENDPOINT_URL_STS": served.urls[0], "HOME": str(tmp_path)}
    assert f"assumed-role/{ACCESS}/cli" in served.run("aws", "--profile=role", "sts", "get-caller-identity", env=env)
    served.run("aws", "--profile=role", "s3", "cp", config, "s3://lake/config", env=env)
    arguments = f"127.0.0.1:{site.key.port}", ACCESS, SECRET, polaris_policy("lake", "py")
    assert served.run(HOME / "all/bin/python", "-c", MINIO_PY, *arguments, env=env) == "data AccessDenied\n"
