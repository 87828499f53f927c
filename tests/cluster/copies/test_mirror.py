"""Tests mirrors between real clusters: what is copied, kept, restored and promoted."""

import io
import json
import random
import time

import pytest

from devtools.harness.cluster import wait_until
from devtools.harness.mirror import NAME, VERSIONING, Site
from devtools.harness.s3 import S3Client, send
from p2pfs import errors
from p2pfs.net import tls
from p2pfs.net.client_connection import connect
from p2pfs.protocol import wire

LARGE = random.Random(1).randbytes(5 << 20)
LOCK = {"x_amz_object_lock_mode": "COMPLIANCE", "x_amz_object_lock_retain_until_date": "2099-01-01T00:00:00Z"}
PUBLIC = json.dumps({"Version": "2012-10-17", "Statement": [
    {"Effect": "Allow", "Principal": "*", "Action": "s3:GetObject", "Resource": "arn:aws:s3:::docs/*"},
]}).encode()


@pytest.fixture
def source(tmp_path):
    with Site(tmp_path / "source") as site:
        site.do("PUT", "/docs")
        yield site


@pytest.fixture
def mirror(tmp_path):
    with Site(tmp_path / "mirror", storage__gc_grace="1s") as site:
        yield site
        assert "Traceback" not in site.node.log()


def state(site: Site):
    return site.client.mirrors()[0]


def test_copy_is_equal_private_and_read_only_until_promoted(source: Site, mirror: Site) -> None:
    source.do("PUT", "/docs/null", b"before versioning", x_amz_acl="public-read")
    source.do("PUT", "/docs", VERSIONING, "versioning")
    for body in (LARGE, b"", b"third"):
        source.do("PUT", "/docs/ä b", body, x_amz_tagging="a=b")
    source.client.store(io.BytesIO(b"old"), name="notes")
    mirror.node.cli("mirror", "add", f"--credentials={source.grant()}", "--retain=7d", NAME, source.address)
    mirror.sync()
    source.do("DELETE", "/docs/ä b")
    source.do("PUT", "/empty")
    source.do("PUT", "/later")
    source.do("PUT", "/later/key", b"x")
    source.do("PUT", "/docs", PUBLIC, "policy")
    source.client.store(io.BytesIO(b"new"), name="notes")
    assert "6 objects, 2 pins" in mirror.node.cli("mirror", "sync", "--wait", NAME).stdout
    assert [mirror.versions(it) for it in ("docs", "later")] == [source.versions(it) for it in ("docs", "later")]
    assert "mirror      home: complete up to" in mirror.node.cli("status", check=False).stdout
    wait_until(lambda: [it.name for it in source.client.status().mirrored_by] == ["offsite"], 10, "the report")
    assert time.time() - 60 < mirror.node.metric("p2pfs_mirror_complete_timestamp_seconds") <= time.time()

    assert send(mirror.port, "GET", "/docs/null").status == 403
    assert [it["access_key"] for it in mirror.node.json("s3", "key", "ls")] == ["mirror"]
    for request in (
        ("PUT", "/later/key", b"y"), ("PUT", "/docs/new", LARGE), ("DELETE", "/docs/null"), ("DELETE", "/empty"),
        ("PUT", "/later", VERSIONING, {"versioning": ""}), ("POST", "/docs/new", b"", {"uploads": ""}),
    ):
        assert mirror.s3(*request).outcome == (403, "AccessDenied"), request[:2]
    assert "read-only" in mirror.node.cli("rm", "s3://docs/null", check=False).stderr

    source.node.kill()
    refused = mirror.node.cli("mirror", "promote", "--skip-sync", NAME, check=False)
    assert refused.returncode and "missing  key  -  source" in refused.stdout
    (secret := source.cluster.folder / "secret").write_text(source.node.options["cluster.secret"] + "\r\n")
    mirror.node.cli("mirror", "promote", "--skip-sync", f"--secret-file={secret}", NAME)
    S3Client([mirror.port], access="source")("PUT", "/docs/new", b"new")
    assert send(mirror.port, "GET", "/docs/new").body == b"new"
    mirror.client.remove_mirror(NAME, force=True)
    assert (mirror.node.cli("cat", "notes").stdout, len(mirror.versions("docs"))) == ("new", 6)


def test_the_role_sees_only_what_is_mirrored(source: Site, mirror: Site) -> None:
    source.do("PUT", "/docs/key", b"secret", x_amz_server_side_encryption="AES256")
    source.client.share("s3://docs/key")
    context = tls.client_context_from_dir(str(source.grant()))

    def ask(verb, *args, body=None):
        connection = connect(source.address, context, 10, None)
        try:
            return connection.request(verb, *args, body=body and wire.dump_json(body))
        finally:
            connection.close()

    kinds = {row[0] for row in json.loads(ask("FOLLOW", body={"do": "changes"}))["rows"]}
    assert kinds == {"bucket", "key", "master", "object"}
    for verb, args, body in (
        ("OBJECTKEY", ["s3://docs/key"], None), ("TOKEN", [], {"role": "read"}), ("UNPIN", ["s3://docs/key"], None),
        ("FOLLOW", [], {"do": "scan", "keys": [["share", "", "", 0, 0, None]]}),
    ):
        with pytest.raises(errors.Forbidden):
            ask(verb, *args, body=body)
    with pytest.raises(errors.Forbidden, match="--role=mirror"):
        mirror.client.add_mirror(NAME, source.address, credentials=source.grant("admin"))
    assert not mirror.client.mirrors()


@pytest.mark.trouble
def test_what_the_source_destroys_is_restored_and_expires_only_after_ack(source: Site, mirror: Site) -> None:
    for number in range(12):
        source.do("PUT", f"/docs/{number % 2}/{number}", LARGE[number : number + 2_000_000])
    source.client.store(io.BytesIO(b"pinned"), name="notes")
    mirror.follow(source, retain_s=1)
    received, before, good = mirror.sync(), source.versions("docs"), time.time()
    for key, *_ in before:
        source.do("PUT", f"/docs/{key}", b"ransom")
    source.client.remove("notes")
    mirror.sync()
    assert "mass deletion" in " ".join(mirror.node.status()["reasons"])
    with pytest.raises(TimeoutError):
        wait_until(lambda: state(mirror).retained < 13, 3, "expiry")
    mirror.node.cli("gc")
    with pytest.raises(errors.Refused, match="--as-of"):
        mirror.client.promote_mirror(NAME, force=True)
    for _ in range(2):
        assert mirror.client.restore_from_mirror(NAME, "s3://docs/0/", "s3://saved", as_of=good).restored == 6
    with pytest.raises(errors.Refused, match="exists"):
        mirror.client.restore_from_mirror(NAME, "s3://docs", "s3://saved")
    mirror.client.restore_from_mirror(NAME, "notes", "found", as_of=good)
    mirror.node.cli("mirror", "ack", NAME)
    wait_until(lambda: not state(mirror).retained, 20, "expiry")
    with pytest.raises(errors.NotFound, match="oldest state"):
        mirror.client.restore_from_mirror(NAME, "s3://docs", "s3://late", as_of=good)
    with pytest.raises(errors.Refused, match="--discard-copy"):
        mirror.client.remove_mirror(NAME)
    assert mirror.client.remove_mirror(NAME, discard_copy=True).received_bytes == received + len(b"ransom")
    wait_until(lambda: mirror.node.cli("gc") and mirror.node.status()["stored_bytes"] < 13e6, 30, "collection")
    assert (mirror.versions("saved"), mirror.node.cli("cat", "found").stdout) == (before[:6], "pinned")
    assert mirror.s3("GET", "/").texts("}Name") == ["saved"]


@pytest.mark.trouble
def test_the_source_learns_of_the_promotion(source: Site, mirror: Site) -> None:
    source.do("PUT", "/docs/key", b"1")
    mirror.follow(source, only=["s3://docs"])
    mirror.sync()
    mirror.client.promote_mirror(NAME)
    assert "by offsite: only s3://docs; promoted\n" in source.node.cli("status", check=False).stdout


def test_promotion_as_of_lists_and_keeps_what_came_later(source: Site, mirror: Site) -> None:
    source.do("PUT", "/docs", VERSIONING, "versioning")
    source.do("PUT", "/docs/changed", b"1")
    source.do("PUT", "/gone")
    source.do("PUT", "/gone/key", b"2")
    mirror.follow(source, only=["s3://docs", "s3://gone", "s3://new"])
    mirror.sync()
    before, good = [source.versions(it) for it in ("docs", "gone")], time.time()
    for request in (("PUT", "/docs/changed", b"3"), ("DELETE", "/gone/key"), ("DELETE", "/gone"), ("PUT", "/new")):
        source.do(*request)
    mirror.sync()
    entries = []
    mirror.client.promote_mirror(NAME, as_of=good, report=entries.append)
    assert {(it.outcome, it.name) for it in entries if it.outcome in ("set-aside", "brought-back")} == {
        ("set-aside", "s3://docs/changed"), ("set-aside", "s3://new"), ("brought-back", "s3://gone"),
        ("brought-back", "s3://gone/key"),
    }
    assert [mirror.versions(it) for it in ("docs", "gone")] == before
    assert mirror.s3("HEAD", "/new").status == 404
    mirror.node.cli("mirror", "restore", "--incomplete", NAME, "s3://docs", "s3://beyond")
    assert mirror.versions("beyond") == source.versions("docs")


def block_file(site: Site, content: bytes):
    return next(it for it in (site.node.data_dir / "blocks").rglob("*") if it.is_file() and it.read_bytes() == content)


@pytest.mark.trouble
def test_a_lost_block_holds_up_nothing_else_and_verify_repairs(source: Site, mirror: Site) -> None:
    source.do("PUT", "/other")
    for path, body in (("/docs/a", LARGE), ("/docs/b", LARGE[1:]), ("/other/c", b"c")):
        source.do("PUT", path, body)
    block_file(source, LARGE[: 1 << 20]).unlink()
    mirror.follow(source, only=["s3://docs", "s3://other"])
    result = mirror.node.cli("mirror", "sync", "--wait", NAME, check=False)
    assert result.returncode == 1 and "s3://docs/a: the source cannot read it" in result.stdout
    assert (mirror.do("GET", "/docs/b"), state(mirror).complete) == (LARGE[1:], None)
    assert mirror.client.restore_from_mirror(NAME, "s3://other", "s3://whole").restored == 1
    with pytest.raises(errors.Refused, match="exists"):
        mirror.client.restore_from_mirror(NAME, "s3://docs", "s3://whole", as_of=time.time(), incomplete=True)
    with pytest.raises(errors.NotFound, match="typo"):
        mirror.client.restore_from_mirror(NAME, "s3://other/typo", "s3://empty")
    with pytest.raises(errors.Refused, match="--incomplete"):
        mirror.client.restore_from_mirror(NAME, "s3://docs", "s3://partial")
    source.client.store(io.BytesIO(LARGE), name="heals")
    assert mirror.sync() < 2.01 * len(LARGE)
    block_file(mirror, LARGE[: 1 << 20]).unlink()
    assert "1 found damaged here; all keys are at hand" in mirror.node.cli("mirror", "verify", NAME).stdout
    assert mirror.versions("docs") == source.versions("docs")


@pytest.mark.trouble
def test_own_buckets_are_safe_from_the_source(source: Site, mirror: Site) -> None:
    mirror.do("PUT", "/mine")
    mirror.do("PUT", "/mine/key", b"mine")
    mirror.follow(source)
    source.do("PUT", "/mine")
    source.do("PUT", "/mine/key", b"theirs")
    with pytest.raises(RuntimeError, match="another bucket of that name"):
        mirror.sync()
    assert mirror.do("GET", "/mine/key") == b"mine"
    mirror.do("DELETE", "/mine/key")
    mirror.do("DELETE", "/mine")
    mirror.sync()
    assert mirror.do("GET", "/mine/key") == b"theirs"


@pytest.mark.trouble
def test_keys_locks_and_failback(source: Site, mirror: Site, tmp_path) -> None:
    source.do("PUT", "/vault", x_amz_bucket_object_lock_enabled="true")
    source.do("PUT", "/vault/key", LARGE, x_amz_server_side_encryption="AES256", **LOCK)
    mirror.follow(source, only=["s3://vault"])
    mirror.sync()
    mirror.client.remove_mirror(NAME, discard_copy=True)  # the source's lock does not bind
    mirror.follow(source, only=["s3://vault"])
    assert "missing  master-key" in mirror.node.cli("mirror", "verify", NAME, check=False).stdout
    assert mirror.s3("GET", "/vault/key").status >= 400
    source.node.cli("s3", "kms", "export", str(tmp_path / "keys"))
    mirror.node.cli("s3", "kms", "import", str(tmp_path / "keys"))
    mirror.node.cli("s3", "kms", "rotate", "--wait", "default")
    assert not mirror.client.verify_mirror(NAME).mirror.retained
    mirror.node.cli("mirror", "promote", NAME)
    (locked,) = mirror.versions("vault")
    assert mirror.s3("DELETE", "/vault/key", query={"versionId": locked[1]}).status == 403

    mirror.do("PUT", "/vault/new", b"during the outage")
    source.do("PUT", "/vault/stranded", b"never copied", x_amz_object_lock_legal_hold="ON")
    own = source.versions("vault")
    with pytest.raises(errors.Refused, match="--adopt"):
        source.follow(mirror)
    with pytest.raises(errors.Refused, match="whole"):
        source.follow(mirror, only=["s3://vault/k"], adopt=True)
    with pytest.raises(errors.Refused, match="this cluster"):
        source.follow(source, adopt=True)
    source.follow(mirror, only=["s3://vault"], adopt=True)
    assert source.sync() == len(b"during the outage")
    assert source.versions("vault") == mirror.versions("vault")
    as_of = source.node.cli("mirror", "ls", "--removed", NAME).stdout.split()[-1]
    source.node.cli("mirror", "restore", f"--as-of={as_of}", NAME, "s3://vault", "s3://stranded")
    assert source.versions("stranded") == own
    with pytest.raises(errors.Refused, match="locked"):
        source.client.remove_mirror(NAME, discard_copy=True)
    source.node.cli("mirror", "promote", NAME)
    source.do("PUT", "/vault/back", b"home")
    source.client.remove_mirror(NAME, force=True)
    assert source.s3("GET", "/vault/stranded").headers["x-amz-object-lock-legal-hold"] == "ON"


@pytest.mark.trouble
def test_each_side_has_its_own_redundancy(tmp_path) -> None:
    (tmp_path / "tree/sub").mkdir(parents=True)
    for name, content in (("a", LARGE[5:]), ("sub/b", b"small")):
        (tmp_path / "tree" / name).write_bytes(content)
    with Site(tmp_path / "source") as source, Site(tmp_path / "mirror", 3, cluster__parity="2+1") as mirror:
        source.do("PUT", "/docs")
        source.do("PUT", "/docs/a", LARGE)
        source.do("PUT", "/docs/small", b"s")
        source.client.store(tmp_path / "tree", name="tree")
        mirror.follow(source)
        received = mirror.sync()
        source.do("PUT", "/docs/b", x_amz_copy_source="/docs/a")
        source.do("DELETE", "/docs/a")
        assert mirror.sync() == received
        mirror.client.restore_from_mirror(NAME, "s3://docs", "s3://again")
        assert 1.5 <= sum(it.status()["stored_bytes"] for it in mirror.cluster) / received < 1.7
        mirror.cluster[2].kill()
        mirror.client.promote_mirror(NAME, force=True)
        assert mirror.versions("docs") == mirror.versions("again") == source.versions("docs")
        mirror.client.get("tree", tmp_path / "copy")
        assert (tmp_path / "copy/a").read_bytes() == LARGE[5:]


@pytest.mark.trouble
def test_a_full_mirror_stops_and_says_so(source: Site, tmp_path) -> None:
    with Site(tmp_path / "mirror", storage__max_size="8MiB") as mirror:
        source.do("PUT", "/docs/key", LARGE)
        mirror.follow(source)
        mirror.sync()
        complete = state(mirror).complete
        source.do("PUT", "/docs/key", LARGE[1:])
        with pytest.raises(RuntimeError, match="this cluster is full"):
            mirror.sync()
        assert "home has stopped" in " ".join(mirror.node.status()["reasons"])
        assert (mirror.do("GET", "/docs/key"), state(mirror).complete) == (LARGE, complete)
        mirror.node.stop()
        mirror.node.options["storage.max_size"] = "80MiB"
        mirror.node.start()
        wait_until(lambda: state(mirror).complete > complete, 30, "the next round")
        assert mirror.do("GET", "/docs/key") == LARGE[1:]
