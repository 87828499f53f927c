"""The mark phase: walks the DAGs of pins and adds their blocks to the live set.

The audit uses this instead of `formats.ipld.dag.walk` for its long walks. Each branch is read, verified and decoded
in one native job, leaves are not kept in memory, and the walk sleeps for as long as it works.
"""

import collections
import logging
import time
from collections.abc import Callable, Iterable, Sequence
from typing import NamedTuple, Protocol

from p2pfs import errors, green
from p2pfs.base.rate_limit import pause_after
from p2pfs.catalog.pins import Pin
from p2pfs.disks.index.live_block import LiveBlock, new_live_block
from p2pfs.disks.local_store import LocalStore
from p2pfs.formats.ipld import dag
from p2pfs.formats.ipld.cid import CID, LEAF_CODECS
from p2pfs.formats.ipld.multihash import IDENTITY, Multihash, digest_of
from p2pfs.formats.stripes import stripe_map
from p2pfs.formats.stripes.stripe import Stripe

log = logging.getLogger(__name__)

SLEEP_RATIO = 1.0
"""Seconds of sleep per second of work, which limits the walk to half a core."""
PAGE = 250
"""Pins per batch. Progress is reported after each batch."""
MAX_MISSING = 100
MAX_VISITED = 100_000
"""The most visited branches to remember, about 15 MB. Beyond that, all are forgotten and may be read again."""


class BranchSource(Protocol):
    """Supplies the branches that this node lacks, as `Fetcher` does."""

    def branch(self, cid: CID) -> bytes:
        """Return a verified branch. Raises P2pfsError."""


class _Need(NamedTuple):
    """The redundancy that a pin requires for the blocks below its root, or with `is_map` below its stripe map."""

    replicas: int
    has_parity: bool = False
    has_stripes: bool = False
    """Whether the pin has a stripe map. If not, its leaves need replicas even where another pin's stripe has them."""
    is_map: bool = False

    def leaves(self, sized: Iterable[tuple[Multihash, int]]) -> list[LiveBlock]:
        replicas, fallback = 0 if self.has_stripes else self.replicas, self.replicas * self.has_parity
        return [new_live_block((it, replicas, size, False, fallback, 0, False, False)) for it, size in sized]

    def branch(self, block: Multihash, size: int) -> LiveBlock:
        return LiveBlock(block, self.replicas, size, True, self.replicas * self.has_parity, is_map=self.is_map)

    def stripe(self, stripe: Stripe) -> list[LiveBlock]:
        parity = stripe.policy.parity if self.replicas else 0
        blocks = stripe.contents.items()
        return [new_live_block((it, 0, size, False, 0, parity, False, True)) for it, size in blocks]


def _need_of(pin: Pin) -> _Need:
    coding = pin.coding
    if pin.removed or coding is None or not coding.policy.is_coded:
        return _Need(0 if pin.removed else pin.replicas)
    if not coding.map:
        return _Need(pin.replicas, has_parity=True)
    # During a conversion, the old stripes suffice until the new map exists.
    return _Need(min(pin.replicas, coding.policy.replicas), has_parity=True, has_stripes=True)


class Marker:
    """One walk over any number of roots. Recently visited branches are not read again."""

    def __init__(
        self, local: LocalStore, fetcher: BranchSource, view: memoryview, add: Callable[[list[LiveBlock]], None],
        is_paced: bool = True, on_stripes: Callable[[Sequence[Stripe]], None] = lambda stripes: None,
    ) -> None:
        """`view` is a 2 MiB buffer for the walk's exclusive use. `add` is called in a native thread."""
        self._local = local
        self._fetcher = fetcher
        self._view = view
        self._add = add
        self._is_paced, self._rested_at = is_paced, time.monotonic()
        self._visited: dict[tuple[int, Multihash, bool, bool, bool], int] = {}
        """The same bytes can have other links under another codec."""
        self._on_stripes = on_stripes
        """Called in a native thread, for each block of a map."""
        self.unreadable: list[CID] = []
        """Roots with an unreadable branch or stripe map, whose blocks are only partly known.

        A removed root does not count if no disk has that branch: it was collected, or at least cannot be restored.
        """
        self.missing_branches: list[CID] = []
        """The first MAX_MISSING of those branches that may yet turn up."""

    def mark(self, pins: Iterable[Pin]) -> None:
        """Mark all blocks below the pins' roots and maps. Those of removed pins are retained, with 0 replicas.

        An unreadable branch is still marked, and the walk continues with the rest of the root.
        """
        leaves: dict[_Need, list[tuple[Multihash, int]]] = collections.defaultdict(list)
        for pin in pins:
            if len(self._visited) > MAX_VISITED:
                self.clear_visited()  # only between roots: within one, the set guards against exponential fan-out
            need, is_readable = _need_of(pin), True
            if not pin.cid.is_leaf:
                is_readable = self._walk(pin.cid, need)
            elif not pin.cid.is_identity:
                leaves[need].append((pin.cid.multihash, pin.size))
            if pin.coding and pin.coding.map:
                is_readable &= self._walk(pin.coding.map, need._replace(is_map=True))
            # A lost map that no record names any more must not stop collection: the leaves have roots of their own.
            if not is_readable and not (pin.removed and pin.coding and pin.coding.map == pin.cid):
                self.unreadable.append(pin.cid)
        if leaves:
            self._local.run(self._add, [live for need, sized in leaves.items() for live in need.leaves(sized)])
            self._rest()

    def _rest(self) -> None:
        if self._is_paced:
            green.sleep(pause_after(time.monotonic() - self._rested_at, SLEEP_RATIO, most_s=1.0))
            self._rested_at = time.monotonic()

    def clear_visited(self) -> None:
        """Forget the visited branches, so that later roots are marked in full even where they share blocks."""
        self._visited.clear()

    def _walk(self, root: CID, need: _Need) -> bool:
        """Mark one root. Returns whether every branch was readable."""
        pending, is_readable = [root], True
        while pending:
            cid = pending.pop()
            key = cid.codec, cid.multihash, need.has_parity, need.has_stripes, need.is_map
            if self._visited.get(key, -1) >= need.replicas:
                continue
            self._visited[key] = need.replicas
            try:
                pending += self._mark_branch(cid, need)
            except errors.P2pfsError as error:
                log.info("below %s: %s", root, error)
                if need.replicas or not isinstance(error, errors.NotFound):
                    is_readable = False
                    if not isinstance(error, errors.Malformed) and len(self.missing_branches) < MAX_MISSING:
                        self.missing_branches.append(cid)
                self._local.run(self._add, [need.branch(cid.multihash, 0)])
            if len(pending) > dag.MAX_PENDING:
                log.warning("%s has too many pending branches to be walked", root)
                return False
            self._rest()
        return is_readable

    def _mark_branch(self, cid: CID, need: _Need) -> Sequence[CID]:
        """Mark a branch and its leaves, and return its child branches."""
        if cid.is_identity:
            return self._local.run(self._mark_children, cid, digest_of(cid.multihash), need)
        if (branches := self._local.run(self._mark_local, cid, need)) is not None:
            return branches
        return self._local.run(self._mark_children, cid, self._fetcher.branch(cid), need)

    def _mark_local(self, cid: CID, need: _Need) -> Sequence[CID] | None:
        try:
            length = self._local.store.read(cid.multihash, self._view)
        except errors.P2pfsError:  # the fetcher decides whether it is missing, as it does before the next walk
            return None
        with self._view[:length] as block:
            return self._mark_children(cid, block, need)

    def _mark_children(self, cid: CID, block: bytes | memoryview, need: _Need) -> Sequence[CID]:
        if need.is_map:
            stripes, branches = stripe_map.decode(cid, block)
            self._on_stripes(stripes)
            live_blocks = [live for stripe in stripes for live in need.stripe(stripe)]
        else:
            children = dag.children(cid, block)
            branches = [child for child, _ in children if child.codec not in LEAF_CODECS]
            live_blocks = need.leaves(
                [(it, size) for (codec, it, _), size in children if codec in LEAF_CODECS and it[0] != IDENTITY]
            )
        if not cid.is_identity:
            live_blocks.append(need.branch(cid.multihash, len(block)))
        self._add(live_blocks)
        return branches
