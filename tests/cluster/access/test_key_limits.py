"""Access keys with a prefix or the role `backup`, imported keys, and the record of a key's last use."""

import itertools
import json
import re
from collections import defaultdict
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from botocore.exceptions import ClientError

from devtools.harness.cluster import Node, wait_until
from devtools.harness.s3 import S3Client, post_form, send
from p2pfs import Client, errors
from p2pfs.access.access_keys import row_keys, use_row_key
from p2pfs.access.verbs import KEYSECRET, NOTE_KEY_USE, ByKey, SecretRequest
from p2pfs.cli.commands import s3_keys
from p2pfs.cli.output import Output
from p2pfs.gateway.common.node_client import NodeClient
from p2pfs.ledger.rows import RowKey, Txn
from p2pfs.setup import s3_quickstart
from tests.cluster.buckets import boto, change, read, rows, serving
from tests.unit.cli.runner import Runner, on_terminal

DENIED = "AccessDenied"
TAGS = {"TagSet": [{"Key": "a", "Value": "b"}]}
_numbers = itertools.count()


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Node]:
    with serving(tmp_path_factory.mktemp("keys")) as cluster:
        yield cluster[0]


@pytest.fixture(scope="module")
def admin(node: Node) -> Any:
    return boto(node)


@pytest.fixture
def bucket(admin: Any) -> str:
    admin.create_bucket(Bucket=(name := f"bucket-{next(_numbers)}"))
    return name


def port(node: Node) -> int:
    return int(node.options["s3.listen"].rpartition(":")[2])


def new_key(node: Node, **limits: Any) -> tuple[str, Any]:
    with Client(node.control) as client:
        key = client.new_access_key(**limits)
    return key.access_key, boto(node, key.access_key, key.secret_key, signature_version="s3v4")


def code(operation: Callable[..., Any], **arguments: Any) -> str:
    try:
        operation(**arguments)
    except ClientError as error:
        return str(error.response["Error"]["Code"])
    return "OK"


def post(node: Node, s3: Any, bucket: str, key: str) -> int:
    return post_form(port(node), f"/{bucket}", s3.generate_presigned_post(bucket, key)["fields"]).status


def start_upload(s3: Any, bucket: str, key: str, body: bytes = b"part") -> tuple[dict[str, Any], dict[str, Any]]:
    """Return the arguments that name a new upload with one part, and those that complete it."""
    name = {"Bucket": bucket, "Key": key, "UploadId": s3.create_multipart_upload(Bucket=bucket, Key=key)["UploadId"]}
    etag = s3.upload_part(**name, PartNumber=1, Body=body)["ETag"]
    return name, {**name, "MultipartUpload": {"Parts": [{"PartNumber": 1, "ETag": etag}]}}


def set_policy(admin: Any, bucket: str, access_key: str, *statements: tuple[str, str, str]) -> None:
    admin.put_bucket_policy(Bucket=bucket, Policy=json.dumps({"Statement": [
        {"Effect": effect, "Principal": {"AWS": access_key}, "Action": f"s3:{action}",
         "Resource": f"arn:aws:s3:::{bucket}{path}"} for effect, action, path in statements
    ]}))


def test_a_prefix_limits_objects_and_bucket_changes(node: Node, admin: Any, bucket: str) -> None:
    _, s3 = new_key(node, role="admin", bucket=f"{bucket},absent", prefix="app")
    for key in ("app", "app2/a", "app/a"):
        admin.put_object(Bucket=bucket, Key=key, Body=b"x")
    for key, expected, status in (("app/a", "OK", 200), ("app2/a", DENIED, 403), ("app", DENIED, 403)):
        for operation in (s3.get_object, s3.put_object, s3.get_object_tagging, s3.create_multipart_upload):
            assert code(operation, Bucket=bucket, Key=key) == expected
        assert code(s3.copy_object, Bucket=bucket, Key="app/copy", CopySource=f"{bucket}/{key}") == expected
        assert code(s3.copy_object, Bucket=bucket, Key=key, CopySource=f"{bucket}/app/copy") == expected
        upload, _ = start_upload(s3, bucket, "app/parts")
        assert code(s3.upload_part_copy, **upload, PartNumber=1, CopySource=f"{bucket}/{key}") == expected
        url = s3.generate_presigned_url("get_object", {"Bucket": bucket, "Key": key})
        assert send(port(node), "GET", url[url.index(f"/{bucket}") :]).status == status
        assert post(node, s3, bucket, key) == (204 if status == 200 else status)
    result = s3.delete_objects(Bucket=bucket, Delete={"Objects": [{"Key": "app/a"}, {"Key": "app2/a"}]})
    assert [[it["Key"] for it in result[name]] for name in ("Deleted", "Errors")] == [["app/a"], ["app2/a"]]
    assert [code(it, Bucket=bucket) for it in (s3.head_bucket, s3.get_bucket_location)] == ["OK"] * 2
    for operation in (s3.delete_bucket, s3.delete_bucket_policy, s3.get_bucket_policy, s3.delete_bucket_lifecycle):
        assert code(operation, Bucket=bucket) == DENIED
    assert [code(s3.create_bucket, Bucket=it) for it in (bucket, "absent")] == ["BucketAlreadyOwnedByYou", DENIED]
    assert [code(s3.head_object, Bucket=bucket, Key=it) for it in ("app", "app2/a")] == ["404", "403"]


def test_listings_are_narrowed_unless_a_policy_grants_more(node: Node, admin: Any, bucket: str) -> None:
    access_key, s3 = new_key(node, bucket=bucket, prefix="t/app/")
    admin.put_bucket_versioning(Bucket=bucket, VersioningConfiguration={"Status": "Enabled"})
    for key in ("a", "t/a", "t/app/1", "t/app/2", "t/app2", "z/a"):
        admin.put_object(Bucket=bucket, Key=key)
        admin.create_multipart_upload(Bucket=bucket, Key=key)
    for name, field, marker in (
        ("list_objects", "Contents", {"Marker": "a"}), ("list_objects_v2", "Contents", {"StartAfter": "a"}),
        ("list_object_versions", "Versions", {"KeyMarker": "a", "VersionIdMarker": "7" + "f" * 15}),
        ("list_multipart_uploads", "Uploads", {"KeyMarker": "a", "UploadIdMarker": "0" * 14}),
    ):
        listing = getattr(s3, name)
        pages = s3.get_paginator(name).paginate(Bucket=bucket, PaginationConfig={"PageSize": 1})
        assert [it["Key"] for page in pages for it in page[field]] == ["t/app/1", "t/app/2"]
        assert [it["Key"] for it in listing(Bucket=bucket, **marker)[field]] == ["t/app/1", "t/app/2"]
        for prefix, folder in (("", "t/"), ("t/", "t/app/"), ("t/app", "t/app/")):
            page = listing(Bucket=bucket, Prefix=prefix, Delimiter="/")
            assert (page.get(field), page["CommonPrefixes"]) == (None, [{"Prefix": folder}])
        assert code(listing, Bucket=bucket, Prefix="z/") == DENIED
    set_policy(admin, bucket, access_key,
               ("Allow", "ListBucket", ""), ("Allow", "GetObject", "/z/*"), ("Deny", "GetObject", "/t/app/2"))
    assert s3.list_objects_v2(Bucket=bucket)["KeyCount"] == 6
    assert len(s3.list_object_versions(Bucket=bucket)["Versions"]) == 2
    assert [code(s3.get_object, Bucket=bucket, Key=it) for it in ("z/a", "a", "t/app/2")] == ["OK", DENIED, DENIED]


@pytest.mark.parametrize("prefix", ["", "/", "/app", "app/*", "s3://b/app", "a\nb", " app", "a" * 1024])
def test_a_mistaken_prefix_is_refused(node: Node, prefix: str) -> None:
    with pytest.raises(errors.UsageError, match="prefix"):
        new_key(node, bucket="bucket", prefix=prefix)


@pytest.mark.parametrize("versioning", ["", "Enabled", "Suspended"])
def test_a_backup_key_only_adds(node: Node, admin: Any, bucket: str, versioning: str) -> None:
    _, s3 = new_key(node, role="backup")
    assert code(s3.delete_bucket, Bucket=bucket) == DENIED
    if versioning:
        admin.put_bucket_versioning(Bucket=bucket, VersioningConfiguration={"Status": versioning})
    name = {"Bucket": bucket, "Key": "a"}
    s3.put_object(**name, Body=b"first", Tagging="a=b")
    s3.put_object(Bucket=bucket, Key="b", Body=b"other")
    before = admin.list_object_versions(Bucket=bucket)["Versions"]
    s3.put_object(**name, Body=b"first", Tagging="a=b")  # a retry
    upload, completion = start_upload(s3, bucket, "a")
    assert {
        code(s3.put_object, **name, Body=b"other", Tagging="a=b"), code(s3.put_object, **name, Body=b"first"),
        code(s3.put_object, **name, Body=bytes(2 << 20)), code(s3.copy_object, **name, CopySource=f"{bucket}/b"),
        code(s3.complete_multipart_upload, **completion), code(s3.delete_object, **name),
        code(s3.delete_object, **name, VersionId=before[0]["VersionId"]), code(s3.delete_object_tagging, **name),
        code(s3.put_object_tagging, **name, Tagging=TAGS), code(s3.put_object_acl, **name, ACL="private"),
        code(s3.put_object_retention, **name, Retention={}), code(s3.delete_bucket_lifecycle, Bucket=bucket),
        s3.delete_objects(Bucket=bucket, Delete={"Objects": [{"Key": "a"}]})["Errors"][0]["Code"],
    } == {DENIED}
    assert post(node, s3, bucket, "a") == 403
    s3.abort_multipart_upload(**upload)
    assert admin.list_object_versions(Bucket=bucket)["Versions"] == before


def test_a_backup_key_keeps_a_null_version_behind_a_delete_marker(node: Node, admin: Any, bucket: str) -> None:
    admin.put_object(Bucket=bucket, Key="a", Body=b"old")
    admin.put_bucket_versioning(Bucket=bucket, VersioningConfiguration={"Status": "Enabled"})
    admin.delete_object(Bucket=bucket, Key="a")
    admin.put_bucket_versioning(Bucket=bucket, VersioningConfiguration={"Status": "Suspended"})
    assert code(new_key(node, role="backup")[1].put_object, Bucket=bucket, Key="a") == DENIED
    assert read(admin, bucket, "a", VersionId="null") == b"old"


def test_a_backup_key_retries_an_encrypted_upload(node: Node, bucket: str) -> None:
    _, s3 = new_key(node, role="backup")
    name = {"Bucket": bucket, "Key": "a"}
    codes = [code(s3.put_object, **name, Body=it, ServerSideEncryption="AES256") for it in (b"one", b"one", b"two")]
    assert [*codes, code(s3.put_object, **name, Body=b"one")] == ["OK", "OK", DENIED, DENIED]


def test_one_of_racing_backup_writers_succeeds(node: Node, bucket: str) -> None:
    _, s3 = new_key(node, role="backup")
    with ThreadPoolExecutor(8) as threads:
        codes = list(threads.map(lambda it: code(s3.put_object, Bucket=bucket, Key="a", Body=bytes([it])), range(8)))
    assert sorted(codes) == [DENIED] * 7 + ["OK"]
    assert read(s3, bucket, "a") == bytes([codes.index("OK")])


def test_a_backup_key_changes_only_its_own_uploads(node: Node, admin: Any, bucket: str) -> None:
    (_, s3), (_, other) = (new_key(node, role="backup") for _ in range(2))
    for owner in (admin, other):
        upload, completion = start_upload(owner, bucket, "a")
        assert code(s3.upload_part, **upload, PartNumber=1) == code(s3.abort_multipart_upload, **upload) == DENIED
        assert code(s3.complete_multipart_upload, **completion) == DENIED
    for _ in range(2):  # the second one is a retry
        s3.complete_multipart_upload(**start_upload(s3, bucket, "a")[1])
    assert "initiator" not in str(rows(node, "object", bucket))


def test_a_policy_lets_a_backup_key_replace_its_locks(node: Node, admin: Any, bucket: str) -> None:
    access_key, s3 = new_key(node, role="backup", bucket=bucket)
    set_policy(admin, bucket, access_key, ("Allow", "DeleteObject", "/locks/*"), ("Allow", "PutObject", "/*"))
    for key, expected in (("locks/1", "OK"), ("data/1", DENIED)):
        s3.put_object(Bucket=bucket, Key=key)
        assert code(s3.put_object, Bucket=bucket, Key=key, Body=b"new") == expected
        assert code(s3.delete_object, Bucket=bucket, Key=key) == expected


def test_import_last_use_and_backup(node: Node, bucket: str, tmp_path: Path) -> None:
    def listed() -> Any:
        with Client(node.control) as client:
            return next(it for it in client.access_keys() if it.access_key == "kept")._asdict()

    def use_rows() -> list[Any]:
        return [it for it in rows(node, "key-use") if it.row_key.key == "kept"]

    text = '{"accessKey": "kept", "secretKey": "the-old-secret", "name": "loki", "expiration": "2099-01-01T00:00:00Z"}'
    done = node.cli("--json", "s3", "key", "import", f"--bucket={bucket}", "--prefix=a", "--role=backup", input=text)
    assert "the-old-secret" not in done.stdout and json.loads(done.stdout)["region"] == "p2pfs"
    assert "already" in node.cli("s3", "key", "import", input=text.replace("old", "new"), check=False).stderr
    assert S3Client([port(node)], "the-new-secret", "kept")("GET", f"/{bucket}").status == 403
    assert (listed()["name"], round(listed()["expires"], -2), listed()["last_used"]) == ("loki", 4070908800, None)

    assert S3Client([port(node)], "the-old-secret", "kept")("GET", f"/{bucket}").status == 200
    wait_until(lambda: listed()["last_used"], 30, "the use is recorded")
    before, recorded = listed(), use_rows()
    with NodeClient(str(node.control)) as gateway:
        gateway.transport.call(NOTE_KEY_USE, ByKey("kept"))
        assert use_rows() == recorded and not gateway.transport.call(KEYSECRET, SecretRequest("kept")).is_use_due

    node.cli("s3", "export", "--metadata-only", str(tmp_path / "backup"))
    with NodeClient(str(node.control)) as gateway:  # the rows are lost, and the key is not revoked
        gateway.ledger.change(Txn(tuple((it, None) for it in (*row_keys("kept"), use_row_key("kept")))))
    node.cli("s3", "import", str(tmp_path / "backup"))
    assert listed() == before
    with NodeClient(str(node.control)) as gateway:
        gateway.ledger.change(Txn(((recorded[0].row_key, recorded[0].value),)))
    node.cli("s3", "key", "rm", "kept")
    assert not use_rows()


def test_piped_key_ls_ends_with_the_name(node: Node) -> None:
    unnamed, named = (new_key(node, name=name)[0] for name in ("", "two words"))
    lines = {line.split()[0]: line.split()[4:] for line in node.cli("s3", "key", "ls").stdout.splitlines()}
    assert lines["ACCESS"] == ["MADE", "EXPIRES", "NAME"]
    assert (lines[unnamed], lines[named]) == (["never"], ["never", "two", "words"])


def test_key_ls_shows_the_last_use_on_a_terminal(
    node: Node, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    access_key, _ = new_key(node, name="idle")
    monkeypatch.setattr("sys.stdout.isatty", lambda: True)
    with Client(node.control) as client:
        call: Any = SimpleNamespace(client=client, options=defaultdict(bool), output=Output(False, False))
        s3_keys.key(call)
    assert re.search(rf"EXPIRES +LAST USED +NAME\n.*{access_key}[^\n]* no record +idle", capsys.readouterr().out, re.S)


def test_key_new_says_what_a_pipe_does_not_get(node: Node, tmp_path: Path) -> None:
    run = Runner(SimpleNamespace(address=str(node.control)), tmp_path)  # type: ignore[arg-type]
    _, shown, piped = on_terminal(run, "s3", "key", "new")
    assert [it.partition(b"=")[0] for it in piped.split()] == [b"AWS_ACCESS_KEY_ID", b"AWS_SECRET_ACCESS_KEY"]
    assert f"clients also need: export AWS_ENDPOINT_URL=http://127.0.0.1:{port(node)} AWS_DEFAULT_REGION=p2pfs" in shown


def test_the_quick_start_keeps_a_restricted_key(node: Node) -> None:
    new_key(node, role="backup", access_key="root", secret_key="the-secret")
    config: Any = SimpleNamespace(control_path=node.control, node=node, gateway=SimpleNamespace(listen=""))
    assert s3_quickstart.provision(config, s3_quickstart.S3Settings("root", "the-secret")).access_key == "root"
    assert code(boto(node, "root", "the-secret").delete_bucket, Bucket="absent") == DENIED


@pytest.mark.parametrize(("count", "buckets"), [(2500, 1), (400, 50)])
def test_all_keys_are_listed(node: Node, count: int, buckets: int) -> None:
    row_keys = [RowKey("limited-key" if it % 10 else "key", "", f"many-{it:04}") for it in range(count)]
    names = ",".join(f"b{it:062}" for it in range(buckets))

    def write(value: dict[str, Any] | None) -> None:
        for start in range(0, count, step := 50 if buckets > 1 else 500):
            change(node, *((it, value) for it in row_keys[start : start + step]))

    write({"role": "read", "bucket": names, "at": 1, "secret": "open:x"})
    with Client(node.control) as client:
        listed = [it.access_key for it in client.access_keys() if it.access_key.startswith("many-")]
    write(None)
    assert listed == [it.key for it in row_keys]


@pytest.mark.slow
def test_a_use_is_recorded_with_a_node_down_and_reaches_it(tmp_path: Path) -> None:
    with serving(tmp_path, 3) as cluster:
        cluster[2].kill()
        boto(cluster[0]).list_buckets()
        wait_until(lambda: cluster[1].json("s3", "key", "ls")[0]["last_used"], 60, "the use is recorded")
        cluster[2].start()
        assert cluster[2].json("s3", "key", "ls") == cluster[1].json("s3", "key", "ls")
