"""Keeps the blocks of uploads from being collected until their records are committed.

A block's lease lasts `gc_grace` from its last write or renewal, so an open upload renews its blocks (`LeaseRenewal`).
`Uncommitted` has the writes that count for `repair/horizon.py` although they hold no leases.
"""

import collections
import contextlib
import math
import tempfile
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import NamedTuple

from p2pfs import errors, green
from p2pfs.cluster.cluster_view import Cluster
from p2pfs.cluster.peer_client import HAVE_BATCH
from p2pfs.content.have_queries import query_have
from p2pfs.disks.age_clock import since_boot_s
from p2pfs.disks.local_store import LocalStore
from p2pfs.formats.ipld.cid import CID, DAG_PB, RAW
from p2pfs.formats.ipld.multihash import DIGEST_SIZES, Multihash, shard_of
from p2pfs.net.pacing.hold_timeout import coalesced

RECORD_BYTES = 1 + 2 + max(DIGEST_SIZES.values())
"""Bytes per block record: its kind and its zero-padded multihash. That is 0.0064 % of a 1 MiB leaf."""
MEMORY_BYTES = 1024 * 1024
"""Memory limit for block records, enough for 15 GiB of data. The rest spills to a file."""


MAX_INTERVAL_S = 600.0
"""The longest renewal interval. It also protects blocks on nodes whose `gc_grace` differs from ours or is shortened
during the store, as long as it is at least four times this.
"""
MIN_INTERVAL_S = 0.25
POLL_S = 1.0
"""A shortened grace period takes effect within this time, or within a quarter of the leases' age if that is longer."""
SEQUEL_S = 60.0
"""How long an upload that ends without a record still counts, since the client's next request may bring it."""


def interval_s(grace_s: float) -> float:
    """Return the renewal interval for a garbage collection grace period of `grace_s`."""
    return min(MAX_INTERVAL_S, max(MIN_INTERVAL_S, grace_s / 4))


def lease_s(grace_s: float) -> float:
    """Return for how long a copy stays after its renewal, if the member whose store may rely on it does not answer."""
    return 2 * interval_s(grace_s)


class LeaseRenewal:
    """Tracks the blocks that one store has written, and renews them in batches every `get_interval_s()` seconds."""

    def __init__(
        self, local: LocalStore, cluster: Cluster, replicas: int, get_interval_s: Callable[[], float],
        fail: Callable[[str, BaseException], None], temp_dir: Path | None = None,
        on_round: Callable[[], object] = bool, in_background: bool = True,
    ) -> None:
        """`replicas` is the replica count, which may be raised later. `fail` is called with an error that ends the
        store. `temp_dir` is the directory for a long block list. `on_round` renews the store's other leases, each
        time that these are due. Without `in_background`, only `finish` renews.
        """
        self._local = local
        self._cluster = cluster
        self.replicas = replicas
        self._interval_s = get_interval_s
        self._fail = fail
        self._rows = tempfile.SpooledTemporaryFile(MEMORY_BYTES, dir=str(temp_dir) if temp_dir else None)  # noqa: SIM115  # closed by `close`
        self._size = 0
        self._on_round = on_round
        self._unresponsive: set[str] = set()
        """Members that did not respond in this round. They are skipped until the next round."""
        self.started = self._renewed = since_boot_s()
        self._round_at = -math.inf
        self._is_finished = False
        self._members = self._sample_members()
        self._group = green.Group("renewal")
        if in_background:
            self._group.loop("renew", self._step)

    def _sample_members(self) -> object:
        """Return what changes when a member leaves with its replicas, or the others have taken this node for dead."""
        return self._cluster.order(0), self._cluster.life

    @property
    def have_members_changed(self) -> bool:
        """Whether that has happened since the start, or since `finish`."""
        return self._sample_members() != self._members

    def add(self, cid: CID) -> None:
        """Record a block that was stored. Raises NoSpace."""
        if cid.is_identity:
            return
        try:
            self._rows.seek(self._size)
            self._rows.write((bytes([not cid.is_leaf]) + cid.multihash).ljust(RECORD_BYTES, b"\0"))
        except OSError as error:
            raise errors.NoSpace(f"no free space for the block list of a large upload: {error.strerror}") from error
        self._size += RECORD_BYTES

    def _step(self) -> float:
        age_s = since_boot_s() - self._renewed
        if (left_s := self._interval_s() - age_s) > 0:
            return min(left_s, max(POLL_S, coalesced(age_s / 4)))
        try:
            self.renew()
            self._on_round()
            self._round_at = self._renewed
        except errors.P2pfsError as error:
            self._fail("renew", error)
        return 0.0

    @property
    def relied_since(self) -> float:
        """The time (`since_boot_s`) after which all copies that the store counts on were written or renewed."""
        return max(self.started, self._round_at)

    @property
    def is_long(self) -> bool:
        """Whether the store has run for longer than the renewal interval."""
        return since_boot_s() - self.started > self._interval_s()

    @property
    def is_outdated(self) -> bool:
        """Whether a member may have left with its copies since `finish`, or the others have stopped waiting."""
        return self._is_finished and (
            self.have_members_changed or since_boot_s() - self.relied_since > 2 * self._interval_s()
        )

    @property
    def has_lost_disk(self) -> bool:
        """Whether a disk has gone since the store began. A renewal would not have noticed a lost stripe."""
        return self._cluster.disk_losses.any_since(self.started)

    def finish(self, quorum: int, repair: Callable[[CID], None], is_due: bool = False) -> int | None:
        """Before pinning, renew once more if `is_due`, if the store took long, or if the placement changed.

        Blocks with fewer than `quorum` reachable replicas are passed to `repair`. Returns the lowest replica count
        among the other blocks, or None if no renewal was needed. Raises TooFewNodes if a block has no reachable
        replica.
        """
        is_due |= self.is_long or self.have_members_changed
        self._members, self._is_finished = self._sample_members(), True
        self._stop_renewing()
        if not is_due or not self._size:
            return None
        return min(self._repair_batch(counts, quorum, repair) for counts in self._renew_batches())

    def renew(self) -> int:
        """Renew all replicas of the blocks so far, and return the lowest replica count. Raises TooFewNodes."""
        return min((min(counts.values()) for counts in self._renew_batches()), default=0)

    def _repair_batch(self, counts: dict[CID, int], quorum: int, repair: Callable[[CID], None]) -> int:
        lowest = self.replicas
        for cid, count in counts.items():
            if count < quorum:
                repair(cid)
            else:
                lowest = min(lowest, count)
        return lowest

    def _renew_batches(self) -> Iterator[dict[CID, int]]:
        """Renew all blocks so far, and yield the replica counts of each batch."""
        self._unresponsive.clear()
        self._renewed = since_boot_s()
        for batch in self._batches():
            counts = self._renew(batch)
            yield {CID(DAG_PB if batch[block] else RAW, block): count for block, count in counts.items()}

    def _batches(self) -> Iterator[dict[Multihash, bool]]:
        """Yield batches that map each block to whether it is a branch."""
        end = self._size
        for start in range(0, end, RECORD_BYTES * HAVE_BATCH):
            self._rows.seek(start)
            rows = self._rows.read(min(end - start, RECORD_BYTES * HAVE_BATCH))
            yield {
                rows[offset + 1 : offset + 3 + rows[offset + 2]]: bool(rows[offset])
                for offset in range(0, len(rows), RECORD_BYTES)
            }

    def _renew(self, batch: dict[Multihash, bool]) -> dict[Multihash, int]:
        cluster = self._cluster
        held = self._local.have(list(batch), renew=True)
        counts = dict(zip(batch, map(int, held), strict=True))
        owners: dict[str, list[Multihash]] = collections.defaultdict(list)
        others: dict[str, list[Multihash]] = collections.defaultdict(list)
        for block, is_branch in batch.items():
            ranks = cluster.ranks(shard_of(block))
            for number, id in enumerate(ranks):
                if id != cluster.id:
                    (owners if is_branch or number < self.replicas else others)[id].append(block)
        self._query(owners, counts)
        # Lower-ranked nodes hold the blocks that their owners could not accept, and those blocks are not recorded.
        short = {block for block, count in counts.items() if count < self.replicas}
        self._query({id: [block for block in blocks if block in short] for id, blocks in others.items()}, counts)
        lost = [block for block, count in counts.items() if not count]
        if lost:
            cid = CID(DAG_PB if batch[lost[0]] else RAW, lost[0])
            raise errors.TooFewNodes(
                f"{len(lost)} or more blocks of this upload are on no reachable node, the first is {cid}; "
                "store it again, what is there is not sent twice"
            )
        return counts

    def _query(self, queries: dict[str, list[Multihash]], counts: dict[Multihash, int]) -> None:
        queries = {id: blocks for id, blocks in queries.items() if blocks and id not in self._unresponsive}
        responses = query_have(self._cluster, "renew", queries)
        self._unresponsive.update(responses.failures)
        for present in responses.results.values():
            for block in present:
                counts[block] += 1

    @property
    def is_closed(self) -> bool:
        """Whether the store has ended."""
        return self._rows.closed

    def close(self) -> None:
        """Stop renewing, and discard the block list."""
        self._stop_renewing()
        self._rows.close()

    def _stop_renewing(self) -> None:
        if len(self._group):  # closing yields to all other greenlets
            self._group.close()


class _Ended(NamedTuple):
    """A write that has relied on its copies from `since`, and counts up to `until`."""

    since: float
    until: float


class Uncommitted:
    """The writes that may yet get a record, apart from open uploads. Times are those of `since_boot_s`."""

    def __init__(self, ledger_writes_since: Callable[[], float] = lambda: math.inf) -> None:
        """`ledger_writes_since` returns since when this node is writing to its ledger, or infinity."""
        self._ledger_writes_since = ledger_writes_since
        self._borrowers: dict[object, float] = {}
        self._undecided: collections.deque[_Ended] = collections.deque()
        self._sequels: collections.OrderedDict[object, _Ended] = collections.OrderedDict()

    @contextlib.contextmanager
    def borrowing(self) -> Iterator[None]:
        """Note a write that renews nothing, and counts on the records that are live when the `with` block begins."""
        self._borrowers[key := object()] = since_boot_s()
        try:
            yield
        finally:
            del self._borrowers[key]

    def borrowed_s(self) -> float | None:
        """Return for how long the oldest such write has been running, or None if there is none."""
        return max((since_boot_s() - it for it in self._borrowers.values()), default=None)

    def add_undecided(self, since: float, until: float) -> None:
        """Count an upload whose commit may still be applied.

        It counts for longer while the ledger's disk is stuck in a write, which may be that commit.
        """
        self._expire(now := since_boot_s())
        while self._undecided and self._undecided[0].until < now:  # merge these, or a stuck disk would let them pile up
            since = min(since, self._undecided.popleft().since)
        self._undecided.append(_Ended(since, until))

    def add_sequel(self, since: float, root: CID | None) -> None:
        """Count an upload for SEQUEL_S, or until `end_sequel` of its root.

        No data depends on this: the next request is an upload of its own, which checks every block. This only keeps
        `gc --empty-trash` from making that request fail.
        """
        self._expire(now := since_boot_s())
        self._sequels.pop(key := root or object(), None)
        self._sequels[key] = _Ended(since, now + SEQUEL_S)

    def end_sequel(self, root: CID) -> None:
        """Note that this root has its record."""
        self._sequels.pop(root, None)

    def oldest_start(self) -> float:
        """Return the earliest time from which one of these uploads relies on its copies, or infinity."""
        self._expire(since_boot_s())
        return min((write.since for write in (*self._undecided, *self._sequels.values())), default=math.inf)

    def _expire(self, now: float) -> None:
        while self._sequels and next(iter(self._sequels.values())).until < now:
            self._sequels.popitem(last=False)
        while self._undecided and self._undecided[0].until < min(now, self._ledger_writes_since()):
            self._undecided.popleft()
