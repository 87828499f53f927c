"""`p2pfs-cli apply`, compared with what boto3 makes of the same settings."""

import json
import os
import shutil
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest
from botocore.exceptions import ClientError

from devtools.harness.cluster import NODE, clean_environment, free_port, wait_until
from devtools.harness.s3 import SECRET
from p2pfs import Client, errors
from tests.cluster.buckets import boto, read, rows, serving

DOCUMENTS = {
    "cors": ("put_bucket_cors", "CORSConfiguration", {"CORSRules": [{
        "AllowedOrigins": ["https://a.example", "https://b.example"], "AllowedMethods": ["GET"],
        "AllowedHeaders": ["*"], "ExposeHeaders": ["ETag"], "MaxAgeSeconds": 60,
    }]}),
    "lifecycle": ("put_bucket_lifecycle_configuration", "LifecycleConfiguration", {"Rules": [
        {"ID": "a", "Status": "Enabled", "Expiration": {"Days": 3},
         "Filter": {"And": {"Prefix": "<ä #&>/", "Tags": [{"Key": "a", "Value": "b"}, {"Key": "c", "Value": ""}]}}},
        {"ID": "b", "Status": "Disabled", "Filter": {}, "Expiration": {"ExpiredObjectDeleteMarker": True}},
    ]}),
    "website": ("put_bucket_website", "WebsiteConfiguration", {
        "IndexDocument": {"Suffix": "index.html"}, "ErrorDocument": {"Key": "404.html"},
        "RoutingRules": [{"Condition": {"KeyPrefixEquals": "a/"}, "Redirect": {"ReplaceKeyPrefixWith": "b/"}}],
    }),
    "notifications": ("put_bucket_notification_configuration", "NotificationConfiguration", {"QueueConfigurations": [{
        "Id": "a", "QueueArn": "arn:p2pfs:sqs::hook:webhook", "Events": ["s3:ObjectCreated:*"],
        "Filter": {"Key": {"FilterRules": [{"Name": "prefix", "Value": "a+b/"}]}},
    }]}),
    "tags": ("put_bucket_tagging", "Tagging", {"TagSet": [{"Key": "a", "Value": "b"}, {"Key": "c", "Value": "d"}]}),
}


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    with serving(tmp_path_factory.mktemp("apply"), **{"s3.webhooks": "hook discard"}) as cluster:
        yield cluster[0]


@pytest.fixture
def file(tmp_path):
    def write(text, encoding="utf-8"):
        (tmp_path / "secret").write_text(f"{SECRET}\r\n", encoding)
        (tmp_path / "buckets.ini").write_text(text, encoding)
        return str(tmp_path / "buckets.ini")

    return write


def apply(node, path, **options):
    with Client(str(node.control)) as client:
        return {it.name: (it.outcome, *it.changes) for it in client.apply(path, **options)}


def stored(node):
    return {it.row_key.key: json.loads(it.value) | {"at": 0} for it in rows(node, "bucket")}


def test_settings_are_stored_as_through_s3_and_removed_by_none(node, file):
    s3 = boto(node)
    s3.create_bucket(Bucket="by-sdk")
    for method, argument, document in DOCUMENTS.values():
        getattr(s3, method)(Bucket="by-sdk", **{argument: document})
    path = file("[bucket by.file]\n" + "".join(f"{name} = {json.dumps(it[2])}\n" for name, it in DOCUMENTS.items()))
    assert apply(node, path)["by.file"][0] == "created"
    assert stored(node)["by.file"] == stored(node)["by-sdk"] and stored(node)["by-sdk"].keys() >= DOCUMENTS.keys()
    assert apply(node, path) == {"by.file": ("unchanged",)}
    apply(node, file("[bucket by.file]\n" + "".join(f"{it} = none\n" for it in DOCUMENTS if it != "tags")))
    assert stored(node)["by.file"] == {"at": 0, "tags": {"a": "b", "c": "d"}} and "by-sdk" in stored(node)


def test_a_new_cluster_gets_all_after_a_dry_run_that_changes_nothing(tmp_path, file):
    (tmp_path / "policy.json").write_text(json.dumps({"Statement": [{
        "Effect": "Deny", "Principal": {"AWS": "app"}, "Action": "s3:PutObject", "Resource": "arn:aws:s3:::one/no/*",
    }]}))
    path = file(
        "[key app]\r\nbuckets = one, two\r\nsecret_file = secret\r\n[bucket two]\r\n[bucket one]\r\nquota = 1MiB\r\n"
        "lock = Governance 30d\r\nencryption = on\r\nparity = off\r\npolicy_file = policy.json\r\n"
        'lifecycle = {"Rules": [{"Status": "Enabled",\r\n  "Filter": {}, "Expiration": {"Days": 90}}]}\r\n',
        "utf-8-sig",
    )
    with serving(tmp_path, with_key=False) as (node,):
        planned = node.cli("apply", "--dry-run", path).stdout
        assert "key app: would be created\n  buckets = one, two\n  secret = (hidden)\n" in planned
        assert node.status()["ledger"] is None
        assert node.cli("apply", path).stdout == planned.replace("would be ", "")
        assert {it["outcome"] for it in node.json("apply", path)} == {"unchanged"}
        s3 = boto(node, "app")
        assert s3.put_object(Bucket="one", Key="a", Body=b"a")["ServerSideEncryption"] == "AES256"
        assert s3.head_object(Bucket="one", Key="a")["ObjectLockMode"] == "GOVERNANCE"
        with pytest.raises(ClientError, match="AccessDenied"):
            s3.put_object(Bucket="one", Key="no/a")
        assert stored(node)["one"]["quota"] == 2**20 and node.json("s3", "parity", "one")[0]["setting"] == "off"
        for setting in ("lock", "versioning"):
            assert node.cli("apply", file(f"[bucket one]\n{setting} = off"), check=False).returncode == 2


def test_a_key_keeps_the_limits_that_the_file_does_not_name(node, file):
    def key():
        (it,) = [it for it in node.json("s3", "key", "ls") if it["access_key"] == "kept"]
        return it["role"], it["bucket"], it["prefix"]

    apply(node, file("[key kept]\nrole = read\nbuckets = one\nprefix = a\nsecret_file = secret"))
    assert apply(node, file("[key kept]\nprefix = a/")) == {"kept": ("unchanged",)} and key() == ("read", "one", "a/")
    assert apply(node, file("[key kept]\nbuckets = *\nprefix = none"))["kept"][0] == "changed"
    assert key() == ("read", "", "") and boto(node, "kept").list_buckets()


@pytest.mark.parametrize(("text", "message"), [
    ("[bucket Bad]", "not a valid bucket name"), ("[bucket two]\nquota =", "line 3: quota is empty"),
    ("[bucket two]\nversioning = off\nlock = on", "needs versioning"), ("[bucket two]\nqouta = 1", "mean quota"),
    ("[bucket two]\nencryption = absent", "absent"), ("[bucket two]\npolicy = private", "public, none or the JSON"),
    ('[bucket two]\nlifecycle = {"Rules": [{"Filter": {"Prefix": null}}]}', "Prefix is not valid"),
    ('[bucket two]\nlifecycle = {"Rules": [{"Filter": {"prefix": "a"}}]}', "prefix"),
    ('[bucket two]\ncors = {"CORSRules": [], "CORSRules": []}', "twice"), ('[bucket "untouched"]', "two sections"),
    ('[bucket two]\nlifecycle = {"Rules": [{"Filter": "logs/"}]}', "Filter is not valid"),
    ('[bucket two]\nlifecycle = {"Rules": [{"Filter": {"Prefix": {}}}]}', "Prefix is not valid"),
    ("[key new]", "needs a secret_file"), (f"[key new]\nsecret_file = {SECRET}", "cannot read secret_file of"),
    (f"[key new]\nsecret = {SECRET}", "mean secret_file"), ("[key new]\nsecret_file = secret\nrole = boss", "role"),
    ("[key new]\nprefix = a # b", "a line of its own"),
])
def test_a_mistake_is_named_before_any_change(node, file, text, message):
    with pytest.raises(errors.ConfigError, match=message) as caught:
        apply(node, file(f"[bucket untouched]\n{text}"))
    assert "untouched" not in stored(node) and SECRET not in str(caught.value)


def test_a_dry_run_says_what_would_be_lost(node, file):
    def rule(id):
        return json.dumps({"Rules": [{"ID": id, "Status": "Enabled", "Prefix": f"{id}/", "Expiration": {"Days": 7}}]})

    path = file(f"[bucket risky]\nlifecycle = {rule('a')}\n[key wider]\nrole = read\nsecret_file = secret")
    assert "! Objects under a/ older than 7 days will be deleted permanently" in node.cli("apply", path).stdout
    assert "!" not in node.cli("apply", path).stdout
    planned = node.cli("apply", "--dry-run", file(
        f"[bucket risky]\nlifecycle = {rule('b')}\nlock = compliance 1y\npolicy = public\n[key wider]\nrole = admin"
    )).stdout
    for text in ("never be turned off", "not even an admin", "without a key", "rule a will be removed", "role = read"):
        assert text in planned


def test_a_server_names_a_mistake_in_its_file_and_applies_the_corrected_one(tmp_path, file):
    def output(text, last):
        with (log := tmp_path / "log").open("w") as out, subprocess.Popen([
            sys.executable, NODE, "s3", f"--data={tmp_path}/d", "-onode.listen=127.0.0.1:0", "-ogateway.listen=",
            f"-os3.listen=127.0.0.1:{free_port()}",
        ], env=clean_environment() | {"P2PFS_S3_APPLY": file(text)}, stdout=out, stderr=out) as process:
            try:
                wait_until(lambda: last in log.read_text(), 30, f"it prints {last}")
            finally:
                process.terminate()
        return log.read_text()

    output("[bucket one]\nqouta = 1", "mean quota")
    assert "buckets.ini: [bucket one] lock: give on" in output("[bucket one]\nlock = maybe", "health checks fail")
    printed = output("[bucket one]\nlock = on", "AWS_ACCESS_KEY_ID=")
    assert "one is created" in printed and "never be turned off" in printed and "AWS_SECRET_ACCESS_KEY=" in printed


def test_of_concurrent_runs_one_creates_each(node, file):
    path = file("".join(f"[bucket many{it}]\n[key app{it}]\nsecret_file = secret\n" for it in range(10)))
    with ThreadPoolExecutor(4) as pool:
        runs = list(pool.map(lambda _: apply(node, path), range(4)))
    for name in runs[0]:
        assert sorted(it[name][0] for it in runs) == ["created", *["unchanged"] * 3]


def test_the_role_restic_deletes_only_locks(node, file):
    apply(node, file("[bucket repo]\n[key laptop]\nrole = restic\nsecret_file = secret"))
    s3, id = boto(node, "laptop"), "a" * 64
    locks, others = [f"a/locks/{id}", f"locks/{id}"], [f"blocks/{id}", f"data/{id}", "locks/config", f"locks/{id}/a"]
    for key in locks + others:
        s3.put_object(Bucket="repo", Key=key, Body=b"a")
    result = s3.delete_objects(Bucket="repo", Delete={"Objects": [{"Key": it} for it in locks + others]})
    assert sorted(it["Key"] for it in result["Deleted"]) == locks
    with pytest.raises(ClientError, match="AccessDenied"):
        s3.put_object(Bucket="repo", Key=others[1], Body=b"b")
    assert [read(s3, "repo", it) for it in others] == [b"a"] * 4
    apply(node, file("[key other]\nrole = backup\nsecret_file = secret"))
    with pytest.raises(ClientError, match="AccessDenied"):
        boto(node, "other").delete_object(Bucket="repo", Key=locks[0])


@pytest.mark.slow
@pytest.mark.skipif(not shutil.which("restic"), reason="restic is not installed")
def test_restic_works_with_the_key_of_one_command(node, tmp_path):
    (key,) = node.json("s3", "key", "new", "--role=restic", "--bucket=backups")
    environment = {
        "PATH": os.environ["PATH"], "RESTIC_REPOSITORY": f"s3:{key['endpoint']}/backups", "RESTIC_PASSWORD": "x",
        "AWS_ACCESS_KEY_ID": key["access_key"], "AWS_SECRET_ACCESS_KEY": key["secret_key"],
        "AWS_EC2_METADATA_DISABLED": "true",
    }
    for words in (["init"], ["backup", __file__], ["check", "--read-data"], ["restore", "latest", "-t", tmp_path]):
        subprocess.run(["restic", "--no-cache", *words], env=environment, check=True, timeout=60)
    assert list(tmp_path.rglob("test_apply.py"))
    assert boto(node).list_objects_v2(Bucket="backups", Prefix="locks/")["KeyCount"] == 0
