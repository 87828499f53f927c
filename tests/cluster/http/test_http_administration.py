"""The API's routes for buckets, access keys and the cluster, compared with what an S3 client sees."""

import json
import re
import shlex
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from botocore.exceptions import ClientError

from devtools.harness.cluster import Cluster, wait_until
from p2pfs.access.access_keys import row_keys
from p2pfs.gateway.api import bucket_routes, cluster_routes, key_routes
from p2pfs.gateway.api.dispatch import ROUTES
from p2pfs.gateway.api.route_types import Route
from p2pfs.gateway.common.node_client import NodeClient
from p2pfs.ledger.rows import RowKey, Txn
from tests.cluster.buckets import boto, change, listed_keys, rows, serving
from tests.cluster.http.api_client import Api
from tests.cluster.http.http_client import http_request

OPEN = {
    "GET buckets": "read", "GET buckets/{bucket}": "read", "POST buckets": "store", "GET status": "read",
    "GET peers": "read", "GET transfers": "read", "GET cluster": "read", "GET doctor": "read", "GET drain": "read",
    "GET usage": "read", "GET activity": "read",
}
"""The routes that need less than the role admin."""


@pytest.fixture(scope="module")
def api(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Api]:
    folder = tmp_path_factory.mktemp("admin")
    with serving(folder, gateway__listen="127.0.0.1:0", gateway__anonymous="read") as cluster:
        yield Api(cluster[0])


@pytest.fixture(scope="module")
def s3(api: Api) -> Any:
    return boto(api.node)


def send(api: Api, method: str, path: str, status: int = 200, /, **body: Any) -> Any:
    return api.json(method, path, json.dumps(body).encode(), status)


def create(api: Api, name: str, **fields: Any) -> str:
    send(api, "POST", "buckets", 201, name=name, **fields)
    return f"buckets/{name}"


def s3_status(api: Api, access_key: str, secret_key: str, bucket: str) -> str:
    """Return `ok`, or the error code of a listing that is signed with this key."""
    try:
        boto(api.node, access_key, secret_key).list_objects_v2(Bucket=bucket)
    except ClientError as error:
        return str(error.response["Error"]["Code"])
    return "ok"


@pytest.mark.parametrize(
    "route", [*bucket_routes.ROUTES, *key_routes.ROUTES, *cluster_routes.ROUTES],
    ids=lambda route: f"{route.method} {route.path}",
)
def test_route_needs_its_role(api: Api, route: Route) -> None:
    roles = ["read", "store", "admin"]
    needed = roles.index(OPEN.get(f"{route.method} {route.path}", "admin"))
    path = re.sub("{.*}", "nothing", route.path) + "?unknown=1"  # so that an admitted request changes nothing
    statuses = [api.request(route.method, path, role=role).status for role in roles]
    assert statuses == [403] * needed + [400] * (3 - needed)
    assert http_request(api.url + path, route.method).status == (403 if needed else 400)


def test_a_cookie_changes_nothing_from_another_origin(api: Api) -> None:
    own = api.url.removesuffix("/api/v1/")
    cookie = f"p2pfs-{own.rpartition(':')[2]}={api.node.cli('token', '--role=admin').stdout.strip()}"
    for route in (it for it in ROUTES if it.method != "GET"):
        url = api.url + re.sub("{.*}", "nothing", route.path) + "?unknown=1"
        origins = ({"Origin": own}, {}, {"Origin": "null"}, {"Origin": "http://127.0.0.1:1"})
        statuses = [http_request(url, route.method, Cookie=cookie, **it).status for it in origins]
        assert statuses == [400, 403, 403, 403], route.path


def test_bucket_is_created_counted_and_deleted_only_when_empty(api: Api, s3: Any) -> None:
    path = create(api, "first")
    send(api, "POST", "buckets", 409, name="first")
    assert "lowercase" in send(api, "POST", "buckets", 400, name="First")["message"]
    s3.put_object(Bucket="first", Key="a", Body=b"12345")
    assert send(api, "PUT", f"{path}/quota", bytes=4)["lost"]
    assert [api.json("GET", path)[name] for name in ("objects", "bytes", "quota")] == [1, 5, 4]
    with pytest.raises(ClientError, match="QuotaExceeded"):
        s3.put_object(Bucket="first", Key="b", Body=b"1")
    api.json("DELETE", f"{path}?dry_run=true", status=409)
    api.json("DELETE", path, status=409)
    s3.delete_object(Bucket="first", Key="a")
    assert "quota" in api.json("DELETE", f"{path}?dry_run=true")["lost"][1]
    s3.head_bucket(Bucket="first")
    api.json("DELETE", path)
    api.json("GET", path, status=404)


@pytest.mark.parametrize("body", [
    b"{", b"[]", b"{}", b'{"name": 1}', b'{"name": "abc", "other": 1}', b'{"name": "abc", "name": "abd"}',
    b'{"name": "abc", "lock": 1}', b'{"name": "\\ud800"}', b"[" * 100_000,
], ids=lambda body: body[:40].decode())
def test_malformed_body_is_refused(api: Api, body: bytes) -> None:
    api.json("POST", "buckets", body, 400)


def test_uploads_and_restored_versions_follow_the_default_encryption(api: Api, s3: Any) -> None:
    path = create(api, "secret", lock=True)
    old = s3.put_object(Bucket="secret", Key="old", Body=b"old")["VersionId"]
    send(api, "PUT", f"{path}/encryption", 400, algorithm="AES256", key="default")
    assert "master key" in send(api, "PUT", f"{path}/encryption", 400, algorithm="aws:kms", key="missing")["message"]
    planned = send(api, "PUT", f"{path}/encryption?dry_run=true", algorithm="AES256")
    assert planned["lost"] and planned["bucket"]["encryption"] == {"algorithm": "off", "key": None}
    assert send(api, "PUT", f"{path}/encryption", algorithm="AES256")["bucket"]["encryption"]["algorithm"] == "AES256"
    assert api.json("PUT", "content?path=s3://secret/new", b"new", 201)["size"] == 3
    send(api, "POST", "recover", paths=["s3://secret/old"], version=old)
    for key in ("old", "new"):
        got = s3.get_object(Bucket="secret", Key=key)
        assert (got["ServerSideEncryption"], got["Body"].read()) == ("AES256", key.encode())
    assert send(api, "PUT", f"{path}/encryption", algorithm="off")["lost"]
    assert "ServerSideEncryption" not in s3.put_object(Bucket="secret", Key="plain")


def test_versioning_and_lock_follow_the_rules_of_s3(api: Api, s3: Any) -> None:
    path = create(api, "locked")
    send(api, "PUT", f"{path}/lock", 409)
    send(api, "PUT", f"{path}/versioning", status="enabled")
    assert s3.get_bucket_versioning(Bucket="locked")["Status"] == "Enabled"
    for wrong in ({"days": 1}, {"mode": "GOVERNANCE"}, {"mode": "GOVERNANCE", "days": 0}, {"mode": "x", "days": 1}):
        send(api, "PUT", f"{path}/lock", 400, **wrong)
    dry = send(api, "PUT", f"{path}/lock?dry_run=true", mode="COMPLIANCE", years=1)
    assert dry["bucket"]["lock"] is None and "Nobody" in dry["lost"][1]
    send(api, "PUT", f"{path}/lock", mode="GOVERNANCE", days=2)
    rule = s3.get_object_lock_configuration(Bucket="locked")["ObjectLockConfiguration"]["Rule"]
    assert rule == {"DefaultRetention": {"Mode": "GOVERNANCE", "Days": 2}}
    send(api, "PUT", f"{path}/versioning", 409, status="suspended")
    assert api.json("GET", create(api, "born-locked", lock=True))["versioning"] == "enabled"


def test_public_replaces_a_policy_only_on_request(api: Api, s3: Any) -> None:
    path, url = create(api, "site"), f"{s3.meta.endpoint_url}/site"
    s3.put_object(Bucket="site", Key="a", Body=b"a")
    assert send(api, "PUT", f"{path}/access", access="public")["bucket"]["access"] == "public"
    wait_until(lambda: http_request(f"{url}/a").status == 200, 30, "the object is public")
    assert http_request(url).status == 403
    send(api, "PUT", f"{path}/access", access="private")
    assert http_request(f"{url}/a").status == 403
    policy = json.dumps({"Statement": [
        {"Effect": "Deny", "Principal": "*", "Action": "s3:GetObject", "Resource": "arn:aws:s3:::site/*"},
    ]})
    s3.put_bucket_policy(Bucket="site", Policy=policy)
    for access in ("public", "private"):
        send(api, "PUT", f"{path}/access", 409, access=access)
    assert policy in send(api, "PUT", f"{path}/access?dry_run=true", access="public", replace=True)["lost"][0]
    assert s3.get_bucket_policy(Bucket="site")["Policy"] == api.json("GET", path)["policy"] == policy
    assert api.json("GET", path, role="store")["policy"] is None
    s3.put_public_access_block(Bucket="site", PublicAccessBlockConfiguration={"BlockPublicPolicy": True})
    send(api, "PUT", f"{path}/access", 409, access="public", replace=True)
    assert send(api, "PUT", f"{path}/access", access="private", replace=True)["bucket"]["policy"] is None


def test_anonymous_reader_pages_past_restricted_buckets(api: Api, s3: Any) -> None:
    for name in ("z-1", "z-2", "z-3", "z-4"):
        create(api, name)
    for name in ("z-2", "z-4"):
        s3.put_public_access_block(Bucket=name, PublicAccessBlockConfiguration={"BlockPublicAcls": True})
    pages = [json.loads(http_request(f"{api.url}buckets?limit=1&after={after}").body) for after in ("z", "z-1")]
    assert [([it["name"] for it in page["buckets"]], page["next"]) for page in pages] == [
        (["z-1"], "z-1"), (["z-3"], None),
    ]
    assert http_request(f"{api.url}buckets/z-2").status == 404
    assert len(api.json("GET", "buckets?after=z", role="read")["buckets"]) == 4


def test_lifecycle_rules_change_one_at_a_time(api: Api, s3: Any) -> None:
    path = f"{create(api, 'logs')}/lifecycle"
    theirs = {"ID": "theirs", "Prefix": "x", "Status": "Disabled", "Expiration": {"ExpiredObjectDeleteMarker": True}}
    s3.put_bucket_lifecycle_configuration(Bucket="logs", LifecycleConfiguration={"Rules": [theirs]})
    for wrong in ({}, {"expire_days": 0}, {"expire_days": 1, "expire_date": "2030-01-31"}, {"expire_date": "soon"},
                  {"expire_days": 1, "prefix": "\0"}, {"noncurrent_kept": 0}):
        send(api, "POST", path, 400, **wrong)
    added = send(api, "POST", path, id="ours", expire_date="2030-01-31", noncurrent_days=3)["bucket"]["lifecycle"][1]
    assert (added["expire_date"], added["noncurrent_days"]) == ("2030-01-31", 3)
    assert "permanently" in send(api, "POST", path, id="ours", prefix=" <a>&", expire_days=7)["lost"][0]
    ours = {"ID": "ours", "Filter": {"Prefix": " <a>&"}, "Status": "Enabled", "Expiration": {"Days": 7}}
    assert s3.get_bucket_lifecycle_configuration(Bucket="logs")["Rules"] == [theirs, ours]
    api.json("DELETE", f"{path}?id=ours")
    api.json("DELETE", f"{path}?id=ours", status=404)
    assert s3.get_bucket_lifecycle_configuration(Bucket="logs")["Rules"] == [theirs]


def test_filtered_rules_set_the_expiration_header(api: Api, s3: Any) -> None:
    path = f"{create(api, 'filtered')}/lifecycle"
    fields = {"id": "a b", "expire_date": "2100-01-01", "tags": [{"key": "k", "value": "v"}], "smaller_than_bytes": 4}
    (rule,) = send(api, "POST", path, **fields)["bucket"]["lifecycle"]
    assert fields.items() <= rule.items() and rule["is_enabled"]
    (stored,) = s3.get_bucket_lifecycle_configuration(Bucket="filtered")["Rules"]
    assert stored["Filter"] == {"And": {"Tags": [{"Key": "k", "Value": "v"}], "ObjectSizeLessThan": 4}}
    send(api, "POST", path, 400, **fields, abort_days=1)
    expiry, at = 'expiry-date="Fri, 01 Jan 2100 00:00:00 GMT", rule-id="a%20b"', {"Bucket": "filtered", "Key": "a"}
    assert "Expiration" not in s3.put_object(**at, Body=b"1234", Tagging="k=v")
    assert s3.put_object(**at, Body=b"123", Tagging="k=v", ServerSideEncryption="AES256")["Expiration"] == expiry
    assert s3.head_object(**at)["Expiration"] == expiry
    assert s3.copy_object(Bucket="filtered", Key="b", CopySource=at)["Expiration"] == expiry
    s3.delete_object_tagging(**at)
    assert "Expiration" not in s3.head_object(**at)


def test_older_rule_keeps_its_meaning_until_it_is_put_again(api: Api, s3: Any) -> None:
    rule = {"id": "old", "prefix": "", "is_enabled": True, "old_kept": 2}
    change(api.node, (RowKey("bucket", "", "older"), {"at": 1, "lifecycle": [rule]}))
    path = "buckets/older/lifecycle"
    assert send(api, "POST", path, abort_days=1)["bucket"]["lifecycle"][0]["noncurrent_kept"] is None
    response = send(api, "POST", path, id="old", noncurrent_kept=2)
    assert response["bucket"]["lifecycle"][0]["noncurrent_kept"] == 2
    assert "permanently within minutes, except the 2 newest" in response["lost"][0]
    stored = s3.get_bucket_lifecycle_configuration(Bucket="older")["Rules"][0]
    assert stored["NoncurrentVersionExpiration"] == {"NewerNoncurrentVersions": 2}


def test_rule_of_a_newer_version_is_kept(api: Api) -> None:
    rule = {"id": "new", "prefix": "", "is_enabled": False, "expire_days": 1, "tag": "a"}
    change(api.node, (RowKey("bucket", "", "newer"), {"at": 1, "lifecycle": [rule]}))
    send(api, "POST", "buckets/newer/lifecycle", 409, id="new", expire_days=1)
    send(api, "POST", "buckets/newer/lifecycle", abort_days=1)
    (row,) = (it for it in rows(api.node, "bucket") if it.row_key.key == "newer")
    assert json.loads(row.value or "")["lifecycle"][0] == rule


def test_redundancy_is_the_parity_setting(api: Api) -> None:
    path = f"{create(api, 'plain')}/redundancy"
    send(api, "PUT", path, 409, setting="4+2")
    assert send(api, "PUT", path, setting="off", convert=True)["bucket"]["redundancy"]["setting"] == "off"
    assert api.node.json("s3", "parity", "plain")[0]["setting"] == "off"


def test_key_opens_its_buckets_until_it_is_revoked(api: Api) -> None:
    for name in ("one", "two", "three"):
        create(api, name)
    for wrong in ({"buckets": [""]}, {"buckets": ["one,two"]}, {"expires_s": 0}, {"name": "a\n"}, {"role": "root"}):
        send(api, "POST", "keys", 400, **wrong)
    new = send(api, "POST", "keys", 201, name="Zoë's laptop", buckets=["two", "one"], expires_s=3600)
    key, secret = new["key"]["access_key"], new["secret_key"]
    assert new["endpoint"] == f"http://{api.node.options['s3.listen']}"
    assert all(any(word.endswith(f"={secret}") for word in shlex.split(it)) for it in new["snippets"].values())
    assert '\naws --endpoint-url "$AWS_ENDPOINT_URL" s3 ls' in new["snippets"]["aws"]
    assert [s3_status(api, key, secret, it) for it in ("one", "two", "three")] == ["ok", "ok", "AccessDenied"]
    assert [it["Name"] for it in boto(api.node, key, secret).list_buckets()["Buckets"]] == ["one", "two"]
    assert "Zoë's laptop" in api.json("DELETE", f"keys/{key}?dry_run=true")["lost"][0]
    listed = api.json("GET", "keys")
    assert new["key"] in [it | {"last_used": None} for it in listed["keys"]] and secret not in json.dumps(listed)
    api.json("DELETE", f"keys/{key}")
    assert key not in json.dumps(api.json("GET", "keys"))


def test_key_for_several_buckets_copies_and_signs_only_for_them(api: Api, s3: Any) -> None:
    for name in ("from", "into", "other"):
        create(api, name)
        s3.put_object(Bucket=name, Key="a", Body=b"1")
    new = send(api, "POST", "keys", 201, role="admin", buckets=["from", "into"], expires_s=3600)
    limited = boto(api.node, new["key"]["access_key"], new["secret_key"])
    limited.copy_object(Bucket="into", Key="b", CopySource="from/a")
    upload = limited.create_multipart_upload(Bucket="into", Key="c")["UploadId"]
    for denied in (
        lambda: limited.copy_object(Bucket="into", Key="b", CopySource="other/a"),
        lambda: limited.copy_object(Bucket="other", Key="b", CopySource="from/a"),
        lambda: limited.upload_part_copy(Bucket="into", Key="c", UploadId=upload, PartNumber=1, CopySource="other/a"),
        lambda: limited.delete_objects(Bucket="other", Delete={"Objects": [{"Key": "a"}]}),
        lambda: limited.create_bucket(Bucket="fourth"),
    ):
        with pytest.raises(ClientError, match="AccessDenied"):
            denied()
    urls = [limited.generate_presigned_url("get_object", {"Bucket": it, "Key": "a"}) for it in ("from", "other")]
    assert [http_request(it).status for it in urls] == [200, 403]


def test_key_expires_while_it_is_cached(api: Api) -> None:
    create(api, "brief")
    (new,) = api.node.json("s3", "key", "new", "--expires=2s")
    wait_until(
        lambda: s3_status(api, new["access_key"], new["secret_key"], "brief") == "InvalidAccessKeyId", 30, "it expires"
    )
    assert {it["access_key"] for it in api.json("GET", "keys")["keys"] if it["is_expired"]} == {new["access_key"]}


def test_the_restic_example_names_the_locks_of_its_repository(api: Api) -> None:
    new = send(api, "POST", "keys", 201, role="backup", buckets=["one"], prefix="laptop")
    api.json("DELETE", f"keys/{new['key']['access_key']}")
    assert all(it in new["snippets"]["restic"] for it in ("/one/laptop/restic\n", " one/laptop/restic/locks/* "))


def test_key_of_the_command_line_keeps_its_limits_in_a_backup(api: Api, tmp_path: Path) -> None:
    assert api.node.cli("s3", "key", "new", "--bucket=,", check=False).returncode == 2
    (new,) = api.node.json("s3", "key", "new", "--name=nightly", "--bucket=s3://bbb/, aaa", "--expires=9d")
    before = listed_keys(api.node)
    assert re.search(r"store +aaa,bbb +\S+ +\d{4}\S+Z +nightly\n", api.node.cli("s3", "key", "ls").stdout)
    api.node.cli("s3", "export", "--metadata-only", str(tmp_path / "backup"))
    with NodeClient(str(api.node.control)) as gateway:  # the row is lost, and the key is not revoked
        gateway.ledger.change(Txn(tuple((it, None) for it in row_keys(new["access_key"]))))
    assert listed_keys(api.node) != before
    api.node.cli("s3", "import", str(tmp_path / "backup"))
    assert listed_keys(api.node) == before
    assert s3_status(api, new["access_key"], new["secret_key"], "aaa") == "NoSuchBucket"


def test_old_key_with_a_comma_stays_useless(api: Api) -> None:
    create(api, "old")
    value = {"role": "store", "bucket": "old,older", "at": 1, "secret": "open:secret-key"}
    change(api.node, (RowKey("key", "", "OLDKEY"), value))
    assert s3_status(api, "OLDKEY", "secret-key", "old") == "AccessDenied"


def test_node_actions_name_their_node(api: Api) -> None:
    cluster = api.json("GET", "cluster")
    assert (cluster["leader"], cluster["nodes"][0]["raft_role"]) == (cluster["node"], "leader")
    for method, path in (("POST", "scrub"), ("POST", "drain"), ("DELETE", "drain")):
        api.json(method, f"{path}?node=other", status=409)
    api.json("POST", f"scrub?node={cluster['node_id']}", status=202)
    assert "add a node" in api.json("POST", "drain?dry_run=true", status=503)["message"]
    api.json("DELETE", f"peers/{cluster['node_id']}?dry_run=true", status=409)


@pytest.mark.slow
def test_invite_drain_and_forget(tmp_path: Path) -> None:
    with Cluster(tmp_path, 2, gateway__listen="127.0.0.1:0", cluster__replicas="1", cluster__write_quorum="1") as nodes:
        api, other = Api(nodes[0]), Api(nodes[1])
        other_id = other.json("GET", "cluster")["node_id"]
        assert f"{api.json('GET', 'doctor')['consoles'][other_id]}api/v1/" == other.url
        invitation = send(api, "POST", "invitations", 201, once=True)
        assert invitation["token"] in invitation["command"]
        for method, path, is_draining in (("POST", "?dry_run=true", False), ("POST", "", True), ("DELETE", "", False)):
            api.json(method, f"drain{path}")
            assert [api.json("GET", "drain")["is_draining"] for _ in range(2)] == [is_draining] * 2
        nodes[1].kill()
        wait_until(lambda: api.request("DELETE", f"peers/{other_id}?dry_run=true").status == 200, 60, "it is dead")
        assert any(it["what"] == "it is dead" for it in api.json("GET", "doctor")["findings"])
        api.json("DELETE", f"peers/{other_id}")
        assert len(api.json("GET", "cluster")["nodes"]) == 1
