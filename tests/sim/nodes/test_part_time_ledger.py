"""Buckets, keys and revocations do not depend on part-time members, and those never vote."""

import contextlib

import gevent
import pytest

from devtools.sim.cluster import Cluster, until
from devtools.sim.loop import LOOP
from devtools.sim.network import NETWORK
from p2pfs import errors
from p2pfs.access.revocations import KEY_LEASE_S, LOGIN_LEASE_S
from p2pfs.client.doctor import findings
from p2pfs.ledger.excused_members import FILE
from p2pfs.ledger.raft_node import RaftNode
from tests.sim.nodes.access import HTTP_PORT, http, removed_key
from tests.sim.nodes.buckets import SSE, get, put
from tests.sim.nodes.clusters import boot, restart, state, stop


def team(folder, servers=3, workstations=2, **options):
    """Return the cluster, its servers and its workstations."""
    cluster = Cluster(folder, gateway__listen=f"0.0.0.0:{HTTP_PORT}", **options)
    for always_on in ["yes"] * servers + ["no"] * workstations:
        cluster.add_machine(node__always_on=always_on)
    until(lambda: all(it.ask("status").members["alive"] == servers + workstations for it in cluster), "they have met")
    gevent.sleep(3)
    return cluster, cluster.machines[:servers], cluster.machines[servers:]


def await_absence(observers, machines):
    until(lambda: not any(state(it, off) in ("alive", "suspect") for it in observers for off in machines), "they miss")


def switch_off(cluster, machines):
    stop(*machines)
    await_absence(cluster.running, machines)


def voters(machine):
    return machine.ask("status").ledger.voters


def test_the_first_bucket_needs_no_part_time_member_even_after_restarts_and_a_join(folder):
    cluster, servers, workstations = team(folder, servers=2)
    switch_off(cluster, workstations)
    restart(*servers)
    new = cluster.add_machine()
    until(lambda: new.ask("status").members["alive"] == 3, "the new server has met the others")
    new.ask("create_bucket", "first")
    cluster.create_bucket("bkt")
    put(new, "key", headers=SSE)
    assert not any("too few" in it.what for it in new.ask("list_master_keys").warnings)
    boot(*workstations)
    assert get(workstations[0], "key") == b"content"
    gevent.sleep(15)
    assert voters(new) == ["a", "b", "e"] and not any((it.system.path / FILE).exists() for it in cluster)


def test_a_part_time_member_has_another_create_the_ledger(folder, monkeypatch):
    def note(self, saved):
        founders.append(self.name)
        bootstrap(self, saved)

    founders, bootstrap = [], RaftNode.bootstrap
    monkeypatch.setattr(RaftNode, "bootstrap", note)
    cluster, _, (present, absent) = team(folder)
    switch_off(cluster, [absent])
    present.ask("create_bucket", "bkt")
    assert founders == ["a"] and voters(present) == ["a", "b", "c"]


def test_a_part_time_member_that_may_have_a_ledger_is_waited_for(folder):
    cluster, _, (first,) = team(folder, servers=0, workstations=1)
    first.ask("create_bucket", "bkt")
    ledger = first.engine.ledger  # it goes off before the server has got the ledger, by a request or as a voter
    ledger.raft_node.update_after, ledger.raft_cluster._note_raft_id = lambda *_: gevent.sleep(100), bool
    server = cluster.add_machine()
    until(lambda: state(server, first) == "alive", "they have met")
    gevent.sleep(3)
    first.crash()
    await_absence([server], [first])
    with pytest.raises(errors.Unready, match="a cannot be asked"):
        server.ask("create_bucket", "other")
    first.start()
    until(lambda: (it := server.ask("status").ledger) and it.voters == ["b"], "the server is the only voter")
    assert [it.name for it in server.ask("buckets")] == ["bkt"]


@pytest.mark.parametrize("is_off", [False, True])
def test_two_servers_that_have_met_only_a_part_time_member_create_one_ledger(folder, is_off):
    cluster, (a,), (b,) = team(folder, servers=1, workstations=1)
    NETWORK.cut.add(frozenset("ac"))
    c = cluster.add_machine()
    until(lambda: state(c, b) == "alive", "the second server has met the workstation")
    gevent.sleep(5)
    if is_off:
        b.crash()
        await_absence([a, c], [b])
    for server in (a, c):
        with contextlib.suppress(errors.Unready, errors.Refused):
            server.ask("create_bucket", f"of-{server.name}")
    assert [a.engine.raft_node.raft.is_leader, c.engine.raft_node.raft.is_leader] != [True, True]


def test_a_voter_that_becomes_part_time_is_replaced(folder):
    cluster, (a, *_), _ = team(folder, servers=4, workstations=0)
    cluster.create_bucket("bkt")
    a.options["node.always_on"] = "no"
    restart(a)
    until(lambda: voters(a) == ["b", "c", "d"], "the others vote")


def test_a_voter_may_stop_while_part_time_members_are_off(folder):
    cluster, (a, _), workstations = team(folder, servers=2)
    cluster.create_bucket("bkt")
    switch_off(cluster, workstations)
    assert not any("buckets" in it for it in a.ask("can_stop").reasons)


def test_a_key_ends_at_once_unless_an_absent_member_has_a_lease(folder):
    cluster, servers, (late, early) = team(folder)
    cluster.create_bucket("bkt")
    put(servers[0], "key0")
    first, second = removed_key(servers[0]), removed_key(servers[0])
    switch_off(cluster, [early])
    gevent.sleep(KEY_LEASE_S + 1)
    began = LOOP.time
    first.end(servers[1])
    assert LOOP.time - began < LOGIN_LEASE_S

    assert second.works_at([late])
    with cluster.partition([late]):
        for it in servers:  # sooner than probes would find it, so that its lease still runs
            view = it.engine.cluster
            row = view.member(late.engine.cluster.id)._replace(state="dead")
            it.call(lambda view=view, row=row: view.membership.merge(LOOP.time, [row], ""))
        second.end(servers[1])
        assert not second.works_at([late])


def test_a_token_that_was_revoked_overnight_does_not_work_at_a_member_that_missed_the_ledger(folder):
    def status_at(machine):
        return http(machine, "GET", "/api/v1/pins", Authorization=f"Bearer {issued.token}").status

    cluster, (a, *_), (workstation,) = team(folder, workstations=1)
    issued = a.ask("token", role="read", expires_s=86400)
    assert status_at(workstation) == 200
    switch_off(cluster, [workstation])
    a.ask("revoke", issued.id)
    with cluster.partition([workstation]):
        workstation.start()
        assert status_at(workstation) == 503
    until(lambda: status_at(workstation) == 401, "it has heard")


def test_operators_see_who_is_away_and_who_votes(folder):
    cluster, (a, *_), workstations = team(folder)
    cluster.create_bucket("bkt")
    switch_off(cluster, workstations)
    table = [row.split() for row in a.cli("peers").out.splitlines()]
    assert [(row[1], row[-1]) for row in table] == [("STATE", "VOTES"), *[("alive", "yes")] * 3, *[("away", "no")] * 2]
    status = a.ask("status")
    assert status.members == {"alive": 3, "away": 2} and status.away == (["d", "e"], (1, 1, 1))
    assert status.majority[:5] == (3, [], 1, 1, 1)
    assert "d, e are away" in a.cli("status", code=None).out
    assert {it.node for it in findings(a.ask("facts"))}.isdisjoint("de")
    assert "a asked 3 nodes about" in (said := a.cli("doctor", code=None).out) and "; away: d, e\n" in said
    assert {'p2pfs_members{state="away"} 2.0', 'p2pfs_members{state="dead"} 0.0'} <= {*a.ask("metrics").splitlines()}


def test_status_counts_each_absent_member_against_a_stripe(folder):
    cluster, (a, *_), workstations = team(folder, cluster__parity="3+2")
    for number, machine in enumerate(workstations):
        switch_off(cluster, [machine])
        assert a.ask("status").away.survives == (1 - number, 1 - number, 0)  # their zone has two of the five blocks
