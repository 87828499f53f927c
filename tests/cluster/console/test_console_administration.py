"""The console's pages Buckets, Keys and Cluster in Debian's Chromium, checked with real S3 clients."""

import io
import os
import shutil
import signal
import subprocess
import time
from pathlib import Path
from typing import Any

import pytest

pytest.importorskip("selenium")

from botocore.exceptions import ClientError

from devtools.harness.browser import Browser
from devtools.harness.cluster import Cluster, wait_until
from devtools.harness.s3 import S3Client, make_key, send
from p2pfs import Client
from tests.cluster.console.console_page import (
    DIALOG,
    MARKUP,
    WAIT_S,
    Page,
    driver,  # noqa: F401
    node,  # noqa: F401
    page,  # noqa: F401
    pytestmark,  # noqa: F401
    s3,  # noqa: F401
    s3_port,
)

# ruff: noqa: F811 - fixtures are imported

AWAIT_BEATS = """
const source = new EventSource("/events");
let beats = 0;
source.addEventListener("beat", () => { if (++beats === 5) { source.close(); arguments[0](); } });
"""


def test_a_bucket_is_created_and_deleted_only_when_empty(page: Page, s3: Any) -> None:
    page.open("buckets")
    page.press("Create bucket")
    page.fill(name="Not valid")
    page.submit()
    page.wait_text("dialog .error", "name")
    page.fill(name="first")
    page.finish()
    page.wait_text("#buckets", "first")
    s3.put_object(Bucket="first", Key="a", Body=bytes(2048))
    page.press("first")
    page.wait_text("#usage", "Size 2.0 KiB Objects 1")
    page.press("Delete bucket")
    page.wait_text("dialog .error", "not empty")
    assert not page.all("dialog [type=submit]:enabled")
    page.press("Cancel", DIALOG)
    s3.delete_object(Bucket="first", Key="a")
    page.press("Delete bucket")
    page.confirm("will be deleted")
    page.wait_text("h1", "Buckets")
    assert "first" not in [bucket["Name"] for bucket in s3.list_buckets()["Buckets"]]


def test_a_bucket_becomes_public_only_after_the_warning(page: Page, s3: Any) -> None:
    s3.create_bucket(Bucket="site")
    s3.put_object(Bucket="site", Key="a", Body=b"a")
    page.open("buckets/site")
    page.press("Make public: Access")
    page.wait_text(".loss", "Anyone")
    assert send(s3_port(page.node), "GET", "/site/a").status == 403
    page.finish()
    wait_until(lambda: send(s3_port(page.node), "GET", "/site/a").status == 200, WAIT_S, "it is public")
    page.press("Make private: Access")
    page.confirm("stop working")
    wait_until(lambda: send(s3_port(page.node), "GET", "/site/a").status == 403, WAIT_S, "it is private")

    s3.put_bucket_policy(Bucket="site", Policy="""{"Statement": [{"Effect": "Allow", "Principal": "*",
        "Action": "s3:GetObject", "Resource": "arn:aws:s3:::site/open/*"}]}""")
    page.open("buckets/site")
    page.wait_text("#access", "custom policy")
    page.press("Make private: Access")
    page.confirm("site/open/*")
    with pytest.raises(ClientError, match="NoSuchBucketPolicy"):
        s3.get_bucket_policy(Bucket="site")


def test_quota_and_redundancy(page: Page, s3: Any) -> None:
    s3.create_bucket(Bucket="small")
    page.open("buckets/small")
    page.press("Edit: Quota")
    page.fill(amount="0")
    page.submit()
    page.wait_text("dialog .error", "above 0")
    page.fill(amount="1.5", unit="KiB")
    page.finish()
    page.wait_text("#usage", "of 1.5 KiB")
    s3.put_object(Bucket="small", Key="a", Body=bytes(1000))
    with pytest.raises(ClientError, match=r"(?i)quota"):
        s3.put_object(Bucket="small", Key="b", Body=bytes(1000))
    page.press("Edit: Quota")
    page.fill(amount="")
    page.finish()
    page.wait_text("#quota", "No limit")

    page.press("Edit: Redundancy")
    page.fill(kind="parity")
    page.submit()
    page.wait_text("dialog .error", "disks")
    page.fill(kind="off")
    page.finish()
    page.wait(lambda: "default" not in page.text("#redundancy"), "the new setting")
    with Client(page.node.control) as client:
        assert client.bucket_parity("small").setting == "off"


def test_default_encryption(page: Page, s3: Any) -> None:
    s3.create_bucket(Bucket="secret")
    page.open("buckets/secret")
    page.press("Edit: Encryption")
    page.fill(algorithm="aws:kms")
    page.fill(key="default")
    page.submit()
    page.confirm("back those up")
    page.wait_text("#encryption", "SSE-KMS with the key default")
    assert s3.put_object(Bucket="secret", Key="a", Body=b"a")["ServerSideEncryption"] == "aws:kms"


def test_a_compliance_lock_needs_the_name_typed(page: Page, s3: Any) -> None:
    s3.create_bucket(Bucket="vault")
    page.open("buckets/vault")
    page.press("Enable: Versioning")
    page.press("Set up: Object lock")
    assert s3.get_bucket_versioning(Bucket="vault")["Status"] == "Enabled"
    page.fill(mode="COMPLIANCE", period="2", unit="years")
    page.submit()
    page.wait_text(".loss", "not even an admin")
    assert not page.all(f"{DIALOG} [type=submit]:enabled")
    page.press("Cancel", DIALOG)
    with pytest.raises(ClientError, match="ObjectLockConfigurationNotFound"):
        s3.get_object_lock_configuration(Bucket="vault")
    page.submit()
    page.element(".loss ~ .field input").send_keys("vault")
    page.finish()
    page.wait_text("#lock", "Compliance, 2 years")
    rule = s3.get_object_lock_configuration(Bucket="vault")["ObjectLockConfiguration"]["Rule"]
    assert rule == {"DefaultRetention": {"Mode": "COMPLIANCE", "Years": 2}}
    assert not page.all("#versioning button")


def test_editing_a_lifecycle_rule_keeps_its_other_parts_and_other_rules(page: Page, s3: Any) -> None:
    def rules() -> list[dict[str, Any]]:
        return list(s3.get_bucket_lifecycle_configuration(Bucket="logs")["Rules"])

    old = {
        "ID": MARKUP, "Status": "Enabled", "Filter": {"Prefix": "old/"}, "Expiration": {"Days": 9},
        "NoncurrentVersionExpiration": {"NoncurrentDays": 3, "NewerNoncurrentVersions": 2},
    }
    s3.create_bucket(Bucket="logs")
    s3.put_bucket_lifecycle_configuration(Bucket="logs", LifecycleConfiguration={"Rules": [old]})
    page.open("buckets/logs")
    page.press("Add rule")
    page.fill(id=MARKUP, prefix="tmp/", expire_days="30")
    page.submit()
    page.wait_text("dialog .error", "already")
    page.fill(id="tmp")
    page.submit()
    page.confirm("older than 30 days will be deleted permanently")
    page.wait(lambda: not page.all(".toast"), "the toast, which lies over the last rule, is gone")
    page.press(f"Edit: {MARKUP}")
    page.fill(expire_days="10")
    page.submit()
    page.confirm("older than 10 days")
    new = {"ID": "tmp", "Status": "Enabled", "Filter": {"Prefix": "tmp/"}, "Expiration": {"Days": 30}}
    assert rules() == [old | {"Expiration": {"Days": 10}}, new]
    assert not page.all("#markup")
    page.press(f"Remove: {MARKUP}")
    page.confirm("removed")
    assert rules() == [new]
    tags = [{"Key": MARKUP, "Value": ""}]
    conditions = {"Prefix": "tmp/", "Tags": tags, "ObjectSizeGreaterThan": 0}
    s3.put_bucket_lifecycle_configuration(
        Bucket="logs", LifecycleConfiguration={"Rules": [new | {"Filter": {"And": conditions}}]}
    )
    page.open("buckets")
    page.open("buckets/logs")
    page.press("Edit: tmp")
    page.press("Filter by tag", DIALOG)
    page.fill(tag_key_1="a", tag_value_1="b", smaller_than_bytes="9")
    page.submit()
    page.confirm("tagged a=b, larger than 0 bytes, smaller than 9 bytes")
    conditions |= {"Tags": [*tags, {"Key": "a", "Value": "b"}], "ObjectSizeLessThan": 9}
    assert rules() == [new | {"Filter": {"And": conditions}}]
    assert not page.all("#markup")


def test_a_limited_key_is_shown_once_and_revoked(page: Page, s3: Any) -> None:
    for name in ("mine", "theirs"):
        s3.create_bucket(Bucket=name)
    page.open("buckets/mine")
    page.press("Create key")
    page.fill(name=MARKUP, role="read", lifetime="7", buckets=" , ")
    page.submit()
    page.wait_text("dialog .error", "at least one bucket")
    page.press("mine", DIALOG)
    page.submit()
    access, secret = page.copyable("Access key"), page.copyable("Secret key")
    client = S3Client([s3_port(page.node)], secret, access)
    assert [client(*it).status for it in (("GET", "/mine"), ("PUT", "/mine/a"), ("GET", "/theirs"))] == [200, 403, 403]
    (listed,) = [key for key in page.node.json("s3", "key", "ls") if key["access_key"] == access]
    assert 6 < (listed["expires"] - time.time()) / 86400 < 8
    page.press("Done", DIALOG)
    page.wait_text("#keys", f"{MARKUP} {access} read mine")
    assert not page.all("dialog, #markup")
    assert secret not in page.driver.page_source
    page.press(f"Revoke: {MARKUP}")
    page.confirm("lose access to mine")
    wait_until(lambda: client("GET", "/mine").status == 403, WAIT_S, "the key is refused")


def test_a_key_is_imported_with_a_prefix(page: Page, s3: Any) -> None:
    s3.create_bucket(Bucket="shared")
    page.open("keys")
    page.press("Import key")
    page.fill(access_key="kept", secret_key="the-old-secret", role="backup", scope="some")
    page.fill(buckets="shared", prefix="app")
    page.submit()
    page.wait_text("#keys", "kept backup shared/app/")
    client = S3Client([s3_port(page.node)], "the-old-secret", "kept")
    requests = ("PUT", "/shared/app/a"), ("DELETE", "/shared/app/a"), ("PUT", "/shared/a")
    assert [client(*it).status for it in requests] == [200, 403, 403]


@pytest.mark.parametrize("program", ["rclone", "restic"])
def test_the_pasted_lines_work(page: Page, s3: Any, tmp_path: Path, program: str) -> None:
    if not shutil.which(program):
        pytest.skip(f"apt-get install {program}")
    s3.create_bucket(Bucket=program)
    s3.put_object(Bucket=program, Key="hello.txt", Body=b"hello")
    page.open(f"keys?bucket={program}")
    page.wait_text(f"{DIALOG} .picks", program)  # they arrive late, and move the button from under a click
    page.submit()
    page.wait_text(DIALOG, "is ready")  # the form has a button for the bucket, which is named like the program
    page.press(program, DIALOG)
    lines = page.copyable(f"Lines to paste for {program}")
    assert f"http://{page.node.options['s3.listen']}" in lines
    environment = {
        "PATH": os.environ["PATH"], "HOME": str(tmp_path), "AWS_EC2_METADATA_DISABLED": "true", "RESTIC_PASSWORD": "p",
    }
    done = subprocess.run(
        ["sh", "-ec", lines], env=environment, capture_output=True, text=True, timeout=120, check=False
    )
    assert done.returncode == 0, done.stderr
    assert {"rclone": "hello.txt", "restic": "created restic repository"}[program] in done.stdout


@pytest.mark.parametrize(("role", "offered"), [("read", ""), ("store", "Create bucket")])
def test_controls_follow_the_role(page: Page, s3: Any, role: str, offered: str) -> None:
    s3.create_bucket(Bucket=f"for-{role}")
    page.open("buckets", role)
    page.wait_text("#buckets", f"for-{role}")
    assert page.text("main button") == offered
    page.press(f"for-{role}")
    page.wait_text("#access", "Private")
    assert not page.all("main button")
    page.press("Cluster", "nav")
    page.wait_text("#node-list", "node-a")
    assert not page.all("main button")
    assert "Keys" not in page.text("nav")


def test_pages_fit_every_width_without_errors_or_other_hosts(page: Page, s3: Any) -> None:
    name = "w" * 63
    s3.create_bucket(Bucket=name)
    make_key(page.node.control, "W" * 40, bucket=name)
    page.open("cluster")
    page.driver.get_log("browser")  # discard the entries of earlier tests
    for path, selector in (("buckets", "tbody"), (f"buckets/{name}", "#usage"), ("keys", "tbody"), ("cluster", "#map")):
        page.open(path)
        page.element(selector)
        for width in (360, 700, 820, 1020, 1400):
            page.driver.resize(width)
            assert page.driver.execute_script("return document.documentElement.scrollWidth") <= width, path
        requested = page.driver.execute_script("return performance.getEntriesByType('resource').map(it => it.name)")
        origin = page.driver.execute_script("return location.origin")
        assert requested and all(url.startswith(f"{origin}/") for url in requested)
    assert not [entry for entry in page.driver.get_log("browser") if entry["level"] == "SEVERE"]


def test_a_frozen_node_is_marked_stale(page: Page) -> None:
    page.open("", "read")
    page.wait_text("#headline", "Healthy")
    page.driver.execute_async_script(AWAIT_BEATS)  # the first status may be a cached one, which has no time
    page.node.signal(signal.SIGSTOP)
    try:
        page.wait_text("#reasons", "Last updated")
        assert page.all("body[data-stale]")
    finally:
        page.node.signal(signal.SIGCONT)
    page.wait_text("#headline", "Healthy")
    assert not page.all("body[data-stale]")


def test_a_node_is_invited_drained_and_forgotten(driver: Browser, tmp_path: Path) -> None:
    with Cluster(tmp_path, 3, gateway__listen="127.0.0.1:0", cluster__replicas="2") as cluster:
        with Client(cluster[0].control) as client:
            client.store(io.BytesIO(b"text"), name="notes.md")
        make_key(cluster[0].control)
        page = Page(cluster[0], driver)
        page.open("cluster")
        page.wait_text("#health", "Healthy")
        page.wait_text("#legend", "1 fully replicated")
        page.wait_text("#ledger", "voters node-a, node-b, node-c")
        page.wait_text("#node-list", "leader, lag 0")
        page.wait_text("#node-list", "voter, lag 0")
        page.wait_text("#latency", "min ago")
        page.element('[aria-label="Open its console: node-b"]')

        page.press("Scrub now")
        page.wait_text(".toast", "Started to verify all blocks on node-a")
        page.wait_text("#scrub", "All blocks verified")
        page.press("Invite a node")
        page.submit()
        assert "p2pfs-node join" in page.copyable("Install")
        page.press("Done", DIALOG)

        page.press("Drain: node-a")
        page.confirm("node-a")
        page.wait_text("#drain", "Drained")
        page.press("Cancel drain: node-a")
        page.element('[aria-label="Drain: node-a"]')

        # With only two voters, the kill would leave no majority to check the login.
        page.wait(lambda: len(cluster[0].status()["ledger"]["voters"]) == 3, "node-a votes again")
        cluster[2].kill()
        page.wait_text("#notice", "node-c")
        page.press("Forget: node-c")
        page.element(".loss ~ .field input").send_keys("node-c")
        page.finish()
        page.wait(lambda: "node-c" not in page.text("#node-list"), "node-c is gone")


def test_a_dead_node_is_shown(driver: Browser, tmp_path: Path) -> None:
    with Cluster(tmp_path, 3, gateway__listen="127.0.0.1:0") as cluster:
        with Client(cluster[0].control) as client:
            client.store(io.BytesIO(b"text"), name="notes.md")
        page = Page(cluster[0], driver)
        page.open("", "read")
        page.wait_text("#headline", "Healthy")
        cluster[2].kill()
        page.wait_text("#headline", "node-c is dead")
        page.wait_text("#problems", "2 of 3 replicas")
        page.wait_text("#forecast", "while a node or a disk is away")
        page.wait(lambda: "Checking" not in page.text("#problems"), "doctor has answered")
        assert page.text("#safety").count("dead") == 1
        page.press("Nodes and disks")
        page.wait_text("#node-list", "dead")
        page.wait_text("#legend", "2 of 3 replicas, no node for more")
        page.wait_text("#repair", "Not possible")
        assert not page.all("#node-list button")
        cluster[0].kill()
        page.wait_text("#notice", "The node does not answer")


def test_each_disk_is_shown(driver: Browser, tmp_path: Path) -> None:
    disks = [tmp_path / name for name in "abc"]
    for disk in disks:
        disk.mkdir()
    options = {"storage__disks": ",".join(map(str, disks)), "storage__disk_timeout": "60s", "cluster__replicas": "2"}
    with Cluster(tmp_path, 1, gateway__listen="127.0.0.1:0", **options) as cluster:
        with Client(cluster[0].control) as client:
            client.store(io.BytesIO(b"text"), name="notes.md")
        page = Page(cluster[0], driver)
        page.open("cluster", "read")
        page.wait_text(".disks", str(disks[2]))
        disks[1].rename(tmp_path / "away")
        page.wait_text(".disks", "missing")
        page.wait_text("#notice", "is missing")
