"""Members that repair, drop and collect the blocks of one pin, each by its own view and its own copy of the pin.

The live set comes from the real mark phase, and every decision from `core/`. A task is a generator that yields wherever
a node waits for the network or a disk, so a seed chooses the interleaving. The order of the steps follows
`node/repair/stripe_repair.py`, `stripe_surplus.py` and `replica_count.py`.
"""

from __future__ import annotations

import collections
import functools
import itertools
import json
import random
from collections.abc import Callable, Hashable, Iterable, Iterator, Sequence
from types import SimpleNamespace
from typing import Any, NamedTuple

from p2pfs.core.ipld.cid import CID, DAG_JSON, RAW
from p2pfs.core.ipld.multihash import SHA2_256, Multihash, multihash, shard_of
from p2pfs.core.meta.pins import Pin
from p2pfs.core.redundancy import MAX_PARITY, Coding
from p2pfs.core.repair import block_decisions
from p2pfs.core.repair.block_decisions import AuditAction, LiveBlock, ShardView, decide, owners
from p2pfs.core.stripes import stripe_map
from p2pfs.core.stripes.decisions import assess, may_drop
from p2pfs.core.stripes.placement import Host, Topology, place
from p2pfs.core.stripes.stripe import Stripe
from p2pfs.core.stripes.survival import Location, Locations, Survival
from p2pfs.node.repair.mark import Marker
from tests.unit.core.stripes.layouts import topology_of

Task = Iterator[None]
BRANCHES: dict[Multihash, bytes] = {}
"""Roots and maps. Every member has them, so they are not simulated."""


def pin_of(leaves: Sequence[Multihash], replicas: int, coding: Coding | None = None) -> Pin:
    data = json.dumps([{"/": str(CID(RAW, it))} for it in leaves]).encode()
    BRANCHES[root := multihash(SHA2_256, data)] = data
    return Pin(CID(DAG_JSON, root), "", 0, None, replicas, len(leaves) + 1, 0, 1, "origin", coding=coding)


def map_of(stripes: Sequence[Stripe]) -> CID:
    cid, data = stripe_map.encode(stripe_map.MapBlock(stripes))
    BRANCHES[cid.multihash] = data
    return cid


class Needs(NamedTuple):
    """What a pin keeps alive."""

    blocks: dict[Multihash, LiveBlock]
    stripes: Sequence[Stripe]


@functools.lru_cache(64)
def needs_of(pin: Pin) -> Needs:
    def read(block: Multihash, view: memoryview) -> int:
        view[: len(BRANCHES[block])] = BRANCHES[block]
        return len(BRANCHES[block])

    marked: list[LiveBlock] = []
    local: Any = SimpleNamespace(run=lambda work, *args: work(*args), store=SimpleNamespace(read=read))
    Marker(local, local, memoryview(bytearray(65536)), marked.extend).mark([pin])
    blocks: dict[Multihash, LiveBlock] = {}
    for live in marked:
        blocks[live.block] = live.merged(blocks.get(live.block, live))
    root = pin.coding and pin.coding.map
    stripes = stripe_map.decode(root, BRANCHES[root.multihash]).stripes if root else []
    return Needs({block: it.with_fallback() for block, it in blocks.items() if not it.is_branch}, stripes)


class World:
    """`hosts`, `copies` and `pin` are the truth. `views` and `pins` are what each member believes."""

    def __init__(self, hosts: Iterable[Host], leaves: Sequence[Multihash], pin: Pin, seed: object) -> None:
        self.rng = random.Random(str(seed))
        self.hosts = {it.id: it for it in hosts}
        self.leaves, self.pin = leaves, pin
        self.pins = dict.fromkeys(self.hosts, pin)
        self.views = dict.fromkeys(self.hosts, topology_of(self.hosts.values()))
        self.copies: dict[Multihash, dict[Location, int]] = collections.defaultdict(dict)
        """The age token of each copy."""
        self.clock = itertools.count(1)
        self.leased_after = float("inf")
        """Copies with a later token are neither dropped nor collected."""
        self.tasks: list[Task] = []
        self.writes = self.removals = 0
        self.on_removed: Callable[[Topology], None] = lambda view: None
        """Called with the view of the member that has removed a copy."""
        topology = topology_of(self.hosts.values())
        for stripe in needs_of(pin).stripes:
            for id, block in zip(place(topology, stripe), stripe.blocks, strict=True):
                self.put(id, block, stripe.blocks)
        for block, live in needs_of(pin).blocks.items():
            for id in topology.placement.owners(shard_of(block), live.replicas):
                self.put(id, block)
        self.writes = 0

    # --- the truth -----------------------------------------------------------------------------------

    def holders(self, block: Multihash) -> set[str]:
        return {it.member for it in self.copies[block]}

    def lose(self, is_lost: Callable[[Location], bool]) -> None:
        for block, copies in self.copies.items():
            self.copies[block] = {it: token for it, token in copies.items() if not is_lost(it)}

    def is_readable(self, has_copy: Callable[[Multihash], bool]) -> bool:
        whole = (it for it in needs_of(self.pin).stripes if sum(map(has_copy, it.blocks)) >= it.needed)
        return {it for it in self.leaves if not has_copy(it)} <= {leaf for it in whole for leaf in it.leaves}

    def survives(self, count: int, domain: Callable[[Location], Hashable]) -> bool:
        """Try every set of this many losses."""
        where = {block: set(map(domain, self.copies[block])) for block in needs_of(self.pin).blocks}
        domains = set().union(*where.values())
        losses = map(set, itertools.combinations(domains, min(count, len(domains))))
        return all(self.is_readable(lambda block, lost=lost: not where[block] <= lost) for lost in losses)

    def _domains(self) -> list[Callable[[Location], Hashable]]:
        return [lambda it: it, lambda it: it.member, lambda it: self.hosts[it.member].zone]

    def covers(self, survival: Survival) -> bool:
        return all(map(self.survives, survival, self._domains()))

    def survival(self) -> Survival:
        counts = range(MAX_PARITY + 1)
        return Survival(*(sum(self.survives(count, domain) for count in counts) - 1 for domain in self._domains()))

    # --- requests ------------------------------------------------------------------------------------

    def put(self, id: str, block: Multihash, group: Sequence[Multihash] = ()) -> None:
        """Store a block on the disk that has the fewest of `group`."""
        if not self.renew(id, block) and self.hosts[id].is_usable:
            self.copies[block][self._emptiest_disk(id, group)] = next(self.clock)
            self.writes += 1

    def _emptiest_disk(self, id: str, group: Sequence[Multihash]) -> Location:
        disks = [Location(id, str(it)) for it in range(self.hosts[id].disks)]
        self.rng.shuffle(disks)
        return min(disks, key=lambda disk: sum(disk in self.copies[it] for it in group))

    def renew(self, id: str, block: Multihash) -> set[Location]:
        found = {it for it in self.copies[block] if it.member == id}
        self.copies[block].update(dict.fromkeys(found, next(self.clock)))
        return found

    def locate(self, view: Topology, stripe: Stripe) -> Locations:
        asked = {id for id, host in view.hosts.items() if host.is_reachable}
        return [{it for it in self.copies[block] if it.member in asked} for block in stripe.blocks]

    def _token(self, me: str, block: Multihash) -> int:
        return max((token for it, token in self.copies[block].items() if it.member == me), default=0)

    def _discard(self, me: str, view: Topology, block: Multihash, token: int) -> None:
        if 0 < token == self._token(me, block) <= self.leased_after:
            self.copies[block] = {it: token for it, token in self.copies[block].items() if it.member != me}
            self.removals += 1
            self.on_removed(view)

    # --- tasks ---------------------------------------------------------------------------------------

    def repair(self, me: str, stripe: Stripe) -> Task:
        view = self.views[me]
        assessment = assess(view, stripe, self.locate(view, stripe))
        for position in assessment.transfers:
            yield
            if self.copies[stripe.blocks[position]] or sum(map(bool, self.locate(view, stripe))) >= stripe.needed:
                self.put(assessment.members[position], stripe.blocks[position], stripe.blocks)

    def arrange(self, me: str, stripe: Stripe) -> None:
        """Once each block is on its member, move those that share a disk to emptier ones."""
        def load(disk: Location) -> int:
            return sum(disk in self.copies[it] for it in group)

        if self.hosts[me].disks == 1:
            return
        assessment = assess(self.views[me], stripe, self.locate(self.views[me], stripe))
        group = [block for block, id in zip(stripe.blocks, assessment.members, strict=True) if id == me]
        for block in [] if assessment.absent else group:
            for disk in [it for it in self.copies[block] if it.member == me and load(it) > 1]:
                if load(target := self._emptiest_disk(me, group)) < load(disk) - 1:
                    self.copies[block][target] = self.copies[block].pop(disk)
                    self.writes += 1

    def audit(self, me: str, block: Multihash) -> Task:
        view, needs = self.views[me], needs_of(self.pins[me])
        order = tuple(it.id for it in view.owners(shard_of(block)))
        reachable = frozenset(id for id, host in view.hosts.items() if host.is_reachable)
        shard, live = ShardView(me, order, reachable, len(order)), needs.blocks.get(block)
        action = decide(shard, live, me in self.holders(block))
        if live is None:
            if AuditAction.COLLECT in action and self.pins[me] == self.pin:  # collection waits for a synced catalog
                self._discard(me, view, block, self._token(me, block))
        elif AuditAction.FETCH in action:
            yield
            if self.copies[block] or self.is_readable(lambda it: bool(self.copies[it])):
                self.put(me, block)
        elif AuditAction.DROP in action:
            yield from self._drop_replica(me, view, shard, live, self._token(me, block))
        elif live.parity and me in self.holders(block) and me not in owners(shard, live):
            yield from self._drop_striped(me, view, shard, live, [it for it in needs.stripes if block in it.blocks])

    def _drop_replica(self, me: str, view: Topology, shard: ShardView, live: LiveBlock, token: int) -> Task:
        holders = set()
        for id in owners(shard, live):
            yield
            holders.update(it.member for it in self.renew(id, live.block))
        yield
        if block_decisions.may_drop(shard, live, holders, set()):
            self._discard(me, view, live.block, token)

    def _drop_striped(self, me: str, view: Topology, shard: ShardView, live: LiveBlock, stripes: list[Stripe]) -> Task:
        known = {it: assess(view, it, self.locate(view, it)) for it in stripes}
        if any(it.absent or it.members[stripe.blocks.index(live.block)] == me for stripe, it in known.items()):
            return
        yield
        token = self._token(me, live.block)
        if token > self.leased_after:
            return
        for stripe, assessment in known.items():
            confirmed = []
            for id, block in zip(assessment.members, stripe.blocks, strict=True):
                yield
                confirmed.append(self.renew(id, block))
            if not may_drop(view, stripe, assessment, confirmed):
                return
        yield
        if live.replicas:
            yield from self._drop_replica(me, view, shard, live, token)
        else:
            self._discard(me, view, live.block, token)

    # --- scheduling ----------------------------------------------------------------------------------

    def running(self) -> list[str]:
        return [id for id, host in self.hosts.items() if host.is_reachable]

    def step(self) -> None:
        """Start a task on some member, or let one continue. Old tasks may wait for a long time."""
        rng, me = self.rng, self.rng.choice(self.running())
        if self.tasks and rng.random() < 0.75:
            task = rng.choice(self.tasks)
            if next(task, self) is self:
                self.tasks.remove(task)
        elif (stripes := needs_of(self.pins[me]).stripes) and rng.random() < 0.3:
            stripe = rng.choice(stripes)
            self.tasks.append(self.repair(me, stripe))
            self.arrange(me, stripe)
        else:
            block = rng.choice(list(self.copies))
            holders = sorted(self.holders(block))
            self.tasks.append(self.audit(rng.choice([me, *holders]), block))

    def agree(self, out: Iterable[str] = ()) -> None:
        """Give every member the true view and the newest pin."""
        self.views = dict.fromkeys(self.hosts, topology_of(self.hosts.values(), out))
        self.pins = dict.fromkeys(self.hosts, self.pin)

    def settle(self, rounds: int = 10) -> None:
        """Let the leases end, and run all tasks of all members until nothing changes."""
        self.leased_after = float("inf")
        for _ in range(rounds):
            before, tasks, self.tasks = (self.writes, self.removals), self.tasks, []
            for stripe in needs_of(self.pin).stripes:
                tasks.append(self.repair(self.running()[0], stripe))
                for me in self.running():
                    self.arrange(me, stripe)
            tasks += [self.audit(me, block) for block in list(self.copies) for me in self.running()]
            collections.deque(itertools.chain(*tasks), maxlen=0)
            if (self.writes, self.removals) == before:
                return
        raise AssertionError("blocks are still being moved")

    def is_in_place(self) -> bool:
        """Return whether each block is where the pin needs it, and nowhere else."""
        view, needs = self.views[self.running()[0]], needs_of(self.pin)
        wanted = {
            (id, block) for block, live in needs.blocks.items()
            for id in view.placement.owners(shard_of(block), live.replicas)
        }
        wanted.update(pair for it in needs.stripes for pair in zip(place(view, it), it.blocks, strict=True))
        return wanted == {(id, block) for block in self.copies for id in self.holders(block)}
