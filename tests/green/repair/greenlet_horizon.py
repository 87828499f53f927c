"""Up to which time surplus copies may be dropped while stores run on this node and on others."""

import json
import time
from contextlib import closing
from types import SimpleNamespace

import pytest

from p2pfs import green
from p2pfs.config import load
from p2pfs.disks import age_clock
from p2pfs.repair import horizon
from p2pfs.repair.audit.audit_schedule import AuditWork
from p2pfs.repair.audit.pending_changes import Backlog
from p2pfs.repair.horizon import Horizon
from tests.green.world import ScriptedCluster, scripted

DAY_S = 86400.0
WHOLE = {"lacks_records": False, "missing_shards": "0", "lost_shards": "0"}


@pytest.fixture
def site(monkeypatch):
    monkeypatch.setattr(horizon, "POLL_S", 0.001)
    with closing(ScriptedCluster(2)) as world:
        backlog, roots = Backlog(), SimpleNamespace(catch_up=lambda: None)
        site = SimpleNamespace(world=world, health={"relied_s": 0}, unsynced=[], schedule=backlog.schedule)
        monkeypatch.setattr(world.peers["n0"], "call", scripted(lambda: json.dumps(WHOLE | site.health).encode()))
        anti_entropy = SimpleNamespace(
            sync_all=lambda: {it.id: "fails" for it in site.unsynced}, has_pulled_since=lambda id, begin: False
        )
        site.horizon = Horizon(
            world.cluster, anti_entropy, roots,
            SimpleNamespace(is_outdated=False, version=0), backlog, world.replicator, None, lambda: load(None, [], {}),
        )
        run_pass(site.schedule, AuditWork.WALK)
        yield site


def run_pass(schedule, work):
    schedule.begin(work, time.monotonic())
    schedule.end(work, time.monotonic(), False, DAY_S)


def minutes_back(site):
    return round((age_clock.now_ns() - site.horizon.cutoff_ns) / 60e9)


def test_it_ends_at_the_start_of_the_oldest_store_of_any_member(site):
    site.health = {"relied_s": 600}
    renewal = site.world.replicator.renewal(2, lambda: DAY_S, print)
    renewal.started -= 300
    assert site.horizon.advance() and minutes_back(site) == 10
    site.health = {"relied_s": 0}
    assert site.horizon.advance() and minutes_back(site) == 5
    renewal.close()
    assert site.horizon.advance() and minutes_back(site) == 0


def test_it_stays_if_the_pins_of_a_member_are_unknown(site):
    site.unsynced = [site.world.cluster.member("n0")]
    assert not site.horizon.advance() and site.horizon.cutoff_ns == 0


def test_an_older_member_may_rely_on_a_copy_for_a_whole_lease(site):
    site.health = {"oldest_store_s": 0}
    assert site.horizon.advance() and minutes_back(site) == 20


def test_so_may_one_that_counts_as_dead(site, monkeypatch):
    monkeypatch.setattr(site.world.cluster, "live_peers", list)
    assert site.horizon.advance() and minutes_back(site) == 20


def test_it_waits_until_the_audit_has_seen_the_new_pins(site):
    site.schedule.pins_added(time.monotonic(), True)
    with closing(green.Group("test")) as group:
        group.spawn("advance", site.horizon.advance)
        assert not group.join(0.1) and site.horizon.cutoff_ns == 0
        run_pass(site.schedule, AuditWork.RECENT)
        assert group.join(30) and minutes_back(site) == 0


def test_time_alone_moves_nothing(site):
    assert site.horizon.cutoff_ns == 0


def test_a_long_store_relies_only_on_what_it_has_renewed_since(site):
    with closing(site.world.replicator.renewal(2, lambda: 600.0, print)) as renewal:
        renewal.started = renewal._renewed = time.monotonic() - 3600
        assert site.world.replicator.relied_s() >= 3600
        renewal._step()
        assert site.horizon.advance() and minutes_back(site) == 0


def test_only_a_store_that_is_older_than_a_write_can_have_made_it(site):
    now = time.monotonic()
    assert not site.horizon.runs_store_begun_by(now)
    with closing(site.world.replicator.renewal(2, lambda: DAY_S, print)) as renewal:
        renewal.started = now - 300
        assert site.horizon.runs_store_begun_by(now - 200) and not site.horizon.runs_store_begun_by(now - 400)
    assert not site.horizon.runs_store_begun_by(now - 200)
