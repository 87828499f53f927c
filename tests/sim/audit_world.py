"""Simulates the audits of several nodes step by step, so that a test can interleave them in any order.

Each node has its own catalog and its own, possibly wrong, view of the members. A step is what a node does between two
requests to other nodes, and `AuditNode.work` yields after each. The decisions come from
`p2pfs.core.repair.block_decisions`.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Iterator
from functools import lru_cache
from typing import NamedTuple

from p2pfs.core.ipld.multihash import shard_of
from p2pfs.core.placement import Candidate, Placement
from p2pfs.core.repair.block_decisions import (
    AuditAction,
    LiveBlock,
    ShardView,
    decide,
    may_drop,
    owners,
    target_replicas,
)

GRACE = 1000
"""The minimum age for garbage collection. One step takes one time unit."""


def block(number: int) -> bytes:
    """Return the multihash of a test block."""
    return b"\x12\x20" + hashlib.sha256(b"%d" % number).digest()


@lru_cache(maxsize=512)
def placement(ids: frozenset[str]) -> Placement:
    """Return the placement for this set of members."""
    return Placement(Candidate(id, 1.0, "") for id in ids)


@lru_cache(maxsize=65536)
def order(ids: frozenset[str], shard: int) -> tuple[str, ...]:
    """Return a shard's rank order among these members."""
    return placement(ids).order(shard)


class Record(NamedTuple):
    """A block's catalog record: the replica count of its pin, or 0 once the pin is removed."""

    stamp: int
    replicas: int


class AuditNode:
    """A node's disk, catalog and view of the members."""

    def __init__(self, id: str, members: Iterable[str], capacity: int | None) -> None:
        self.id = id
        self.members = frozenset(members)
        self.capacity = capacity
        self.is_up = True
        self.holds: dict[bytes, int] = {}
        self.catalog: dict[bytes, Record] = {}
        self.work: Iterator[None] | None = None

    def merge(self, catalog: dict[bytes, Record]) -> None:
        for key, record in catalog.items():
            self.catalog[key] = max(record, self.catalog.get(key, record))


class AuditWorld:
    """All nodes, each with space for `capacity` blocks.

    `without` disables one safeguard, to show that it is needed: "renewal" (a HAVE request renews the block), "token" (a
    discard applies only to an unrenewed block), and the "age" check and catalog sync ("comparing") of garbage
    collection.
    """

    def __init__(self, ids: str, capacity: int | None = None, without: str = "") -> None:
        self.nodes = {id: AuditNode(id, ids, capacity) for id in ids}
        self.now = GRACE
        self.truth: dict[bytes, Record] = {}
        self.fetched: list[tuple[str, bytes]] = []
        self.handed_off = self.collected = 0
        self.min_replicas: dict[bytes, int] = {}
        self.branches: set[bytes] = set()
        self._without = without

    def join(self, id: str) -> None:
        self.nodes[id] = AuditNode(id, [*self.nodes, id], None)

    def is_owner(self, id: str, block_id: bytes) -> bool:
        """Return whether the node owns the block, according to its own view."""
        live = self.live(self.nodes[id], block_id) or LiveBlock(block_id, self.truth[block_id].replicas, 1, False)
        return id in owners(self.view(self.nodes[id], block_id), live)

    def place(self, block_id: bytes, replicas: int, holders: Iterable[str]) -> None:
        """Add an acknowledged block that all nodes know, old enough to be collected if it were unpinned."""
        self.pin(block_id, replicas, self.nodes.values())
        for id in holders:
            self.nodes[id].holds[block_id] = self.now - GRACE
        self.now += 1

    def pin(self, block_id: bytes, replicas: int, where: Iterable[AuditNode]) -> None:
        self.now += 1
        self.truth[block_id] = Record(self.now, replicas)
        for node in where:
            node.merge({block_id: self.truth[block_id]})

    def holders(self, block_id: bytes) -> list[str]:
        return [node.id for node in self.nodes.values() if block_id in node.holds]

    def lost(self) -> list[bytes]:
        """Return the live blocks that are on no disk."""
        return [block_id for block_id, record in self.truth.items() if record.replicas and not self.holders(block_id)]

    # --- request handlers ----------------------------------------------------------------------------

    def have(self, id: str, block_id: bytes) -> bool:
        node = self.nodes[id]
        if not node.is_up or block_id not in node.holds:
            return False
        if self._without != "renewal":
            node.holds[block_id] = self.now
        return True

    def put(self, id: str, block_id: bytes) -> bool:
        node = self.nodes[id]
        if block_id not in node.holds and self.is_full(id):
            return False
        node.holds[block_id] = self.now
        return True

    def is_full(self, id: str) -> bool:
        node = self.nodes[id]
        return node.capacity is not None and len(node.holds) >= node.capacity

    def discard(self, node: AuditNode, block_id: bytes, token: int) -> bool:
        if block_id not in node.holds or (node.holds[block_id] != token and self._without != "token"):
            return False
        del node.holds[block_id]
        return True

    # --- background work -----------------------------------------------------------------------------

    def run(self, id: str) -> None:
        """Run one step of the node's current work, starting an audit pass if it is idle."""
        self.now += 1
        node = self.nodes[id]
        if not node.is_up:
            return
        if node.work is None:
            node.work = self._pass(node)
        if next(node.work, "end") == "end":
            node.work = None

    def view(self, node: AuditNode, block_id: bytes) -> ShardView:
        up = frozenset(other.id for other in self.nodes.values() if other.is_up)
        return ShardView(node.id, order(node.members, shard_of(block_id)), up, len(node.members))

    def live(self, node: AuditNode, block_id: bytes) -> LiveBlock | None:
        record = node.catalog.get(block_id)
        if record is None or (record.replicas == 0 and record.stamp <= self.now - GRACE):
            return None
        return LiveBlock(block_id, record.replicas, 1, block_id in self.branches)

    def _pass(self, node: AuditNode) -> Iterator[None]:
        garbage = []
        for block_id in sorted({*node.catalog, *node.holds}):
            live = self.live(node, block_id)
            task = decide(self.view(node, block_id), live, block_id in node.holds)
            if live is not None and AuditAction.FETCH in task:
                yield from self._fetch(node, block_id)
            elif live is not None and AuditAction.DROP in task:
                yield from self._hand_off(node, live)
            elif AuditAction.COLLECT in task and (node.holds[block_id] <= self.now - GRACE or self._without == "age"):
                garbage.append((block_id, node.holds[block_id]))
        if garbage:
            yield from self._collect(node, garbage)

    def _fetch(self, node: AuditNode, block_id: bytes) -> Iterator[None]:
        yield
        is_somewhere = any(block_id in other.holds for other in self.nodes.values() if other.is_up)
        if is_somewhere and block_id not in node.holds and self.put(node.id, block_id):
            self.fetched.append((node.id, block_id))

    def _hand_off(self, node: AuditNode, live: LiveBlock) -> Iterator[None]:
        block_id, view = live.block, self.view(node, live.block)
        token = node.holds[block_id]
        self.min_replicas[block_id] = min(target_replicas(view, live), self.min_replicas.get(block_id, 99))
        targets, holders = owners(view, live), set()
        for id in targets:
            yield
            if self.have(id, block_id):
                holders.add(id)
        full = {id for id in set(targets) - holders if self.is_full(id)}
        for id in set(view.order) - {*targets, node.id} if full else ():
            yield
            if self.have(id, block_id):
                holders.add(id)
        yield
        if not live.is_branch and may_drop(view, live, holders, full):
            self.handed_off += self.discard(node, block_id, token)

    def _collect(self, node: AuditNode, garbage: list[tuple[bytes, int]]) -> Iterator[None]:
        for other in self.nodes.values():
            yield
            if not other.is_up:
                return
            if self._without != "comparing":
                node.merge(other.catalog)
                other.merge(node.catalog)
        yield
        still = [(block_id, token) for block_id, token in garbage if self.live(node, block_id) is None]
        for block_id, token in still:
            yield
            self.collected += self.discard(node, block_id, token)

    def begin_store(self, id: str, block_id: bytes, replicas: int) -> None:
        """Replace the node's current work with a store."""
        self.nodes[id].work = self._store(self.nodes[id], block_id, replicas)

    def _store(self, node: AuditNode, block_id: bytes, replicas: int) -> Iterator[None]:
        begin, kept = self.now, 0
        for id in self.view(node, block_id).order:
            yield
            if kept < replicas and self.nodes[id].is_up:
                kept += self.have(id, block_id) or self.put(id, block_id)
        yield
        # A store must not take so long that its first blocks become collectable before its pin exists.
        if kept and self.now - begin < GRACE // 2:
            self.pin(block_id, replicas, [node])

    def learn(self, id: str, members: Iterable[str]) -> None:
        """Give a running node the member list and the records of all catalogs."""
        node = self.nodes[id]
        if not node.is_up:
            return
        node.members = frozenset(members)
        for other in self.nodes.values():
            node.merge(other.catalog)

    def settle(self, members: Iterable[str]) -> None:
        """Give all running nodes the same view, then run their audit passes until nothing changes."""
        for node in self.nodes.values():
            self.learn(node.id, members)
            node.work = None
        for _ in range(20):
            before = {id: sorted(node.holds) for id, node in self.nodes.items()}
            for node in self.nodes.values():
                for _ in self._pass(node) if node.is_up else ():
                    self.now += 1
            if before == {id: sorted(node.holds) for id, node in self.nodes.items()}:
                return
        raise AssertionError("the passes go on for ever")
