"""The leaves of a store that wait for a stripe, and their place in the spool while its client pauses."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from p2pfs import green
from p2pfs.core.ipld.multihash import Multihash
from p2pfs.node.stripes.components import StripeStore
from p2pfs.node.stripes.open_stripe import OpenStripe
from p2pfs.node.transfer.local_store import Block
from p2pfs.pacing.spool import Backlog, Spool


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
