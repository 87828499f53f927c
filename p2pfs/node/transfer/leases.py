"""Renews the leases on a long-running store's blocks, so that they are not garbage-collected before they are pinned.

A block's lease lasts `gc_grace` from its last write or renewal. Until there is a pin, nothing else protects it.
"""

from __future__ import annotations

import collections
import tempfile
import time
from collections.abc import Callable, Iterator
from pathlib import Path

from p2pfs import errors, green
from p2pfs.core.ipld.cid import CID, DAG_PB, RAW
from p2pfs.core.ipld.multihash import SIZES, Multihash, shard_of
from p2pfs.node.members.cluster import Cluster
from p2pfs.node.members.peer import HAVE_BATCH
from p2pfs.node.transfer.have import ask
from p2pfs.node.transfer.local_store import LocalStore

ROW = 1 + 2 + max(SIZES.values())
"""Bytes per block record: its kind and its zero-padded multihash. That is 0.0064 % of a 1 MiB leaf."""
MEMORY_BYTES = 1024 * 1024
"""Memory limit for block records, enough for 15 GiB of data. The rest spills to a file."""


MAX_S = 600.0
"""The longest renewal interval. It also protects blocks on nodes whose `gc_grace` differs from ours or is shortened
during the store, as long as it is at least four times this.
"""
MIN_S = 0.25
LOOK_S = 1.0
"""How quickly a shortened grace period takes effect."""


def interval_s(grace_s: float) -> float:
    """Return the renewal interval for a garbage collection grace period of `grace_s`."""
    return min(MAX_S, max(MIN_S, grace_s / 4))


class LeaseRenewal:
    """Tracks the blocks that one store has written, and renews them in batches every `every_s()` seconds."""

    def __init__(
        self, local: LocalStore, cluster: Cluster, wanted: int, every_s: Callable[[], float],
        fail: Callable[[str, BaseException], None], temp: Path | None = None,
    ) -> None:
        """`wanted` is the replica count, which may be raised later. `fail` is called with an error that ends the store.
        `temp` is the directory for a long block list.
        """
        self._local = local
        self._cluster = cluster
        self.wanted = wanted
        self._every_s = every_s
        self._fail = fail
        self._rows = tempfile.SpooledTemporaryFile(MEMORY_BYTES, dir=str(temp) if temp else None)  # noqa: SIM115  # closed by `close`
        self._size = 0
        self._silent: set[str] = set()
        """Members that did not respond in this round. They are skipped until the next round."""
        self._begun = self._renewed = time.monotonic()
        self._order = cluster.order(0)
        """A sample of the placement, to detect membership changes. A member that left took its replicas with it."""
        self._group = green.Group("renewal")
        self._group.loop("renew", self._step)

    def note(self, cid: CID) -> None:
        """Record a block that was stored. Raises NoSpace."""
        if cid.is_identity:
            return
        try:
            self._rows.seek(self._size)
            self._rows.write((bytes([not cid.is_leaf]) + cid.multihash).ljust(ROW, b"\0"))
        except OSError as error:
            raise errors.NoSpace(f"no free space for the block list of a large upload: {error.strerror}") from error
        self._size += ROW

    def _step(self) -> float:
        left_s = self._renewed + self._every_s() - time.monotonic()
        if left_s > 0:
            return min(left_s, LOOK_S)
        try:
            self.renew()
        except errors.P2pfsError as error:
            self._fail("renew", error)
        return 0.0

    def finish(self, quorum: int, mend: Callable[[CID], None], is_due: bool = False) -> int | None:
        """Before pinning, renew once more if `is_due`, if the store took long, or if the placement changed.

        Blocks with fewer than `quorum` reachable replicas are passed to `mend`. Returns the lowest replica count among
        the other blocks, or None if no renewal was needed. Raises TooFewNodes if a block has no reachable replica.
        """
        is_long = time.monotonic() - self._begun > self._every_s()
        is_due |= is_long or self._cluster.order(0) != self._order
        self._group.close()
        if not is_due or not self._size:
            return None
        return min(self._mended(copies, quorum, mend) for copies in self._rounds())

    def renew(self) -> int:
        """Renew all replicas of the blocks so far, and return the lowest replica count. Raises TooFewNodes."""
        return min((min(copies.values()) for copies in self._rounds()), default=0)

    def _mended(self, copies: dict[CID, int], quorum: int, mend: Callable[[CID], None]) -> int:
        enough = self.wanted
        for cid, count in copies.items():
            if count < quorum:
                mend(cid)
            else:
                enough = min(enough, count)
        return enough

    def _rounds(self) -> Iterator[dict[CID, int]]:
        """Renew all blocks so far, and yield the replica counts of each batch."""
        self._silent.clear()
        self._renewed = time.monotonic()
        for batch in self._batches():
            copies = self._renew(batch)
            yield {CID(DAG_PB if batch[block] else RAW, block): count for block, count in copies.items()}

    def _batches(self) -> Iterator[dict[Multihash, bool]]:
        """Yield batches that map each block to whether it is a branch."""
        end = self._size
        for start in range(0, end, ROW * HAVE_BATCH):
            self._rows.seek(start)
            rows = self._rows.read(min(end - start, ROW * HAVE_BATCH))
            yield {rows[at + 1 : at + 3 + rows[at + 2]]: bool(rows[at]) for at in range(0, len(rows), ROW)}

    def _renew(self, batch: dict[Multihash, bool]) -> dict[Multihash, int]:
        cluster = self._cluster
        held = self._local.have(list(batch), renew=True)
        copies = dict(zip(batch, map(int, held), strict=True))
        owners: dict[str, list[Multihash]] = collections.defaultdict(list)
        others: dict[str, list[Multihash]] = collections.defaultdict(list)
        for block, is_branch in batch.items():
            ranks = cluster.ranks(shard_of(block))
            for number, id in enumerate(ranks):
                if id != cluster.id:
                    (owners if is_branch or number < self.wanted else others)[id].append(block)
        self._ask(owners, copies)
        # Lower-ranked nodes hold the blocks that their owners could not accept, and those blocks are not recorded.
        short = {block for block, count in copies.items() if count < self.wanted}
        self._ask({id: [block for block in blocks if block in short] for id, blocks in others.items()}, copies)
        lost = [block for block, count in copies.items() if not count]
        if lost:
            cid = CID(DAG_PB if batch[lost[0]] else RAW, lost[0])
            raise errors.TooFewNodes(
                f"{len(lost)} blocks of this store or more are on no node that answers any more, the first is {cid}; "
                "store it again, what is there is not sent twice"
            )
        return copies

    def _ask(self, questions: dict[str, list[Multihash]], copies: dict[Multihash, int]) -> None:
        questions = {id: blocks for id, blocks in questions.items() if blocks and id not in self._silent}
        answers = ask(self._cluster, "renew", questions)
        self._silent.update(answers.silent)
        for having in answers.having.values():
            for block in having:
                copies[block] += 1

    def close(self) -> None:
        """Stop renewing, and discard the block list."""
        self._group.close()
        self._rows.close()
