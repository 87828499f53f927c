"""Event notifications of a real node, as a receiver and an operator see them."""

import json
import signal
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple

import pytest
from botocore.exceptions import ClientError

from devtools.harness.cluster import CONFIG, Cluster, Node, free_port, wait_until
from devtools.harness.s3 import ACCESS, SECRET, make_key, post_form
from devtools.harness.webhook import Receiver, names_by_key, object_of, receiving
from tests.cluster import buckets
from tests.cluster.http.api_client import Api

TOKEN = "the-token-of-the-receiver"
PUT, DELETE, MARKER = "ObjectCreated:Put", "ObjectRemoved:Delete", "ObjectRemoved:DeleteMarkerCreated"
EVERYTHING = ["s3:ObjectCreated:*", "s3:ObjectRemoved:*", "s3:ObjectTagging:*", "s3:LifecycleExpiration:*"]

pytestmark = pytest.mark.trouble


def rule(target: str = "main", events: list[str] = EVERYTHING, **filters: str) -> dict[str, Any]:
    rules = [{"Name": name, "Value": value} for name, value in filters.items()]
    return {"QueueArn": f"arn:p2pfs:sqs::{target}:webhook", "Events": events} | (
        {"Filter": {"Key": {"FilterRules": rules}}} if rules else {}
    )


class Site(NamedTuple):
    node: Node
    s3: Any
    main: Receiver
    other: Receiver

    def write_config(self, other: str, **options: str) -> None:
        """Write the configuration, with the entry `other` beside the webhook `main`."""
        lines = "".join(f"{name} = {value}\n" for name, value in options.items())
        token = self.node.folder / "token"
        self.node.config.write_text(f"[s3]\nwebhooks = main {self.main.url} token_file={token}\n  {other}\n{lines}")

    def reload(self, other: str, **options: str) -> None:
        self.write_config(other, **options)
        before = self.node.log().count("configuration reloaded")
        self.node.signal(signal.SIGHUP)
        wait_until(lambda: self.node.log().count("configuration reloaded") > before, 30, "the node has reloaded")

    def bucket(self, name: str, *rules: dict[str, Any]) -> str:
        self.s3.create_bucket(Bucket=name)
        self.notify(name, *rules)
        return name

    def notify(self, bucket: str, *rules: dict[str, Any]) -> None:
        self.s3.put_bucket_notification_configuration(
            Bucket=bucket, NotificationConfiguration={"QueueConfigurations": list(rules)}
        )

    def settle(self) -> None:
        wait_until(lambda: not self.node.metric("p2pfs_events_pending"), 60, "no event is pending")

    def problems(self) -> str:
        return " ".join(it["text"] for it in self.node.status()["problems"])


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    cluster = Cluster(tmp_path_factory.mktemp("events"), 1)
    node = cluster[0]
    node.options["s3.listen"], node.config = f"127.0.0.1:{free_port()}", node.folder / CONFIG.name
    node.options["gateway.listen"] = "127.0.0.1:0"
    node.environment["http_proxy"] = f"http://127.0.0.1:{free_port()}"  # nothing listens there
    (node.folder / "token").touch(0o600)
    (node.folder / "token").write_text(f"{TOKEN}\n")
    with receiving() as main, receiving() as other:
        site = Site(node, buckets.boto(node), main, other)
        site.write_config(f"other {other.url}")
        with cluster:
            make_key(node.control)
            yield site


def test_the_message(site: Site) -> None:
    bucket, key = site.bucket("message", {**rule(), "Id": "mine"}), "a b/ü+.txt"
    response = site.s3.put_object(Bucket=bucket, Key=key, Body=b"abc", ContentType="text/x", Metadata={"a-b": "c"})
    message, = site.main.wait(bucket, 1)
    record = message["Records"][0]
    assert record.pop("eventTime").endswith("Z") and len(record["s3"]["object"].pop("sequencer")) == 16
    assert message == {"EventName": f"s3:{PUT}", "Key": f"message/{key}", "Records": [{
        "eventVersion": "2.1", "eventSource": "aws:s3", "awsRegion": "p2pfs", "eventName": PUT,
        "userIdentity": {"principalId": ACCESS}, "requestParameters": {"sourceIPAddress": "127.0.0.1"},
        "responseElements": {"x-amz-request-id": response["ResponseMetadata"]["RequestId"]},
        "s3": {
            "s3SchemaVersion": "1.0", "configurationId": "mine",
            "bucket": {"name": bucket, "ownerIdentity": {"principalId": "p2pfs"}, "arn": "arn:aws:s3:::message"},
            "object": {
                "key": "a+b/%C3%BC%2B.txt", "size": 3, "eTag": response["ETag"].strip('"'), "contentType": "text/x",
                "userMetadata": {"content-type": "text/x", "X-Amz-Meta-A-B": "c"},
            },
        },
    }]}
    assert site.main.authorization == f"Bearer {TOKEN}"


def test_encoded_filters_match_and_a_refused_key_holds_up_no_other(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    written = rule(prefix="year%3D2026/my+docs/", suffix="%2B") | {"Id": "encoded"}
    bucket = site.bucket("encoded", written)
    assert site.s3.get_bucket_notification_configuration(Bucket=bucket)["QueueConfigurations"] == [written]
    keys = [f"year=2026/my docs/{number}+" for number in range(13)]
    with monkeypatch.context() as patch:
        patch.setattr(site.main, "status", lambda message: 500 if object_of(message)["key"] == keys[0] else 200)
        for key in ("year=2026/my+docs/+", *keys):
            site.s3.put_object(Bucket=bucket, Key=key)
        site.s3.delete_object(Bucket=bucket, Key=keys[0])
        assert names_by_key(site.main.wait(bucket, 12)).keys() == set(keys[1:])
    assert names_by_key(site.main.wait(bucket, 14))[keys[0]] == [PUT, DELETE]
    site.notify(bucket)
    (details,) = (it for it in buckets.rows(site.node, "bucket") if it.row_key.key == bucket)
    assert json.loads(details.value or "").keys() == {"at"}, "no setting is left"


@pytest.mark.parametrize(("prefix", "keys"), [
    ("c++/", {"c++/a", "c  /a"}), ("at=10%3A00/", {"at=10%3A00/a", "at=10:00/a"}), ("50%cafe", {"50%cafe"}),
])
def test_a_filter_also_matches_as_it_was_written(site: Site, prefix: str, keys: set[str]) -> None:
    written = rule(prefix=prefix) | {"Id": "literal"}
    bucket = site.bucket(f"literal-{len(prefix)}", written)
    assert site.s3.get_bucket_notification_configuration(Bucket=bucket)["QueueConfigurations"] == [written]
    for key in ("other", *keys):
        site.s3.put_object(Bucket=bucket, Key=key)
    assert names_by_key(site.main.wait(bucket, len(keys))) == {key: [PUT] for key in keys}


def test_every_writer_causes_events(site: Site, tmp_path: Path) -> None:
    s3, bucket = site.s3, site.bucket("writers", rule())
    s3.put_object(Bucket=bucket, Key="large", Body=bytes(3 << 20))
    s3.put_object(Bucket=bucket, Key="secret", Body=b"abc", SSECustomerAlgorithm="AES256", SSECustomerKey="k" * 32)
    s3.copy_object(Bucket=bucket, Key="copy", CopySource=f"{bucket}/large")
    upload = {"Bucket": bucket, "Key": "parts"}
    upload["UploadId"] = s3.create_multipart_upload(**upload)["UploadId"]
    etag = s3.upload_part(**upload, PartNumber=1, Body=b"part")["ETag"]
    s3.complete_multipart_upload(**upload, MultipartUpload={"Parts": [{"PartNumber": 1, "ETag": etag}]})
    form = s3.generate_presigned_post(bucket, "form")
    assert post_form(int(site.node.options["s3.listen"].split(":")[1]), f"/{bucket}", form["fields"]).status == 204
    s3.put_object_tagging(Bucket=bucket, Key="copy", Tagging={"TagSet": [{"Key": "a", "Value": "b"}]})
    s3.delete_object_tagging(Bucket=bucket, Key="copy")
    s3.delete_objects(Bucket=bucket, Delete={"Objects": [{"Key": it} for it in ("copy", "form", "absent")]})
    (tmp_path / "file").write_text("content")
    site.node.cli("store", str(tmp_path / "file"), f"--name=s3://{bucket}/cli")
    site.node.cli("rm", f"s3://{bucket}/cli")
    site.settle()
    assert names_by_key(site.main.of(bucket)) == {
        "large": [PUT], "secret": [PUT], "parts": ["ObjectCreated:CompleteMultipartUpload"], "cli": [PUT, DELETE],
        "copy": ["ObjectCreated:Copy", "ObjectTagging:Put", "ObjectTagging:Delete", DELETE],
        "form": ["ObjectCreated:Post", DELETE],
    }
    assert [it["size"] for it in map(object_of, site.main.of(bucket)) if it["key"] == "secret"] == [3]
    batch = [it for it in site.main.of(bucket) if it["Key"] == "writers/form"][-1]
    assert batch["Records"][0]["userIdentity"] == {"principalId": ACCESS}


def test_the_console_causes_events(site: Site) -> None:
    api, path = Api(site.node), f"s3://{site.bucket('console', rule())}/key"
    site.s3.put_bucket_versioning(Bucket="console", VersioningConfiguration={"Status": "Enabled"})
    api.json("PUT", f"content?path={path}", b"abc", 201)
    for route, fields in (("delete", {}), ("recover", {}), ("delete", {"permanent": True})):
        api.json("POST", route, json.dumps({"paths": [path], **fields}).encode())
    site.settle()
    assert names_by_key(site.main.of("console")) == {"key": [PUT, MARKER, DELETE, DELETE]}


def test_a_new_master_key_is_no_event(site: Site) -> None:
    bucket = site.bucket("encrypted", rule())
    etag = site.s3.put_object(Bucket=bucket, Key="key", Body=b"abc", ServerSideEncryption="AES256")["ETag"]
    before = buckets.rows(site.node, "object", bucket)
    site.node.cli("s3", "kms", "rotate", "default")
    wait_until(lambda: buckets.rows(site.node, "object", bucket) != before, 60, "the key is wrapped again")
    site.settle()
    assert [(it["size"], it["eTag"]) for it in map(object_of, site.main.of(bucket))] == [(3, etag.strip('"'))]


def test_versions(site: Site) -> None:
    s3, key = site.s3, {"Bucket": site.bucket("versions", rule()), "Key": "key"}
    s3.put_bucket_versioning(Bucket="versions", VersioningConfiguration={"Status": "Enabled"})
    first, second = (s3.put_object(**key, Body=b"x")["VersionId"] for _ in range(2))
    marker = s3.delete_object(**key)["VersionId"]
    for version in (marker, second):  # each makes an older version the current one
        s3.delete_object(**key, VersionId=version)
    site.settle()
    messages = site.main.of("versions")
    assert names_by_key(messages) == {"key": [PUT, PUT, MARKER, DELETE, DELETE]}
    assert [object_of(it)["versionId"] for it in messages] == [first, second, marker, marker, second]
    sequencers = [object_of(it)["sequencer"] for it in messages]
    assert sequencers == sorted(set(sequencers))


def test_a_thousand_long_keys_deleted_at_once_for_two_webhooks(site: Site) -> None:
    bucket, keys = site.bucket("many"), [f"{number:04d}{'ü' * 50}" for number in range(1000)]
    site.s3.put_object(Bucket=bucket, Key=keys[0], Body=b"x")
    row, = buckets.rows(site.node, "object", bucket)
    for start in (0, 500):
        buckets.change(site.node, *((row.row_key._replace(key=it), row.value) for it in keys[start : start + 500]))
    site.notify(bucket, rule(), rule("other"))
    response = site.s3.delete_objects(Bucket=bucket, Delete={"Objects": [{"Key": it} for it in keys]})
    assert len(response["Deleted"]) == 1000
    site.s3.delete_bucket(Bucket=bucket)  # its events are still delivered
    site.settle()
    for receiver in (site.main, site.other):
        assert names_by_key(receiver.of(bucket)) == {key: [DELETE] for key in keys}


def test_configuration_is_returned_and_removed(site: Site) -> None:
    bucket = site.bucket("settings")
    filters = {"Key": {"FilterRules": [{"Name": "prefix", "Value": " a&"}, {"Name": "suffix", "Value": ".jpg"}]}}
    given = {
        "QueueConfigurations": [{**rule(events=[f"s3:{PUT}"]), "Id": "q", "Filter": filters}],
        "TopicConfigurations": [{"Id": "t", "TopicArn": "arn:minio:sns:eu:other:webhook", "Events": EVERYTHING}],
        "LambdaFunctionConfigurations": [
            {"Id": "l", "LambdaFunctionArn": "arn:p2pfs:lambda::main:webhook", "Events": ["s3:ObjectRemoved:*"]},
        ],
    }
    for configuration in (given, {}):
        site.s3.put_bucket_notification_configuration(Bucket=bucket, NotificationConfiguration=configuration)
        response = site.s3.get_bucket_notification_configuration(Bucket=bucket)
        del response["ResponseMetadata"]
        assert response == configuration
        for key in (" a&.jpg", " a&.png", "b.jpg"):
            site.s3.put_object(Bucket=bucket, Key=key)
    site.settle()
    assert names_by_key(site.main.of(bucket)) == {" a&.jpg": [PUT]}
    assert len(site.other.of(bucket)) == 3


def test_only_an_admin_may_name_a_webhook_and_only_a_configured_one(site: Site) -> None:
    bucket = site.bucket("refused")
    for arn in ("arn:minio:sqs::absent:webhook", site.main.url):
        with pytest.raises(ClientError, match="InvalidArgument"):
            site.notify(bucket, {**rule(), "QueueArn": arn})
    make_key(site.node.control, "writer", "store")
    with pytest.raises(ClientError, match="AccessDenied"):
        site._replace(s3=buckets.boto(site.node, "writer", SECRET)).notify(bucket, rule())


def test_a_dead_webhook_has_a_bounded_backlog_and_delays_nothing(site: Site) -> None:
    bucket, released = site.bucket("dead", rule(), rule("other")), threading.Event()
    site.other.status = lambda message: 503 if released.wait(60) else 500
    site.reload(f"other {site.other.url}", webhook_backlog="5", webhook_timeout="5m")
    for number in range(8):
        site.s3.put_object(Bucket=bucket, Key="key", Body=bytes(number))
        site.main.wait(bucket, number + 1)
    released.set()
    wait_until(lambda: "cannot deliver to the webhook other: status 503" in site.problems(), 30, "status says so")
    assert "events waiting: 5" in site.problems() and "events dropped: 3" in site.problems()
    assert "webhook other" in site.node.cli("doctor", check=False).stdout
    assert [site.node.metric(f"p2pfs_{it}") for it in ("events_dropped_total", "webhook_failing")] == [3, 1]

    site.reload("")
    assert "has no webhook other (events waiting: 5)" in site.problems()
    site.other.status = lambda message: 200
    site.reload(f"other {site.other.url}?code={TOKEN}")
    site.settle()
    assert [object_of(it)["size"] for it in site.other.of(bucket)] == [0, 1, 2, 3, 4]
    assert not site.problems()
    assert TOKEN not in site.node.log() + site.node.cli("--json", "doctor", check=False).stdout


def test_a_backlog_can_be_discarded(site: Site) -> None:
    bucket = site.bucket("discard", rule("other"))
    site.reload("")
    site.s3.put_object(Bucket=bucket, Key="key")
    assert site.node.metric("p2pfs_events_pending") == 1
    site.reload("other discard")
    site.settle()
    site.reload(f"other {site.other.url}")
    assert not site.other.of(bucket)


def test_an_import_restores_rules_and_causes_no_events(site: Site, tmp_path: Path) -> None:
    bucket, backup = site.bucket("backup", rule()), str(tmp_path / "backup")
    site.s3.put_object(Bucket=bucket, Key="key", Body=b"x")
    site.node.cli("s3", "export", backup)
    site.s3.delete_object(Bucket=bucket, Key="key")
    site.s3.delete_bucket(Bucket=bucket)
    site.node.cli("s3", "import", backup, f"s3://{bucket}")
    site.s3.delete_object(Bucket=bucket, Key="key")
    site.settle()
    assert names_by_key(site.main.of(bucket)) == {"key": [PUT, DELETE, DELETE]}
