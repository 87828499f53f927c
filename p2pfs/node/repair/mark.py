"""The mark phase: walks the DAGs of pins and adds their blocks to the live set.

The audit uses this instead of `core.ipld.dag.walk` for its long walks. Each branch is read, verified and decoded in one
native job, leaves are not kept in memory, and the walk sleeps for as long as it works.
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
from p2pfs.core.repair.audit import Live
from p2pfs.node.transfer.fetch import Fetcher
from p2pfs.node.transfer.local_store import LocalStore

log = logging.getLogger(__name__)

REST = 1.0
"""Seconds of sleep per second of work, which limits the walk to half a core."""
PAGE = 250
"""Pins per batch. Progress is reported after each batch."""
MAX_VISITED = 100_000
"""The most visited branches to remember, about 15 MB. Beyond that, all are forgotten and may be read again."""


class Marker:
    """One walk over any number of roots. Recently visited branches are not read again."""

    def __init__(
        self, local: LocalStore, fetcher: Fetcher, view: memoryview, add: Callable[[list[Live]], None]
    ) -> None:
        """`view` is a 2 MiB buffer for the walk's exclusive use. `add` is called in a native thread."""
        self._local = local
        self._fetcher = fetcher
        self._view = view
        self._add = add
        self._walked: dict[Multihash, int] = {}
        self.unreadable: list[CID] = []
        """Roots with an unreadable branch, whose blocks are only partly known."""

    def mark(self, pins: Iterable[Pin]) -> None:
        """Mark all blocks below the pins' roots. Blocks of removed pins are marked as retained, with 0 replicas.

        An unreadable branch is still marked, and the walk continues with the rest of the root.
        """
        leaves: list[Live] = []
        for pin in pins:
            copies = 0 if pin.removed else pin.replicas
            if not pin.cid.is_leaf:
                if len(self._walked) > MAX_VISITED:
                    self.forget()  # only between roots: within one, the set guards against exponential fan-out
                if not self._walk(pin.cid, copies):
                    self.unreadable.append(pin.cid)
            elif not pin.cid.is_identity:
                leaves.append(Live(pin.cid.multihash, copies, pin.size, False))
        if leaves:
            self._local.run(self._add, leaves)

    def forget(self) -> None:
        """Forget the visited branches, so that later roots are marked in full even where they share blocks."""
        self._walked.clear()

    def _walk(self, root: CID, copies: int) -> bool:
        """Mark one root. Returns whether every branch was readable."""
        waiting, is_readable = [root], True
        while waiting:
            cid = waiting.pop()
            if self._walked.get(cid.multihash, -1) >= copies:
                continue
            self._walked[cid.multihash] = copies
            begin = time.monotonic()
            try:
                waiting += self._open(cid, copies)
            except errors.P2pfsError as error:
                log.info("below %s: %s", root, error)
                is_readable = False
                self._local.run(self._add, [Live(cid.multihash, copies, 0, True)])
            if len(waiting) > dag.MAX_PENDING:
                log.warning("%s is too wide and deep at once to be walked", root)
                return False
            green.sleep(REST * (time.monotonic() - begin))
        return is_readable

    def _open(self, cid: CID, copies: int) -> list[CID]:
        """Mark a branch and its leaves, and return its child branches."""
        if cid.is_identity:
            return self._local.run(self._take_apart, cid, digest_of(cid.multihash), copies)
        try:
            return self._local.run(self._read, cid, copies)
        except (errors.NotFound, errors.Corrupt):
            return self._local.run(self._take_apart, cid, self._fetcher.branch(cid), copies)

    def _read(self, cid: CID, copies: int) -> list[CID]:
        length = self._local.store.read(cid.multihash, self._view)
        with self._view[:length] as block:
            return self._take_apart(cid, block, copies)

    def _take_apart(self, cid: CID, block: bytes | memoryview, copies: int) -> list[CID]:
        below = dag.children(cid, block)
        found = [Live(child.multihash, copies, size, False) for child, size in below
                 if child.is_leaf and not child.is_identity]
        if not cid.is_identity:
            found.append(Live(cid.multihash, copies, len(block), True))
        self._add(found)
        return [child for child, _ in below if not child.is_leaf]
