"""The end of a migration from an S3 server loses no object, weakens no lock, and locks nobody out."""

import json
import time

import pytest

from devtools.harness.mirror import NAME, VERSIONING
from devtools.harness.s3_source import answer, follow_s3, with_headers
from p2pfs import errors
from p2pfs.s3_formats.object_lock_xml import format_date
from tests.cluster.copies.s3_sites import DENIED, HOLD, LOCKING, failures, mirror, source

__all__ = ["mirror", "source"]
DAY_MS = 86_400_000


def state(mirror):
    return mirror.client.mirrors()[0]


def test_promote_runs_a_last_round(source, mirror):
    source.do("PUT", "/docs/stale", b"old")
    follow_s3(mirror, source.url, source.access)
    source.do("PUT", "/docs/stale", b"new")
    source.do("PUT", "/docs/late", b"late")
    mirror.node.cli("mirror", "promote", NAME)
    assert [mirror.do("GET", f"/docs/{it}") for it in ("stale", "late")] == [b"new", b"late"]


def test_without_that_round_it_needs_a_flag(source, mirror):
    source.do("PUT", "/docs/a", b"a")
    follow_s3(mirror, source.url, source.access)
    source.faults[""] = DENIED
    for flags in ((), ("--force", "--incomplete"), ("--dry-run",)):
        done = mirror.node.cli("mirror", "promote", *flags, NAME, check=False)
        assert done.returncode and "AccessDenied" in done.stderr and "--skip-sync" in done.stderr
        assert state(mirror).state == "following"
    mirror.node.cli("mirror", "promote", "--skip-sync", NAME)
    assert mirror.do("GET", "/docs/a") == b"a"


def test_a_source_that_is_still_written_to_is_not_promoted(source, mirror):
    def write(response):
        source.do("PUT", f"/docs/{time.time_ns()}")
        return response

    follow_s3(mirror, source.url, source.access)
    source.faults["GET /$"] = write
    with pytest.raises(errors.Refused, match="keeps changing"):
        mirror.client.promote_mirror(NAME)


@pytest.mark.parametrize("is_emptied", [False, True])
def test_force_deletes_no_copy_that_is_not_promoted(source, mirror, is_emptied):
    source.do("PUT", "/docs/a", b"a")
    follow_s3(mirror, source.url, source.access)
    if is_emptied:  # the history is now the only copy
        source.do("DELETE", "/docs/a")
        mirror.sync()
    done = mirror.node.cli("mirror", "rm", "--force", NAME, check=False)
    assert done.returncode and "--discard-copy" in done.stderr and state(mirror).state == "following"
    mirror.node.cli("mirror", "rm", "--discard-copy", NAME)
    assert not mirror.client.mirrors() and mirror.s3("HEAD", "/docs").status == 404


def deny(source, **statement):
    statement = {"Effect": "Deny", "Action": "s3:*", "Resource": "arn:aws:s3:::docs/*"} | statement
    source.faults["/docs.policy"] = answer(200, json.dumps({"Version": "2012-10-17", "Statement": [statement]}))


def test_the_usual_demand_for_tls_locks_nobody_out(source, mirror):
    source.do("PUT", "/docs/a", b"a")
    condition = {"NumericLessThan": {"s3:TlsVersion": 1.2}, "Bool": {"aws:PrincipalIsAWSService": "false"}}
    deny(source, Principal="*", Condition=condition)
    follow_s3(mirror, source.url, source.access)
    assert not mirror.client.promote_mirror(NAME).mirror.omitted
    assert mirror.do("GET", "/docs/a") == b"a"


@pytest.mark.parametrize("statement", [
    {"Principal": "*", "Condition": {"StringNotEquals": {"aws:SourceVpce": "vpce-1"}}},
    {"NotPrincipal": {"AWS": "alice"}},
    {"Principal": "*", "Condition": {"ArnNotLike": {"aws:PrincipalArn": "arn:aws:iam::111122223333:role/app"}}},
    {"Principal": "*", "Condition": {"StringNotLike": {"aws:userId": "AROAEXAMPLE:*"}}},
])
def test_a_deny_that_would_deny_more_stops_a_promotion(source, mirror, statement):
    source.do("PUT", "/docs/a", b"a")
    deny(source, **statement)
    follow_s3(mirror, source.url, source.access)
    with pytest.raises(errors.Refused, match=r"deny more.*s3://docs.*--force"):
        mirror.client.promote_mirror(NAME, incomplete=True)
    mirror.client.promote_mirror(NAME, force=True)
    assert mirror.s3("GET", "/docs/a").status == 403
    mirror.do("DELETE", "/docs", query="policy")
    assert mirror.do("GET", "/docs/a") == b"a"


def locked_bucket(source):
    source.do("PUT", "/docs", VERSIONING, "versioning")
    source.do("PUT", "/docs", LOCKING, "object-lock")


def test_an_event_hold_lasts_until_its_duration_after_the_release(source, mirror):
    def hold(response):  # Amazon's date moves with the clock
        return with_headers(
            x_amz_object_lock_mode="COMPLIANCE", x_amz_object_lock_event_hold="ON",
            x_amz_object_lock_retain_until_date=format_date(time.time_ns() // 10**6 + 30 * DAY_MS),
            x_amz_object_lock_event_hold_duration_days="30",
        )(response)

    locked_bucket(source)
    version = {"versionId": source.s3("PUT", "/docs/a", b"a").headers["x-amz-version-id"]}
    source.faults["/docs/a.versionId=[^&]*$"] = hold
    follow_s3(mirror, source.url, source.access)
    assert "event holds" in str(mirror.client.promote_mirror(NAME).mirror.omitted)
    assert mirror.s3("HEAD", "/docs/a").headers["x-amz-object-lock-legal-hold"] == "ON"
    assert mirror.s3("PUT", "/docs/a", b"<Retention/>", version | {"retention": ""}).status == 403
    mirror.do("PUT", "/docs/a", HOLD.replace(b"ON", b"OFF"), "legal-hold")
    headers, now_ms = mirror.s3("HEAD", "/docs/a").headers, time.time_ns() // 10**6
    assert headers["x-amz-object-lock-mode"] == "COMPLIANCE" and "x-amz-object-lock-legal-hold" not in headers
    until = headers["x-amz-object-lock-retain-until-date"]
    assert format_date(now_ms + 30 * DAY_MS) < until < format_date(now_ms + 32 * DAY_MS)
    assert mirror.s3("DELETE", "/docs/a", query=version).status == 403


def test_an_unknown_kind_of_lock_is_a_failure(source, mirror):
    locked_bucket(source)
    source.do("PUT", "/docs/a", b"a")
    source.faults["/docs/a"] = with_headers(x_amz_object_lock_audit_hold="ON")
    follow_s3(mirror, source.url, source.access)
    assert "audit-hold" in failures(mirror)["docs/a"]


def test_a_default_event_hold_stops_a_promotion(source, mirror):
    locked_bucket(source)
    rule = "<Mode>COMPLIANCE</Mode><Days>2</Days><DefaultEventHold><Years>1</Years></DefaultEventHold>"
    rule = f"<Rule><DefaultRetention>{rule}</DefaultRetention></Rule></Object"
    source.faults["/docs.object-lock"] = answer(200, LOCKING.decode().replace("</ObjectLockC", f"{rule}LockC"))
    follow_s3(mirror, source.url, source.access)
    with pytest.raises(errors.Refused, match=r"default event holds.*--force"):
        mirror.client.promote_mirror(NAME)
    mirror.client.promote_mirror(NAME, force=True)
    assert b"<Mode>COMPLIANCE</Mode><Days>366</Days>" in mirror.do("GET", "/docs", query="object-lock")


def test_the_quota_of_minio_moves(source, mirror):
    source.do("PUT", "/docs/a", b"a")
    bucket = {"name": "docs", "objects": 1, "size": 1, "details": {"quota": {"quota": 5, "size": 0}}}
    source.faults |= {"accountinfo": answer(200, json.dumps({"Buckets": [bucket]})), "": with_headers(server="MinIO")}
    follow_s3(mirror, source.url, source.access)
    mirror.client.promote_mirror(NAME)
    assert mirror.s3("PUT", "/docs/b", b"too much").outcome[1] == "QuotaExceeded"


def test_what_only_amazon_has_is_listed(source, mirror):
    public = {"Effect": "Allow", "Principal": "*", "Action": "s3:GetObject", "Resource": "arn:aws:s3:::docs/*"}
    source.faults |= {
        "/docs.policy": answer(200, json.dumps({"Statement": [public]})),
        "/docs.inventory": answer(200, "<ListInventoryConfigurationsResult><InventoryConfiguration><Id>a</Id>"
                                       "</InventoryConfiguration></ListInventoryConfigurationsResult>"),
        "": with_headers(server="AmazonS3"),
    }
    follow_s3(mirror, source.url, source.access)
    assert "inventories (1)" in str(state(mirror).omitted)
    with pytest.raises(errors.Refused, match=r"account's block.*--force"):
        mirror.client.promote_mirror(NAME)
