"""Tests the aggregation of cluster health, which names every member that fails to respond, whatever the reason."""

import json
from collections.abc import Callable, Iterator
from types import SimpleNamespace
from typing import Any, cast
from unittest.mock import Mock

import pytest

from p2pfs import errors, green
from p2pfs.cluster import cluster_view
from p2pfs.content.stripes.rules.decisions import total_counts
from p2pfs.disk_health.reports import DiskReports
from p2pfs.formats.json_records import encode
from p2pfs.formats.problems import Problem
from p2pfs.formats.stripes.status_records import Backlog, StripeCounts
from p2pfs.health.node_shortage import find_shortage
from p2pfs.health.survey import ClusterHealth, HealthSurvey
from p2pfs.health.verbs import HealthReport, NodeHealth
from p2pfs.protocol.wire import decode_body, encode_body
from p2pfs.repair.audit.audit_counts import AuditCounts
from p2pfs.repair.verbs import RepairState
from tests.green.world import ScriptedCluster, scripted

HEALTHY = NodeHealth(
    AuditCounts(live_blocks=1, live_bytes=1), is_current=True, is_done_once=True, oldest_scrub_s=None, lost=[],
    stripes=StripeCounts(),
)
REPAIR = RepairState(lacks_records=False, missing_shards="0", lost_shards="0")


class HealthHarness:
    """A healthy node and two peers with scripted HEALTH responses."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        monkeypatch.setattr(cluster_view, "QUERY_TIMEOUT_S", 0.1)
        monkeypatch.setattr(HealthSurvey, "node_health", lambda self: HEALTHY)
        self.world = ScriptedCluster(3)
        self.monkeypatch = monkeypatch
        for id in self.world.peers:
            self.script(id, lambda: encode_body(HealthReport(HEALTHY, REPAIR)))

    def script(self, id: str, respond: Callable[[], bytes]) -> None:
        """Script the result of calls to this member."""
        self.monkeypatch.setattr(self.world.peers[id], "call", scripted(respond))

    def collect(self) -> ClusterHealth:
        settings = SimpleNamespace(replicas=2, parity="off")
        config = SimpleNamespace(cluster=settings, repair=SimpleNamespace(rate=1 << 20))
        disks: Any = SimpleNamespace(is_used=False)
        disk_reports = DiskReports(disks, self.world.local, self.world.cluster, lambda: cast(Any, config), None)
        cluster, parity = self.world.cluster, Mock(stored_stripes=total_counts)
        parity.policy_shortage = lambda unresponsive: find_shortage(cluster.members(), unresponsive, 2)
        return HealthSurvey(
            lambda: config, cluster, None, None, None, disk_reports, None, Backlog, None, parity
        ).cluster_health()


@pytest.fixture
def site(monkeypatch: pytest.MonkeyPatch) -> Iterator[HealthHarness]:
    site = HealthHarness(monkeypatch)
    yield site
    site.world.close()


def hang() -> bytes:
    green.sleep(10.0)
    return b""


def refuse() -> bytes:
    raise errors.Unreachable("gone")


def fail() -> bytes:
    raise ZeroDivisionError


def test_all_that_answer_are_counted(site: HealthHarness) -> None:
    result = site.collect()
    assert (result.health.verdict, result.health.reasons) == ("healthy", ())
    assert result.counts.live_blocks == 3


@pytest.mark.parametrize("how", [hang, refuse, fail, lambda: b"no json"])
def test_unresponsive_member_is_named_and_degrades(site: HealthHarness, how: Callable[[], bytes]) -> None:
    site.script("n1", how)
    result = site.collect()
    assert result.health.verdict == "degraded"
    assert result.health.reasons[0].startswith("no answer from n1")
    assert result.counts.live_blocks == 2


def test_member_problems_lower_verdict_and_are_deduplicated(site: HealthHarness) -> None:
    reports = [("degraded", "slow"), ("degraded", "broken")], [("at-risk", "broken")]
    for id, problems in zip(site.world.peers, reports, strict=True):
        report = HEALTHY._replace(problems=tuple(Problem(*it) for it in problems))
        site.script(id, lambda report=report: encode_body(HealthReport(report, REPAIR)))
    result = site.collect()
    assert (result.health.verdict, result.health.reasons) == ("at-risk", ("broken", "slow"))


def with_problems(problems: object) -> NodeHealth:
    return decode_body(NodeHealth, json.dumps(encode(HEALTHY) | {"problems": problems}).encode())


def test_problems_of_other_versions_are_understood() -> None:
    older = {key: value for key, value in encode(HEALTHY).items() if key != "problems"}
    assert decode_body(NodeHealth, json.dumps(older).encode()) == HEALTHY
    result = with_problems([{"verdict": "new", "text": "a\nb\udc80" + "c" * 5000}])
    assert result.problems == (Problem("degraded", "a b " + "c" * 996),)


@pytest.mark.parametrize("problems", [None, ["text"], [{"verdict": "lost"}], [{"verdict": "lost", "text": "a"}] * 33])
def test_malformed_problems_are_refused(problems: object) -> None:
    with pytest.raises(errors.ProtocolError):
        with_problems(problems)


def test_members_without_isal_are_recognized(site: HealthHarness) -> None:
    site.script("n0", lambda: encode_body(HealthReport(HEALTHY, REPAIR)))
    site.script("n1", lambda: encode_body(HealthReport(HEALTHY._replace(lacks_isal=True), REPAIR)))
    reports = site.collect().reports
    assert [name for name, it in reports.items() if it.lacks_isal] == [site.world.cluster.name_of("n1")]
