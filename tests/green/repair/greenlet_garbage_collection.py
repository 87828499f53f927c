"""Tests which blocks are collected, and what blocks a collection. `test_age_clock.py` covers clock steps."""

import random
from types import SimpleNamespace
from typing import Any, cast

import pytest

from p2pfs.cluster.cluster_view import Cluster
from p2pfs.cluster.peer_client import Caller
from p2pfs.cluster.peer_registry import Peers
from p2pfs.cluster.swim.member import Member
from p2pfs.cluster.swim.membership import Membership
from p2pfs.cluster.swim.table import SwimTiming
from p2pfs.config.options import RepairSection
from p2pfs.disks.blocks.store_interface import BlockStat
from p2pfs.formats.ipld.multihash import SHA2_256, Multihash, multihash
from p2pfs.repair import garbage_collection
from p2pfs.repair.garbage_collection import GarbageCollector, GcResult
from p2pfs.repair.resync_queue import ZERO_AMOUNT, Amount


def block(number: int) -> Multihash:
    return multihash(SHA2_256, b"%d" % number)


def test_blocks_within_grace_are_kept() -> None:
    gc_result = GcResult(cutoff_ns=1000)
    gc_result.add([(block(1), BlockStat(10, 1000)), (block(2), BlockStat(20, 1001)), (block(3), BlockStat(30, 5))])
    assert [row[0] for row in gc_result.candidates] == [block(1), block(3)]
    assert gc_result.too_recent == Amount(1, 20)
    assert gc_result.deferred == ZERO_AMOUNT


def test_excess_garbage_is_deferred(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(garbage_collection, "MAX_BLOCKS_PER_PASS", 3)
    gc_result = GcResult(cutoff_ns=1000)
    for number in range(5):
        gc_result.add([(block(number), BlockStat(10, number))])
    assert len(gc_result.candidates) == 3
    assert gc_result.deferred == Amount(2, 20)


def member(id: str, state: str = "alive") -> Member:
    return Member(id, f"node-{id}", ("127.0.0.1:9",), state, 1)


def test_unconfirmed_member_blocks_gc() -> None:
    timing = SwimTiming(max_members=3)
    membership = Membership(member("me"), timing, random.Random(1))
    cluster = Cluster(membership, Peers(Caller("me", "me", "0" * 16), cast(Any, None)), RepairSection)
    replicated_catalog = SimpleNamespace(run=lambda *_: False, catalog=SimpleNamespace(lacks_records=None))
    collector = GarbageCollector(
        cast(Any, None), cluster, cast(Any, SimpleNamespace(replicated_catalog=replicated_catalog))
    )
    membership.merge(0.0, [member("a")], "a")
    assert collector.blocker() == ""
    membership.merge(0.0, [member("b")], "a")
    assert "node-b at 127.0.0.1:9: node-a says that it is a member" in collector.blocker()
    membership.merge(0.0, [member("b")], "b")
    assert collector.blocker() == ""
    membership.merge(0.0, [member("c")], "c")
    assert "the member list is full" in collector.blocker()
