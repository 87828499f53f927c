"""Up to which time surplus copies may be dropped while stores run on this node and on others."""

import json
import time
from contextlib import closing
from types import SimpleNamespace

import pytest

from p2pfs import green
from p2pfs.core.repair.audit_schedule import AuditSchedule, AuditWork
from p2pfs.node.repair import oldest_upload
from p2pfs.node.repair.oldest_upload import StoreHorizon
from p2pfs.store import age_clock
from tests.green.world import ScriptedCluster

DAY_S = 86400.0


@pytest.fixture
def site(monkeypatch):
    monkeypatch.setattr(oldest_upload, "COMMIT_S", 0.0)
    monkeypatch.setattr(oldest_upload, "POLL_S", 0.001)
    with closing(ScriptedCluster(2)) as world:
        site = SimpleNamespace(world=world, health={"oldest_store_s": 0}, failures={}, schedule=AuditSchedule(0.0))
        monkeypatch.setattr(world.peers["n0"], "call", lambda *_: json.dumps(site.health).encode())
        site.horizon = StoreHorizon(
            world.cluster, SimpleNamespace(sync_all=lambda: site.failures), lambda: None, site.schedule,
            world.replicator.oldest_store_s, lambda: DAY_S,
        )
        run_pass(site.schedule, AuditWork.WALK)
        yield site


def run_pass(schedule, work):
    schedule.begin(work, time.monotonic())
    schedule.end(work, time.monotonic(), False, DAY_S)


def minutes_back(site):
    return round((age_clock.now_ns() - site.horizon.cutoff_ns()) / 60e9)


def test_it_ends_at_the_start_of_the_oldest_store_of_any_member(site):
    assert minutes_back(site) == 20
    site.health = {"oldest_store_s": 600}
    renewal = site.world.replicator.renewal(2, lambda: DAY_S, print)
    renewal.started -= 300
    assert site.horizon.advance() and minutes_back(site) == 10
    site.health = {"oldest_store_s": 0}
    assert site.horizon.advance() and minutes_back(site) == 5
    renewal.close()
    assert site.horizon.advance() and minutes_back(site) == 0


@pytest.mark.parametrize(("health", "failures"), [({}, {}), ({"oldest_store_s": 0}, {"n0": "it is full"})])
def test_it_stays_if_a_member_is_too_old_or_its_pins_are_unknown(site, health, failures):
    site.health, site.failures = health, failures
    assert not site.horizon.advance() and minutes_back(site) == 20


def test_it_waits_until_the_audit_has_seen_the_new_pins(site):
    site.schedule.pins_added(time.monotonic(), True)
    with closing(green.Group("test")) as group:
        group.spawn("advance", site.horizon.advance)
        assert not group.join(0.1) and minutes_back(site) == 20
        run_pass(site.schedule, AuditWork.RECENT)
        assert group.join(30) and minutes_back(site) == 0


def test_stripes_are_known_up_to_the_last_pass_that_saw_the_pins(site, monkeypatch):
    def seconds_back():
        return round((age_clock.now_ns() - site.horizon.known_stripes_ns()) / 1e9, -2)

    monkeypatch.setattr(oldest_upload, "COMMIT_S", 100.0)
    site.schedule.begin(AuditWork.WALK, time.monotonic() - 600)
    site.schedule.end(AuditWork.WALK, time.monotonic(), False, DAY_S)
    assert seconds_back() == 100
    site.schedule.pins_added(time.monotonic(), True)
    assert seconds_back() == 700
    run_pass(site.schedule, AuditWork.RECENT)
    assert seconds_back() == 100


def test_it_does_not_pass_the_pins_that_the_audit_has_not_seen(site):
    site.schedule.begin(AuditWork.WALK, time.monotonic() - 3600)
    site.schedule.end(AuditWork.WALK, time.monotonic(), False, DAY_S)
    site.schedule.pins_added(time.monotonic(), True)
    assert minutes_back(site) == 60
    run_pass(site.schedule, AuditWork.RECENT)
    assert minutes_back(site) == 20


def test_only_a_store_that_is_older_than_a_write_can_have_made_it(site):
    now = time.monotonic()
    assert not site.horizon.runs_store_begun_by(now)
    with closing(site.world.replicator.renewal(2, lambda: DAY_S, print)) as renewal:
        renewal.started = now - 300
        assert site.horizon.runs_store_begun_by(now - 200) and not site.horizon.runs_store_begun_by(now - 400)
    assert not site.horizon.runs_store_begun_by(now - 200)
