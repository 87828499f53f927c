"""Decides for each leaf of a store whether it joins a stripe, waits for one, or is cut.

Each leaf ends up in a `Plan` or in `held`. A held leaf is not stored yet, so a store writes those before it commits.
Nothing here yields, because several greenlets add leaves: two of them could otherwise both take the last position of
an open stripe.
"""

from collections.abc import Callable, Iterable, Sequence
from typing import NamedTuple

from p2pfs import green
from p2pfs.content.replicate import OnWrite
from p2pfs.content.stripes.components import StripeStore
from p2pfs.content.stripes.open_stripe import OpenStripe, Reserved
from p2pfs.content.stripes.rules.placement import Topology
from p2pfs.content.stripes.rules.waste_limit import Allowance
from p2pfs.disks.local_store import Block
from p2pfs.formats.ipld.multihash import Multihash
from p2pfs.formats.redundancy import Redundancy
from p2pfs.net.pacing.spool import Backlog, Spool

SIMILAR = 1.2
"""A leaf joins a stripe whose longest leaf differs from it by at most this factor."""
LEAVES_PER_OPEN_STRIPE = 6
MAX_OPEN_STRIPES = 6


class Plan(NamedTuple):
    """What is to be written for some leaves."""

    topology: Topology
    reserved: list[Reserved]
    """Leaves that have their position in a stripe."""
    cuts: list[Block]
    """Leaves that each get a stripe of their own pieces."""
    postponed: list[Block]
    """Leaves for which no stripe can be opened. They get replicas, and are converted later."""


class LeafPlanner:
    """The open stripes and the held leaves of one store."""

    def __init__(
        self, stripes: StripeStore, policy: Redundancy, may_open: Callable[[Topology, int], bool], on_write: OnWrite
    ) -> None:
        """`may_open` is asked before each new stripe, with the size of its blocks."""
        self._stripes, self._policy = stripes, policy
        self._may_open, self._on_write = may_open, on_write
        self._grouping = Grouping()
        self.may_cut = stripes.may_cut
        self.allowance = Allowance(policy, is_limited=self.may_cut)
        self.held = HeldLeaves(stripes)
        self.open: list[OpenStripe] = []

    def add(self, leaves: list[Block]) -> Plan:
        """Plan leaves. Those that have to wait are copied."""
        plan = Plan(self._stripes.exchange.topology(), [], [], [])
        for leaf, data in leaves:
            self._assign(plan, leaf, data)
        self.held.detach(leaves)
        return plan

    def cut(self, leaves: list[Block]) -> Plan:
        """Plan to cut leaves, whatever the allowance admits."""
        self._assign_cuts(plan := Plan(self._stripes.exchange.topology(), [], [], []), leaves)
        return plan

    def cut_held(self, plan: Plan) -> Plan:
        """Add the held leaves to a plan."""
        self._assign_cuts(plan, self.held.take())
        return plan

    def seal_all(self) -> list[OpenStripe]:
        """End the open stripes, and return them."""
        stripes = list(self.open)
        for stripe in stripes:
            self._seal(stripe)
        return stripes

    def _assign(self, plan: Plan, leaf: Multihash, data: memoryview) -> None:
        """Give a leaf a stripe if the allowance admits it. Otherwise hold it until others make up for its parity."""
        held, parity_sizes = self.held, [max(stripe.sizes) for stripe in self.open]
        index = self._grouping.choose(parity_sizes, len(data), self._stripes.may_open)
        stripe, parity_size = (None, 0) if index is None else (self.open[index], parity_sizes[index])
        if (self.open or not held.leaves) and self.allowance.admit([len(data)], parity_size):
            self._reserve(plan, [(leaf, data)], stripe)
            return
        held.add(leaf, data)
        may_start_stripe = not self.open or len(held.leaves) >= self._policy.data
        if may_start_stripe and (group := self.allowance.admit_group(held.sizes)):
            self._reserve(plan, held.take(group))
        elif len(held.leaves) > self._policy.data:
            shortest = held.sizes.index(min(held.sizes))
            self._assign_cuts(plan, held.take([shortest]))

    def _reserve(self, plan: Plan, leaves: list[Block], stripe: OpenStripe | None = None) -> None:
        """Put leaves into an open stripe, or a new one."""
        if stripe is None:
            has_memory = self._stripes.may_open or len(leaves) == self._policy.data
            if not has_memory or not self._may_open(plan.topology, len(leaves[0][1])):
                plan.postponed.extend(leaves)
                return
            self.open.append(stripe := OpenStripe(self._stripes.exchange, plan.topology, self._policy, self._on_write))
            self._stripes.open_stripes.add(stripe)
        plan.reserved.extend(stripe.reserve(leaf, data) for leaf, data in leaves if leaf not in stripe.members)
        if len(stripe.sizes) == self._policy.data:
            self._seal(stripe)

    def _assign_cuts(self, plan: Plan, leaves: list[Block]) -> None:
        for leaf, data in leaves:
            self.allowance.count_cut(len(data))
            # An older node may have joined since the store began. From here on, none can.
            may_open = self._stripes.may_cut and self._may_open(plan.topology, len(data) // self._policy.data)
            self._stripes.here.has_cuts |= may_open
            (plan.cuts if may_open else plan.postponed).append((leaf, data))

    def _seal(self, stripe: OpenStripe) -> None:
        self.open.remove(stripe)
        self._stripes.open_stripes.discard(stripe)


# --- held leaves --------------------------------------------------------------------------------------
# The leaves of a store that wait for a stripe, and their place in the spool while its client pauses.

class HeldLeaves:
    """Between `park` and `unpark`, it seems empty."""

    def __init__(self, stripes: StripeStore) -> None:
        self._stripes = stripes
        self.leaves: list[Block] = []
        self._parked: Backlog | None = None
        self._parked_sizes: list[tuple[Multihash, int]] = []
        self._unparking = green.Semaphore(1)

    @property
    def sizes(self) -> list[int]:
        """The size of each leaf."""
        return [len(data) for _, data in self.leaves]

    def add(self, leaf: Multihash, data: memoryview) -> None:
        """Hold a leaf. Call `detach` before its buffer is used again."""
        self.leaves.append((leaf, data))
        self._stripes.held_bytes += len(data)

    def detach(self, leaves: Iterable[Block]) -> None:
        """Copy those of these leaves that are still held."""
        borrowed = dict(leaves)
        self.leaves = [(leaf, memoryview(bytes(data)) if leaf in borrowed else data) for leaf, data in self.leaves]

    def take(self, indexes: Sequence[int] | None = None) -> list[Block]:
        """Remove and return these leaves, or all."""
        indexes = range(len(self.leaves)) if indexes is None else indexes
        taken = [self.leaves[it] for it in indexes]
        self.leaves = [leaf for it, leaf in enumerate(self.leaves) if it not in indexes]
        self._stripes.held_bytes -= sum(len(data) for _, data in taken)
        return taken

    def park(self, spool: Spool, open: Sequence[OpenStripe]) -> None:
        """Move the leaves, and the parity of the open stripes, to the spool. Raises Busy."""
        if self._parked is None and (self.leaves or open):
            self._parked = Backlog(spool)
            for stripe in open:
                for block in stripe.parity.blocks():
                    self._parked.append(block)
                stripe.parity.recycle()
                self._stripes.open_stripes.discard(stripe)
            for _, data in self.leaves:
                self._parked.append(data)
            self._parked_sizes = [(leaf, len(data)) for leaf, data in self.take()]

    def unpark(self, open: Sequence[OpenStripe]) -> None:
        """Undo `park`."""
        with self._unparking:
            if self._parked is None:
                return
            self._stripes.open_stripes.update(open)  # even beyond the limit, because they must be completed
            for stripe in open:
                for block in stripe.parity.restore():
                    self._parked.read_into(block)
            for leaf, size in self._parked_sizes:
                self._parked.read_into(data := memoryview(bytearray(size)))
                self.add(leaf, data)
            self._parked.close()
            self._parked = None

    def close(self) -> None:
        """Forget everything."""
        self.take()
        if self._parked is not None:
            self._parked.close()


# --- grouping ------------------------------------------------------------------------------------------
# Groups leaves of similar length into stripes, because a parity block is as long as the longest leaf.

class Grouping:
    """Assigns the leaves of one store to stripes. tests/sim/test_stripe_space.py measures the result.

    Each open stripe may end short, so their number grows only with the leaves that differ in length from the one
    before. A file of fixed chunks therefore has one.
    """

    def __init__(self) -> None:
        self._last_size = 0
        self._size_changes = 0

    def choose(self, longest: Sequence[int], size: int, may_open: bool = True) -> int | None:
        """Return the index of the open stripe for a leaf, given the longest leaf of each; None to open another."""
        def distance(index: int) -> float:
            return max(longest[index], size) / min(longest[index], size)

        self._size_changes += size != self._last_size
        self._last_size = size
        best = min(range(len(longest)), key=distance, default=None)
        may_open &= len(longest) < min(MAX_OPEN_STRIPES, self._size_changes // LEAVES_PER_OPEN_STRIPE)
        return None if best is None or (may_open and distance(best) > SIMILAR) else best
