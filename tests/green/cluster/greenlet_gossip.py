"""Tests the gossip driver: large and forged messages, indirect probes and seed discovery."""

import random
import socket
import ssl
import time
from collections.abc import Iterator
from types import SimpleNamespace
from typing import Any, cast

import pytest

from p2pfs import errors, green
from p2pfs.cluster import hlc
from p2pfs.cluster import seeds as members_seeds
from p2pfs.cluster.cluster_view import Cluster
from p2pfs.cluster.gossip import CONCURRENT_CHECKS, MERGE_BATCH, Gossip
from p2pfs.cluster.peer_client import Caller
from p2pfs.cluster.peer_registry import Peers
from p2pfs.cluster.swim.member import MAX_BROADCASTS, MAX_INCARNATION, MAX_ROWS, Member
from p2pfs.cluster.swim.membership import Membership
from p2pfs.cluster.swim.table import SwimTiming
from p2pfs.cluster.verbs import PING, Table, Target
from p2pfs.config.options import RepairSection
from p2pfs.protocol import wire


def no_connection() -> ssl.SSLContext:
    raise AssertionError("no connection is made")


def member(number: int) -> Member:
    return Member(f"gossip-{number}", f"node-{number}", (f"127.0.0.1:{number + 1}",), "alive", 1)


@pytest.fixture
def gossip() -> Iterator[Gossip]:
    membership = Membership(member(0), SwimTiming(), random.Random(1))
    made = Gossip(
        Cluster(membership, Peers(Caller("gossip-0", "me", "0" * 16), no_connection), RepairSection), (),
        lambda changes: None, cast(Any, None), lambda: None,
    )
    yield made
    made.stop()


def message(sender: Member, *rows: Member) -> Table:
    return Table(sender, list(rows))


def test_merging_full_table_yields_to_event_loop(gossip: Gossip) -> None:
    others = [member(number) for number in range(1, MAX_ROWS + 1)]
    turns, group = [0], green.Group("turns")

    def take_turns() -> None:
        while True:
            turns[0] += 1
            green.sleep(0)

    group.spawn("turns", take_turns)
    try:
        gossip.receive_table(message(others[0], *others[1:]), others[0].id)
    finally:
        group.close()
    assert turns[0] >= MAX_ROWS // MERGE_BATCH, "once for each slice"
    assert [row.id for row in gossip.cluster.membership.members()] == ["gossip-0", "gossip-1"]


def test_forged_sender_is_rejected(gossip: Gossip) -> None:
    with pytest.raises(errors.IdentityRefused, match="gossip-1 claims to be gossip-2"):
        gossip.receive(message(member(2)), "gossip-1")
    assert gossip.cluster.size == 1


def test_ping_row_limit(gossip: Gossip) -> None:
    rows = [member(number) for number in range(2, MAX_BROADCASTS + 3)]
    with pytest.raises(errors.ProtocolError, match=f"at most {MAX_BROADCASTS} rows"):
        wire.decode_request(PING, (), message(member(1), *rows).to_body())
    gossip.receive(wire.decode_request(PING, (), message(member(1), *rows[:-1]).to_body()), "gossip-1")


def test_future_incarnation_is_ignored(gossip: Gossip, caplog: pytest.LogCaptureFixture) -> None:
    now_ms = int(time.time() * 1000)
    good = member(1)._replace(incarnation=now_ms)
    gossip.receive(message(good), good.id)
    for incarnation in (now_ms + 2 * hlc.MAX_AHEAD_MS, MAX_INCARNATION):
        bad = good._replace(state="dead", incarnation=incarnation)
        me = member(0)._replace(state="dead", incarnation=incarnation)
        gossip.receive(message(member(2), bad, me), "gossip-2")
    assert gossip.cluster.membership.get(good.id) == good
    assert gossip.cluster.membership.me == member(0)
    assert caplog.text.count("over a day in the future") == 1


def test_duplicate_id_checks_are_bounded(gossip: Gossip) -> None:
    duplicates = [member(0)._replace(addresses=(f"127.0.0.1:{port}",)) for port in range(2000, 2000 + MAX_ROWS)]
    gossip.receive_table(message(member(1), *duplicates), "gossip-1")
    assert len(gossip._group) <= CONCURRENT_CHECKS


@pytest.mark.parametrize("fault", [
    errors.DeadlinePassed, errors.Unreachable, errors.IdentityRefused, errors.ProtocolError, errors.Busy,
])
def test_pingreq_reports_target_errors_as_not_found(
    fault: type[errors.P2pfsError]
) -> None:
    """Any error other than NOT_FOUND closes the connection, and the helper would be avoided because of it."""
    def ping(peer: object, timeout_s: float) -> float:
        raise fault("rubbish")

    cluster = SimpleNamespace(peer=lambda id: id, membership=SimpleNamespace(probe_timeout_s=1.0))
    with pytest.raises(errors.NotFound, match="no answer: rubbish"):
        Gossip._probe_for_caller(cast(Any, SimpleNamespace(cluster=cluster, ping=ping)), cast(Any, None), Target("n1"))


def test_only_hung_helper_counts_against_local_health(
    gossip: Gossip, monkeypatch: pytest.MonkeyPatch
) -> None:
    context = ssl.create_default_context()
    context.check_hostname = False
    monkeypatch.setattr(gossip.cluster.peers, "_context", lambda: context)
    with socket.socket() as taken, socket.socket() as hangs:
        for sock in (taken, hangs):
            sock.bind(("127.0.0.1", 0))
        hangs.listen()
        for number, (sock, fault) in enumerate(((taken, 0), (hangs, 1)), 1):
            helper = member(number)._replace(addresses=(f"127.0.0.1:{sock.getsockname()[1]}",))
            gossip.cluster.membership.merge(float(number), [helper], helper.id)
            assert gossip._probe_indirectly(helper, "gossip-9") is (None if fault else False)


def test_a_seed_that_answers_is_found_behind_many_that_are_silent(
    gossip: Gossip, monkeypatch: pytest.MonkeyPatch
) -> None:
    received: list[str] = []

    def dial(address: str) -> Any:
        if address.startswith("silent"):
            green.sleep(3.0)
            raise errors.Unreachable("its name has no answer")
        connection = SimpleNamespace(call=lambda verb, table: b"news", close=lambda: None)
        return connection, SimpleNamespace(id="other")

    monkeypatch.setattr(gossip.cluster.peers, "dial", dial)
    monkeypatch.setattr(members_seeds, "STAGGER_S", 0.01)
    seeds = (*(f"silent-{number}:1" for number in range(10)), "127.0.0.1:99")
    discovery = members_seeds.SeedDiscovery(gossip.cluster, seeds, lambda: b"", lambda body, id: received.append(id))  # type: ignore[arg-type, return-value]
    started = time.monotonic()
    assert discovery.discover() == green.Idle(max_s=members_seeds.RETRY_S)
    assert received == ["other"] and time.monotonic() - started < 2


def test_seeds_are_tried_until_the_expected_members_are_known(gossip: Gossip, monkeypatch: pytest.MonkeyPatch) -> None:
    """One name may lead to any of the nodes that start at once, and at first to this one."""
    tried: list[str] = []

    def identify(address: str) -> Any:
        tried.append(address)
        return SimpleNamespace(id=gossip.cluster.id)

    monkeypatch.setattr(gossip.cluster.peers, "identify", identify)
    monkeypatch.setattr(gossip.cluster, "live_peers", lambda: ["partner"])
    monkeypatch.setattr(gossip.cluster, "dead_members", list)
    discovery = members_seeds.SeedDiscovery(gossip.cluster, ("all:1",), bytes, gossip.receive_table)
    discovery.discover()
    discovery.discover()
    assert tried == ["all:1"]
    gossip.cluster.expected_size = gossip.cluster.size + 1
    discovery.discover()
    assert tried == ["all:1"] * 2


def test_only_unmet_seeds_are_retried_in_a_complete_cluster(gossip: Gossip, monkeypatch: pytest.MonkeyPatch) -> None:
    tried: list[str] = []

    def identify(address: str) -> Any:
        tried.append(address)
        if address == "silent:1":
            raise errors.Unreachable("not started yet")
        return SimpleNamespace(id="other")

    connection = SimpleNamespace(call=lambda verb, table: b"", close=lambda: None)
    monkeypatch.setattr(gossip.cluster.peers, "identify", identify)
    monkeypatch.setattr(gossip.cluster.peers, "dial", lambda address: (connection, SimpleNamespace(id="other")))
    monkeypatch.setattr(gossip.cluster, "live_peers", lambda: ["partner"])
    monkeypatch.setattr(gossip.cluster, "dead_members", list)
    seeds = (gossip.cluster.membership.me.addresses[0], "alias:1", "silent:1")
    discovery = members_seeds.SeedDiscovery(gossip.cluster, seeds, bytes, lambda body, id: None)
    assert {discovery.discover() for _ in range(5)} == {members_seeds.RETRY_S}
    assert tried == ["alias:1", "silent:1"]
    monkeypatch.setattr(gossip.cluster, "live_peers", list)
    discovery.discover()
    assert tried[2:], "a node that is left alone does not wait for the stale seed's turn"


def test_seeds_added_by_reload_raise_quorum(
    gossip: Gossip, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(gossip._seed_discovery, "discover", lambda: 0.0)
    assert gossip.cluster.quorum(2) == 1
    gossip.set_seeds(("127.0.0.1:99",))
    assert gossip.cluster.quorum(2) == 2
