"""Tests that nothing done with the source's admin key destroys a mirror, before or after its promotion."""

import io
import json
import random
import re
import time
from urllib.parse import urlencode

import pytest

from devtools.harness.cluster import free_port, wait_until
from devtools.harness.mirror import NAME, VERSIONING, Site
from devtools.harness.s3 import SECRET, S3Client
from p2pfs import errors
from p2pfs.buckets.rows import OBJECT
from p2pfs.gateway.common.node_client import NodeClient
from p2pfs.ledger.rows import MIN_VERSION, RowKey, Txn
from tests.cluster.http.http_client import http_request
from tests.cluster.trouble.intruder import FAR, RETENTION, SETTINGS, TAGS, Intruder, lifecycle, open_policy

DAY_MS = 24 * 3600 * 1000
OUTCOMES = "takes-effect", "changed", "advice"
KEYS = [f"/docs/{number}" for number in range(12)]


@pytest.fixture
def source(tmp_path):
    with Site(tmp_path / "source", s3__webhooks="hook discard") as site:
        yield site


@pytest.fixture
def mirror(tmp_path):
    site = Site(tmp_path / "mirror", storage__gc_grace="1s", gateway__listen=f"127.0.0.1:{free_port()}")
    with site:
        yield site
        assert "Traceback" not in site.node.log()


def fill(source: Site, **bucket_headers: str) -> None:
    source.do("PUT", "/docs", **bucket_headers)
    for path in KEYS:
        source.do("PUT", path, path.encode())


def state(mirror: Site):
    return mirror.client.mirrors()[0]


def secret_file(source: Site):
    (path := source.cluster.folder / "secret").write_text(source.node.options["cluster.secret"])
    return path


def restart(site: Site) -> None:
    """Begin a pass of the lifecycle rules, and the mirror's expiry."""
    site.node.stop()
    site.node.start()


def let_days_pass(mirror: Site, days: int) -> None:
    """Make all states of the mirror older."""
    with NodeClient(str(mirror.node.control)) as client:
        rows = client.ledger.rows_after(RowKey(f"mirror:{NAME}:checkpoint", version=MIN_VERSION), 100)
        values = {RowKey(*row[:4]): json.loads(row[5]) for row in rows}
        client.ledger.change(Txn(tuple(
            (key, json.dumps(it | {"closed_ms": it["closed_ms"] - days * DAY_MS})) for key, it in values.items()
        )))
    restart(mirror)


def await_lifecycle_pass(site: Site) -> None:
    """Restart, and wait for the end of the pass that follows."""
    def has_canary() -> bool:
        with NodeClient(str(site.node.control)) as client:
            return bool(client.ledger.rows_after(RowKey(OBJECT, "zzz", "", MIN_VERSION), 1))

    def survives_a_restart() -> bool:  # a pass just before the stop can take it, which says nothing of the next
        site.do("PUT", "/zzz/canary")
        restart(site)
        return has_canary()

    site.do("PUT", "/zzz")  # the last bucket of a pass
    site.do("PUT", "/zzz", lifecycle(), "lifecycle")
    wait_until(survives_a_restart, 60, "a restart with the canary")
    wait_until(lambda: not has_canary(), 60, "a lifecycle pass")


def postpone_expiry(site: Site) -> None:
    """Let the pass that follows a start go by, so that what a test makes due stays for ten minutes."""
    await_lifecycle_pass(site)
    site.do("DELETE", "/zzz")


def collect(mirror: Site) -> None:
    """Collect garbage until that of this moment is gone."""
    cid = mirror.client.store(io.BytesIO(marker := random.randbytes(99_999)), name="marker").cid
    mirror.client.remove(cid)
    files = [it for it in (mirror.node.data_dir / "blocks").rglob("*") if it.is_file() and it.read_bytes() == marker]
    assert files
    wait_until(lambda: mirror.client.gc() and not files[0].exists(), 60, "garbage collection")


@pytest.mark.parametrize("seed", [0, 1, *(pytest.param(it, marks=pytest.mark.slow) for it in range(2, 10))])
def test_the_state_before_a_break_in_can_always_be_restored(source: Site, mirror: Site, tmp_path, seed: int) -> None:
    rng, buckets = random.Random(seed), ["plain", "versioned", "vault"]
    source.do("PUT", "/plain")
    source.do("PUT", "/versioned")
    source.do("PUT", "/versioned", VERSIONING, "versioning")
    source.do("PUT", "/vault", x_amz_bucket_object_lock_enabled="true")
    for bucket in buckets:
        for number in range(24):
            headers = {"x_amz_server_side_encryption": "AES256"} if number % 5 == 0 else {}
            if bucket == "vault" and number % 2:
                headers |= {"x_amz_object_lock_mode": "GOVERNANCE", "x_amz_object_lock_retain_until_date": FAR}
            source.do("PUT", f"/{bucket}/{number % 16}", rng.randbytes(1_200_000 if number == 20 else 999), **headers)
        source.do("DELETE", f"/{bucket}/3")
    pins = {f"pin-{number}": rng.randbytes(50_000).hex() for number in range(3)}
    for name, text in pins.items():
        source.client.store(io.BytesIO(text.encode()), name=name)
    source.client.new_access_key(access_key="app")
    source.client.export_master_keys(tmp_path / "keys")
    mirror.client.import_master_keys(tmp_path / "keys")
    mirror.follow(source)
    mirror.sync()
    before, good = {it: source.versions(it) for it in buckets}, time.time()

    intruder = Intruder(source, source.s3, buckets, rng)
    accepted = intruder.play(intruder.operations | intruder.commands, lambda: rng.random() < 0.15 and mirror.sync())
    assert all(len(accepted & it.keys()) > len(it) / 2 for it in (intruder.operations, intruder.commands))
    mirror.sync()
    source.node.kill()

    if seed % 2 and state(mirror).has_alert:  # the break-in began long ago, and only the alert has kept the history
        let_days_pass(mirror, 40)
    else:
        mirror.client.acknowledge_mirror(NAME)
    as_of = rng.choice([good, time.time()]) if seed else time.time()
    mirror.client.promote_mirror(NAME, as_of=as_of, force=True, secret_file=secret_file(source))
    intruder = Intruder(mirror, S3Client([mirror.port], access="source"), buckets, rng)
    intruder.play(intruder.operations)
    mirror.client.rotate_master_key("default", wait=True)
    await_lifecycle_pass(mirror)
    for bucket in buckets:
        intruder.wipe(f"/{bucket}")
    mirror.client.audit(wait=True)
    mirror.client.scrub(wait=True)
    collect(mirror)

    assert all(len(intruder.versions(f"/{it}")) < len(before[it]) for it in buckets[:2])
    for bucket in buckets:
        assert not mirror.client.restore_from_mirror(NAME, f"s3://{bucket}", f"s3://{bucket}-2", as_of=good).problems
        assert mirror.versions(f"{bucket}-2") == before[bucket]
    for name, text in pins.items():
        mirror.client.restore_from_mirror(NAME, name, f"{name}-2", as_of=good)
        assert mirror.node.cli("cat", f"{name}-2").stdout == text


def test_a_rule_that_expires_everything_alarms_is_named_and_destroys_nothing(source: Site, mirror: Site) -> None:
    postpone_expiry(source)
    fill(source)
    mirror.follow(source, only=["s3://docs"])
    mirror.sync()
    before, good = source.versions("docs"), time.time()
    source.do("PUT", "/docs", lifecycle(where="<Prefix>11</Prefix>"), "lifecycle")
    mirror.sync()
    assert not state(mirror).has_alert
    source.do("PUT", "/docs", lifecycle(), "lifecycle")
    mirror.sync()
    source.node.kill()
    assert state(mirror).has_alert
    for flags in (["--dry-run"], []):
        refused = mirror.node.cli("mirror", "promote", *flags, NAME, check=False)
        assert refused.returncode and "--as-of" in refused.stderr
        assert "from 2020-01-01T00:00:00Z; expires 12 versions (86 B) at once" in refused.stdout
    command = refused.stdout.rpartition("p2pfs-cli ")[2].split()
    assert "lifecycle" not in mirror.node.cli(*command, "--dry-run").stdout

    mirror.client.acknowledge_mirror(NAME)
    assert "changed  lifecycle  -  s3://docs" in mirror.node.cli("mirror", "promote", "--skip-sync", NAME).stdout
    await_lifecycle_pass(mirror)
    collect(mirror)
    assert not mirror.versions("docs")
    with pytest.raises(errors.Refused, match="--force"):
        mirror.client.remove_mirror(NAME)
    mirror.client.restore_from_mirror(NAME, "s3://docs", "s3://saved", as_of=good)
    assert mirror.versions("saved") == before
    let_days_pass(mirror, 31)
    wait_until(lambda: not state(mirror).retained, 30, "expiry")


def test_the_dry_run_lists_all_that_takes_effect_and_marks_the_recent(source: Site, mirror: Site) -> None:
    def effects(**options) -> dict[tuple[str, str], str]:
        entries = []
        mirror.client.promote_mirror(NAME, dry_run=True, report=entries.append, **options)
        return {(it.outcome, it.kind): it.reason for it in entries if it.outcome in OUTCOMES}

    fill(source, x_amz_bucket_object_lock_enabled="true")
    source.client.store(io.BytesIO(b"notes"), name="notes")
    source.do("PUT", "/docs", SETTINGS["PublicAccessBlock"][1][0], "publicAccessBlock")
    mirror.follow(source)
    mirror.sync()
    harmless = effects()
    assert set(harmless) == {("takes-effect", it) for it in ("versioning", "object-lock", "public-access-block", "key")}

    source.do("DELETE", "/docs", query="publicAccessBlock")
    source.do("PUT", "/docs", open_policy("docs"), "policy")
    source.do("PUT", "/docs", lifecycle("<Expiration><Days>9</Days></Expiration>"), "lifecycle")
    source.do("PUT", "/docs", query="acl", x_amz_acl="public-read-write")
    for name in ("BucketWebsite", "BucketNotificationConfiguration", "BucketEncryption", "ObjectLockConfiguration"):
        query, (body,) = SETTINGS[name]
        source.do("PUT", "/docs", body, query)
    source.do("PUT", "/docs/junk", b"junk", x_amz_acl="public-read")
    source.client.bucket_quota("docs", 1024)
    source.client.new_access_key(role="admin", access_key="intruder")
    source.client.remove("notes")
    source.client.store(io.BytesIO(b"notes"), name="notes", expires_s=5 * 86400)
    mirror.sync()
    found = effects()
    changed = {kind: text for (outcome, kind), text in found.items() if outcome == "changed"}
    assert set(changed) == {
        "public-access-block", "policy", "lifecycle", "acl", "website", "event-rules", "encryption", "object-lock",
        "version-locks", "version-acls", "master-key", "quota", "key", "pin",
    }
    assert changed["public-access-block"].startswith("removed;") and '"Action": "s3:*"' in changed["policy"]
    assert re.search(r"expires 0 versions .* at once, and 13 versions .* within 30d", changed["lifecycle"])
    assert re.match(r"1 version \(.*\) locked, some until 212\d-", changed["version-locks"])
    assert "role admin, for all buckets" in changed["key"]
    advised = mirror.node.cli(*found["advice", "mirror"].rpartition("p2pfs-cli ")[2].split(), "--dry-run", check=False)
    listed = {tuple(it.split()[:2]) for it in advised.stdout.splitlines()}
    assert {it for it in listed if it[0] in OUTCOMES} == set(harmless)

    let_days_pass(mirror, 31)
    assert set(effects()) == {("takes-effect", it) for it in {*changed, "versioning"} - {"public-access-block"}}


@pytest.mark.parametrize("change", ["tags", "copy", "retention"])
def test_a_harmless_change_does_not_disable_the_alarm(source: Site, mirror: Site, change: str) -> None:
    fill(source, **{"x_amz_bucket_object_lock_enabled": "true"} if change == "retention" else {})
    mirror.follow(source)
    mirror.sync()
    for path in KEYS:
        if change == "tags":
            source.do("PUT", path, TAGS, "tagging")
        elif change == "copy":
            source.do("PUT", path, x_amz_copy_source=path, x_amz_metadata_directive="REPLACE")
        else:
            source.do("PUT", path, RETENTION.replace(b"COMPLIANCE", b"GOVERNANCE"), "retention")
    mirror.sync()
    assert not state(mirror).has_alert
    Intruder(source, source.s3, [], random.Random()).wipe("/docs")
    source.do("DELETE", "/docs")
    mirror.sync()
    assert state(mirror).has_alert


@pytest.mark.parametrize("victims", ["objects", "pins"])
def test_making_everything_due_is_a_mass_deletion(source: Site, mirror: Site, victims: str) -> None:
    postpone_expiry(source)
    fill(source)
    source.do("PUT", "/docs", SETTINGS["BucketLifecycle"][1][1], "lifecycle")
    for path in KEYS:
        source.client.store(io.BytesIO(b"pinned"), name=path[1:])
    mirror.follow(source)
    mirror.sync()
    for path in KEYS:
        if victims == "objects":
            source.do("PUT", path, TAGS, "tagging")
        else:
            source.client.remove(f"p2pfs:/{path}")
            source.client.store(io.BytesIO(b"pinned"), name=path[1:], expires_s=3600)
    mirror.sync()
    assert state(mirror).has_alert


def test_a_promoted_key_cannot_administer_the_cluster(source: Site, mirror: Site) -> None:
    def invite(access_key: str) -> int:
        origin, form = f"http://{mirror.node.options['gateway.listen']}", "application/x-www-form-urlencoded"
        login = urlencode({"access_key": access_key, "secret_key": SECRET}).encode()
        cookie = http_request(f"{origin}/login", "POST", login, Content_Type=form).headers["Set-Cookie"]
        return http_request(
            f"{origin}/api/v1/invitations", "POST", b"{}", Cookie=cookie.partition(";")[0], Origin=origin,
            Content_Type="application/json",
        ).status

    mirror.follow(source)
    mirror.sync()
    mirror.client.promote_mirror(NAME, secret_file=secret_file(source))
    assert (invite("source"), invite("mirror")) == (403, 201)
    with NodeClient(str(mirror.node.control)) as client:
        value = json.loads(client.ledger.rows_at([row_key := RowKey("key", "", "source")])[0][5])
        value["confined_until"] -= 30 * DAY_MS
        client.ledger.change(Txn(((row_key, json.dumps(value)),)))
    wait_until(lambda: invite("source") == 201, 30, "the end of the retention")


def test_an_object_that_always_fails_stops_no_expiry(source: Site, mirror: Site) -> None:
    def overwrite(body: bytes) -> float:
        source.do("PUT", "/docs/0", body)
        assert mirror.client.sync_mirror(NAME, wait=True).problems == 1
        return time.time()

    fill(source)
    mirror.follow(source, only=["s3://docs"])
    mirror.sync()
    complete, good = source.versions("docs"), time.time()
    with NodeClient(str(source.node.control)) as client:
        value = json.loads(client.ledger.rows_at([RowKey("object", "docs", "0")])[0][5])
        client.ledger.change(Txn(((RowKey("object", "docs", "bad"), json.dumps(value | {"at": 2**62})),)))
    *_, expired, last_overdue = (overwrite(b"%d" % number) for number in range(4))
    let_days_pass(mirror, 31)
    overwrite(b"recent")
    assert state(mirror).retained == 2
    with pytest.raises(errors.NotFound, match="no longer retained"):
        mirror.client.restore_from_mirror(NAME, "s3://docs", "s3://wrong", as_of=expired)
    mirror.client.restore_from_mirror(NAME, "s3://docs", "s3://complete", as_of=good)
    mirror.client.restore_from_mirror(NAME, "s3://docs", "s3://later", as_of=last_overdue, incomplete=True)
    assert (mirror.versions("complete"), mirror.do("GET", "/later/0")) == (complete, b"3")


def test_an_object_that_can_never_fit_stops_no_other(source: Site, tmp_path) -> None:
    with Site(tmp_path / "small", storage__max_size="8MiB") as mirror:
        fill(source)
        source.do("PUT", "/docs/0", random.randbytes(9 << 20))
        source.do("PUT", "/docs/sparse", bytes(9 << 20))
        mirror.follow(source)
        failed = []
        result = mirror.client.sync_mirror(NAME, wait=True, report=failed.append).mirror
        assert (result.error, result.objects, [it.name for it in failed]) == ("", 12, ["s3://docs/0"])
        assert "it has 9.00 MiB, and this cluster can hold" in failed[0].reason


def test_pruning_frees_a_promoted_mirror_that_is_full_of_junk(source: Site, tmp_path) -> None:
    with Site(tmp_path / "small", storage__max_size="8MiB", storage__gc_grace="1s") as mirror:
        fill(source)
        mirror.follow(source, only=["s3://docs"])
        mirror.sync()
        before, good = source.versions("docs"), time.time()
        for number in range(9):
            source.do("PUT", f"/docs/junk-{number}", random.randbytes(1 << 20))
            error = mirror.client.sync_mirror(NAME, wait=True).mirror.error
        assert "full" in error
        with pytest.raises(errors.Refused, match="following"):
            mirror.client.prune_mirror(NAME, force=True)
        mirror.client.promote_mirror(NAME, as_of=good)
        mirror.do("DELETE", "/docs/0")
        new = random.randbytes(4 << 20)
        assert mirror.s3("PUT", "/docs/new", new).status >= 500
        refused = mirror.node.cli("mirror", "prune", NAME, check=False)
        assert refused.returncode and re.search(r"with [67]\.00 MiB; --force", refused.stderr)
        mirror.node.cli("mirror", "prune", "--force", NAME)
        wait_until(lambda: mirror.client.gc() and mirror.s3("PUT", "/docs/new", new).status == 200, 60, "free space")
        mirror.client.restore_from_mirror(NAME, "s3://docs", "s3://saved")
        assert mirror.versions("saved") == before


def test_a_promotion_retains_only_what_is_changed_afterwards(source: Site, mirror: Site) -> None:
    """Also with more metadata than fits into one Raft entry."""
    source.do("PUT", "/docs")
    source.do("PUT", "/docs/0", b"x", x_amz_meta_a="a" * 2000)
    with NodeClient(str(source.node.control)) as client:
        value = client.ledger.rows_at([RowKey("object", "docs", "0")])[0][5]
        for first in range(0, 900, 100):
            client.ledger.change(Txn(tuple((RowKey("object", "docs", str(first + it)), value) for it in range(100))))
    mirror.follow(source, only=["s3://docs"])
    mirror.sync()
    assert mirror.client.promote_mirror(NAME).mirror.retained == 0
    for body in (b"first", b"second"):
        mirror.do("PUT", "/docs/0", body)
    mirror.do("PUT", "/docs/1", TAGS, "tagging")
    assert state(mirror).retained == 2
    assert Intruder(mirror, mirror.s3, [], random.Random()).wipe("/docs")
    mirror.do("DELETE", "/docs")
    assert mirror.client.restore_from_mirror(NAME, "s3://docs", "s3://saved").restored == state(mirror).retained == 900
    assert (mirror.do("GET", "/saved/0"), b"<Tag>" in mirror.do("GET", "/saved/1", query="tagging")) == (b"x", False)


def test_pruning_before_the_promoted_state_leaves_the_rest_of_it_protected(source: Site, mirror: Site) -> None:
    fill(source)
    mirror.follow(source, only=["s3://docs"])
    mirror.sync()
    good = time.time()
    for key in ("junk", "precious"):
        source.do("PUT", f"/docs/{key}", key.encode())
        mirror.sync()
    mirror.client.promote_mirror(NAME)
    mirror.do("DELETE", "/docs/junk")
    assert mirror.client.prune_mirror(NAME, as_of=good, force=True).mirror.retained == 0
    mirror.do("DELETE", "/docs/precious")
    with pytest.raises(errors.Refused, match="--incomplete"):
        mirror.client.restore_from_mirror(NAME, "s3://docs", "s3://saved")
    assert mirror.client.restore_from_mirror(NAME, "s3://docs", "s3://saved", incomplete=True).restored == 13
    mirror.client.remove_mirror(NAME, force=True)
    mirror.do("DELETE", KEYS[0])
    with NodeClient(str(mirror.node.control)) as client:
        assert not any(client.ledger.rows_after(RowKey(*it), 1) for it in (
            ("mirror-promoted",), (f"mirror:{NAME}:retained-object", "docs"),
        ))


def advised(site: Site) -> list[str]:
    output = site.node.cli("mirror", "promote", "--dry-run", NAME, check=False).stdout
    return output.partition("p2pfs-cli ")[2].partition("\n")[0].split()


def test_rules_in_several_buckets_add_up_and_the_advice_precedes_all_losses(source: Site, mirror: Site) -> None:
    postpone_expiry(source)
    buckets = [f"docs{number}" for number in range(5)]
    for bucket in buckets:
        source.do("PUT", f"/{bucket}")
        for number in range(6):
            source.do("PUT", f"/{bucket}/{number}")
    mirror.follow(source, only=[f"s3://{it}" for it in buckets])
    mirror.sync()
    source.do("DELETE", "/docs0/0")
    for bucket in buckets[1:3]:
        mirror.sync()
        assert not state(mirror).has_alert
        source.do("PUT", f"/{bucket}", lifecycle(), "lifecycle")
    mirror.sync()
    assert state(mirror).has_alert
    mirror.node.cli(*advised(mirror))
    assert len(mirror.versions("docs0")) == 6


def test_lifted_locks_and_tags_under_an_old_rule_are_changes(source: Site, mirror: Site) -> None:
    postpone_expiry(source)
    fill(source, x_amz_bucket_object_lock_enabled="true")
    source.do("PUT", "/docs", SETTINGS["BucketLifecycle"][1][1], "lifecycle")
    source.do("PUT", KEYS[0], b"<LegalHold><Status>ON</Status></LegalHold>", "legal-hold")
    mirror.follow(source, only=["s3://docs"])
    mirror.sync()
    source.do("PUT", KEYS[0], b"<LegalHold><Status>OFF</Status></LegalHold>", "legal-hold")
    source.do("PUT", KEYS[1], TAGS, "tagging")
    mirror.sync()
    entries = []
    mirror.client.promote_mirror(NAME, dry_run=True, report=entries.append)
    assert {it.kind for it in entries if it.outcome == "changed"} == {"lifecycle", "version-lifted-locks"}


def test_a_failback_marks_nothing_and_protects_the_adopted_objects(source: Site, mirror: Site) -> None:
    fill(source)
    mirror.follow(source)
    mirror.sync()
    mirror.client.promote_mirror(NAME, secret_file=secret_file(source))
    mirror.do("PUT", "/docs/outage", b"new")
    source.follow(mirror, adopt=True)
    source.sync()
    assert not advised(source)
    source.client.promote_mirror(NAME, secret_file=secret_file(mirror))
    Intruder(source, source.s3, [], random.Random()).wipe("/docs")
    source.client.restore_from_mirror(NAME, "s3://docs", "s3://saved")
    assert source.versions("saved") == mirror.versions("docs")


def test_a_promotion_without_a_master_key_is_not_healthy(source: Site, mirror: Site, tmp_path) -> None:
    def reasons() -> str:
        return " ".join(mirror.node.status()["reasons"])

    source.do("PUT", "/docs")
    source.do("PUT", "/docs/key", b"secret", x_amz_server_side_encryption="AES256")
    mirror.follow(source, only=["s3://docs"])
    mirror.sync()
    assert "only its source has their master key" in reasons()
    mirror.client.promote_mirror(NAME, force=True)
    wait_until(lambda: "this cluster lacks their master key" in reasons(), 10, "the problem")
    source.client.export_master_keys(tmp_path / "keys")
    mirror.client.import_master_keys(tmp_path / "keys")
    wait_until(lambda: "master key" not in reasons(), 10, "its end")
    assert mirror.do("GET", "/docs/key") == b"secret"
