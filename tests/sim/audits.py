"""Simulates the audits of several nodes step by step, so that a test can interleave them in any order.

Each node has its own catalog and its own, possibly wrong, view of the members. A step is what a node does between two
requests to other nodes, and `Node.work` yields after each. The decisions come from `p2pfs.core.repair.audit`.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Iterator
from functools import lru_cache
from typing import NamedTuple

from p2pfs.core.ipld.multihash import shard_of
from p2pfs.core.placement import Candidate, Placement
from p2pfs.core.repair.audit import Live, Stand, Task, decide, may_give_up, owners, wanted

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
    copies: int


class Node:
    """A node's disk, catalog and view of the members."""

    def __init__(self, id: str, members: Iterable[str], room: int | None) -> None:
        self.id = id
        self.members = frozenset(members)
        self.room = room
        self.is_up = True
        self.holds: dict[bytes, int] = {}
        self.catalog: dict[bytes, Record] = {}
        self.work: Iterator[None] | None = None

    def merge(self, catalog: dict[bytes, Record]) -> None:
        for key, record in catalog.items():
            self.catalog[key] = max(record, self.catalog.get(key, record))


class World:
    """All nodes, each with space for `room` blocks.

    `without` disables one safeguard, to show that it is needed: "renewal" (a HAVE request renews the block), "token" (a
    discard applies only to an unrenewed block), and the "age" check and catalog sync ("comparing") of garbage
    collection.
    """

    def __init__(self, ids: str, room: int | None = None, without: str = "") -> None:
        self.nodes = {id: Node(id, ids, room) for id in ids}
        self.now = GRACE
        self.truth: dict[bytes, Record] = {}
        self.fetched: list[tuple[str, bytes]] = []
        self.given_up = self.collected = 0
        self.least_wanted: dict[bytes, int] = {}
        self.branches: set[bytes] = set()
        self._without = without

    def join(self, id: str) -> None:
        self.nodes[id] = Node(id, [*self.nodes, id], None)

    def is_owner(self, id: str, what: bytes) -> bool:
        """Return whether the node owns the block, according to its own view."""
        live = self.live(self.nodes[id], what) or Live(what, self.truth[what].copies, 1, False)
        return id in owners(self.stand(self.nodes[id], what), live)

    def place(self, what: bytes, copies: int, holders: Iterable[str]) -> None:
        """Add an acknowledged block that all nodes know, old enough to be collected if it were unpinned."""
        self.pin(what, copies, self.nodes.values())
        for id in holders:
            self.nodes[id].holds[what] = self.now - GRACE
        self.now += 1

    def pin(self, what: bytes, copies: int, where: Iterable[Node]) -> None:
        self.now += 1
        self.truth[what] = Record(self.now, copies)
        for node in where:
            node.merge({what: self.truth[what]})

    def holders(self, what: bytes) -> list[str]:
        return [node.id for node in self.nodes.values() if what in node.holds]

    def lost(self) -> list[bytes]:
        """Return the live blocks that are on no disk."""
        return [what for what, record in self.truth.items() if record.copies and not self.holders(what)]

    # --- request handlers ----------------------------------------------------------------------------

    def have(self, id: str, what: bytes) -> bool:
        node = self.nodes[id]
        if not node.is_up or what not in node.holds:
            return False
        if self._without != "renewal":
            node.holds[what] = self.now
        return True

    def put(self, id: str, what: bytes) -> bool:
        node = self.nodes[id]
        if what not in node.holds and self.is_full(id):
            return False
        node.holds[what] = self.now
        return True

    def is_full(self, id: str) -> bool:
        node = self.nodes[id]
        return node.room is not None and len(node.holds) >= node.room

    def discard(self, node: Node, what: bytes, token: int) -> bool:
        if what not in node.holds or (node.holds[what] != token and self._without != "token"):
            return False
        del node.holds[what]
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

    def stand(self, node: Node, what: bytes) -> Stand:
        up = frozenset(other.id for other in self.nodes.values() if other.is_up)
        return Stand(node.id, order(node.members, shard_of(what)), up, len(node.members))

    def live(self, node: Node, what: bytes) -> Live | None:
        record = node.catalog.get(what)
        if record is None or (record.copies == 0 and record.stamp <= self.now - GRACE):
            return None
        return Live(what, record.copies, 1, what in self.branches)

    def _pass(self, node: Node) -> Iterator[None]:
        unwanted = []
        for what in sorted({*node.catalog, *node.holds}):
            live = self.live(node, what)
            task = decide(self.stand(node, what), live, what in node.holds)
            if live is not None and Task.FETCH in task:
                yield from self._fetch(node, what)
            elif live is not None and Task.GIVE_UP in task:
                yield from self._give_up(node, live)
            elif Task.COLLECT in task and (node.holds[what] <= self.now - GRACE or self._without == "age"):
                unwanted.append((what, node.holds[what]))
        if unwanted:
            yield from self._collect(node, unwanted)

    def _fetch(self, node: Node, what: bytes) -> Iterator[None]:
        yield
        is_somewhere = any(what in other.holds for other in self.nodes.values() if other.is_up)
        if is_somewhere and what not in node.holds and self.put(node.id, what):
            self.fetched.append((node.id, what))

    def _give_up(self, node: Node, live: Live) -> Iterator[None]:
        what, stand = live.block, self.stand(node, live.block)
        token = node.holds[what]
        self.least_wanted[what] = min(wanted(stand, live), self.least_wanted.get(what, 99))
        asked, holders = owners(stand, live), set()
        for id in asked:
            yield
            if self.have(id, what):
                holders.add(id)
        full = {id for id in set(asked) - holders if self.is_full(id)}
        for id in set(stand.order) - {*asked, node.id} if full else ():
            yield
            if self.have(id, what):
                holders.add(id)
        yield
        if not live.is_branch and may_give_up(stand, live, holders, full):
            self.given_up += self.discard(node, what, token)

    def _collect(self, node: Node, unwanted: list[tuple[bytes, int]]) -> Iterator[None]:
        for other in self.nodes.values():
            yield
            if not other.is_up:
                return
            if self._without != "comparing":
                node.merge(other.catalog)
                other.merge(node.catalog)
        yield
        still = [(what, token) for what, token in unwanted if self.live(node, what) is None]
        for what, token in still:
            yield
            self.collected += self.discard(node, what, token)

    def begin_store(self, id: str, what: bytes, copies: int) -> None:
        """Replace the node's current work with a store."""
        self.nodes[id].work = self._store(self.nodes[id], what, copies)

    def _store(self, node: Node, what: bytes, copies: int) -> Iterator[None]:
        begin, kept = self.now, 0
        for id in self.stand(node, what).order:
            yield
            if kept < copies and self.nodes[id].is_up:
                kept += self.have(id, what) or self.put(id, what)
        yield
        # A store must not take so long that its first blocks become collectable before its pin exists.
        if kept and self.now - begin < GRACE // 2:
            self.pin(what, copies, [node])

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
