"""The mark phase: walks the DAGs of pins and adds their blocks to the live set.

The audit uses this instead of `core.ipld.dag.walk` for its long walks. Each branch is read, verified and decoded
in one native job, leaves are not kept in memory, and the walk sleeps for as long as it works.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Iterable

from p2pfs import errors, green
from p2pfs.core.ipld import dag
from p2pfs.core.ipld.cid import CID
from p2pfs.core.ipld.multihash import Multihash, digest_of
from p2pfs.core.meta.pins import Pin
from p2pfs.core.repair.block_decisions import LiveBlock
from p2pfs.node.transfer.fetch_block import Fetcher
from p2pfs.node.transfer.local_store import LocalStore

log = logging.getLogger(__name__)

SLEEP_RATIO = 1.0
"""Seconds of sleep per second of work, which limits the walk to half a core."""
PAGE = 250
"""Pins per batch. Progress is reported after each batch."""
MAX_VISITED = 100_000
"""The most visited branches to remember, about 15 MB. Beyond that, all are forgotten and may be read again."""


class Marker:
    """One walk over any number of roots. Recently visited branches are not read again."""

    def __init__(
        self, local: LocalStore, fetcher: Fetcher, view: memoryview, add: Callable[[list[LiveBlock]], None]
    ) -> None:
        """`view` is a 2 MiB buffer for the walk's exclusive use. `add` is called in a native thread."""
        self._local = local
        self._fetcher = fetcher
        self._view = view
        self._add = add
        self._visited: dict[Multihash, int] = {}
        self.unreadable: list[CID] = []
        """Roots with an unreadable branch, whose blocks are only partly known."""

    def mark(self, pins: Iterable[Pin]) -> None:
        """Mark all blocks below the pins' roots. Blocks of removed pins are marked as retained, with 0 replicas.

        An unreadable branch is still marked, and the walk continues with the rest of the root.
        """
        leaves: list[LiveBlock] = []
        for pin in pins:
            replicas = 0 if pin.removed else pin.replicas
            if not pin.cid.is_leaf:
                if len(self._visited) > MAX_VISITED:
                    self.clear_visited()  # only between roots: within one, the set guards against exponential fan-out
                if not self._walk(pin.cid, replicas):
                    self.unreadable.append(pin.cid)
            elif not pin.cid.is_identity:
                leaves.append(LiveBlock(pin.cid.multihash, replicas, pin.size, False))
        if leaves:
            self._local.run(self._add, leaves)

    def clear_visited(self) -> None:
        """Forget the visited branches, so that later roots are marked in full even where they share blocks."""
        self._visited.clear()

    def _walk(self, root: CID, replicas: int) -> bool:
        """Mark one root. Returns whether every branch was readable."""
        pending, is_readable = [root], True
        while pending:
            cid = pending.pop()
            if self._visited.get(cid.multihash, -1) >= replicas:
                continue
            self._visited[cid.multihash] = replicas
            begin = time.monotonic()
            try:
                pending += self._mark_branch(cid, replicas)
            except errors.P2pfsError as error:
                log.info("below %s: %s", root, error)
                is_readable = False
                self._local.run(self._add, [LiveBlock(cid.multihash, replicas, 0, True)])
            if len(pending) > dag.MAX_PENDING:
                log.warning("%s has too many pending branches to be walked", root)
                return False
            green.sleep(SLEEP_RATIO * (time.monotonic() - begin))
        return is_readable

    def _mark_branch(self, cid: CID, replicas: int) -> list[CID]:
        """Mark a branch and its leaves, and return its child branches."""
        if cid.is_identity:
            return self._local.run(self._mark_children, cid, digest_of(cid.multihash), replicas)
        try:
            return self._local.run(self._mark_local, cid, replicas)
        except (errors.NotFound, errors.Corrupt):
            return self._local.run(self._mark_children, cid, self._fetcher.branch(cid), replicas)

    def _mark_local(self, cid: CID, replicas: int) -> list[CID]:
        length = self._local.store.read(cid.multihash, self._view)
        with self._view[:length] as block:
            return self._mark_children(cid, block, replicas)

    def _mark_children(self, cid: CID, block: bytes | memoryview, replicas: int) -> list[CID]:
        children = dag.children(cid, block)
        live_blocks = [LiveBlock(child.multihash, replicas, size, False) for child, size in children
                 if child.is_leaf and not child.is_identity]
        if not cid.is_identity:
            live_blocks.append(LiveBlock(cid.multihash, replicas, len(block), True))
        self._add(live_blocks)
        return [child for child, _ in children if not child.is_leaf]
