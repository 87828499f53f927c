"""What the audit has found out about the replicas of one shard, or of some of its blocks."""

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence, Set
from dataclasses import dataclass, replace
from typing import Any

from p2pfs.cluster.own_disks import PresentDisks
from p2pfs.disks.index.live_block import LiveBlock
from p2pfs.formats.ipld.multihash import Multihash
from p2pfs.repair.audit.affected_shards import Conditions, duties
from p2pfs.repair.audit.audit_counts import EMPTY, UNKNOWN, AuditCounts, shard_state, total
from p2pfs.repair.audit.block_decisions import ShardView, is_counter
from p2pfs.repair.audit.compare_shard import Comparison, checksum
from p2pfs.repair.resync_queue import ZERO_AMOUNT, Amount

MAX_LOST = 200
"""Lost blocks remembered per shard, to find the affected pins. All lost blocks are counted."""
_NO_COUNTS = AuditCounts()


@dataclass(slots=True)
class ShardResult:
    """The result of a comparison, with what it depended on."""

    view: ShardView
    conditions: Conditions
    replicas: int = 0
    """The highest replica count of the blocks."""
    checksum: int = 0
    """The checksum of the blocks that this node holds once it has fetched the missing ones."""
    live: Amount = ZERO_AMOUNT
    waiting: Amount = ZERO_AMOUNT
    """Garbage, and blocks that only removed pins refer to."""
    oldest_garbage_ns: int | None = None
    is_repinned: bool = False
    """Whether `waiting` may be too high, because a new pin may refer to some of that."""
    counts: AuditCounts = _NO_COUNTS
    lost: Sequence[LiveBlock] = ()
    lost_with: PresentDisks | None = None
    """If blocks are lost, the disks that were there when they were counted."""
    surplus: Amount = ZERO_AMOUNT
    missing_by_owner: Counter[str] | None = None
    is_repairable: bool = False
    needs_compare: bool = False
    """Whether the next full pass compares it again, whatever has changed."""
    compared: int = 0
    """For how many of the blocks there was no baseline."""

    @classmethod
    def of(
        cls, view: ShardView, conditions: Conditions, live: Mapping[Multihash, LiveBlock], on_disk: Set[Multihash],
        comparison: Comparison,
    ) -> ShardResult:
        """Return what is known before any member is asked."""
        return cls(
            view, conditions, max((it.replicas for it in live.values()), default=0),
            checksum(on_disk) + checksum(it.block for it in comparison.missing),
            amount(it.size for it in live.values() if it.is_live),
            amount([*(it.size for it in comparison.retained), *(info.size for _, info in comparison.garbage)]),
            min((info.token for _, info in comparison.garbage), default=None), compared=max(len(live), len(on_disk)),
        )

    @property
    def state(self) -> str:
        """The replication state (`audit_counts.py`). Unknown if another node counts the shard."""
        return shard_state(self.counts) if self.counts.live_blocks else EMPTY if is_counter(self.view) else UNKNOWN

    def waits_only_for(self, members: Set[str]) -> bool:
        """Return whether all that is wrong is surplus blocks, each of which one of these members lacks."""
        lacking = self.missing_by_owner or Counter()
        has_other_trouble = self.counts.lost_blocks or self.is_repairable or lacking.total() < self.surplus.blocks
        return not has_other_trouble and lacking.keys() <= members

    def holds_under(self, view: ShardView, conditions: Conditions) -> bool:
        """Return whether this node's duties are still the same."""
        return (self.view, self.conditions) == (view, conditions) or (
            duties(self.view, self.conditions, self.replicas) == duties(view, conditions, self.replicas)
        )

    def plus(self, new: ShardResult) -> ShardResult:
        """Return the result with that of some blocks that have become live since."""
        both = replace(
            self, replicas=max(self.replicas, new.replicas), checksum=self.checksum + new.checksum,
            live=self.live.plus(*new.live), is_repinned=bool(self.waiting.blocks),
            counts=total([self.counts, new.counts]), lost=(*self.lost, *new.lost)[:MAX_LOST],
            lost_with=new.lost_with if self.lost_with is None else self.lost_with,
            is_repairable=self.is_repairable or new.is_repairable, compared=self.compared + new.compared,
        )
        if new.surplus.blocks:
            both.surplus = self.surplus.plus(*new.surplus)
            both.missing_by_owner = Counter(self.missing_by_owner) + Counter(new.missing_by_owner)
        both.needs_compare |= new.needs_compare or not both.holds_under(new.view, new.conditions)
        return both

    def encode(self) -> list[Any]:
        """Return the form in which a shard that is in order is saved."""
        waiting = *self.waiting, self.oldest_garbage_ns, self.is_repinned
        return [self.replicas, self.checksum, *self.live, *waiting, self.counts.live_blocks, self.counts.live_bytes]

    @classmethod
    def decode(cls, view: ShardView, conditions: Conditions, row: list[Any]) -> ShardResult:
        """The reverse of `encode`."""
        live, waiting, counts = Amount(*row[2:4]), Amount(*row[4:6]), AuditCounts(*row[8:])
        return cls(view, conditions, row[0], row[1], live, waiting, row[6], row[7], counts)


def amount(sizes: Iterable[int]) -> Amount:
    """Return the amount of blocks with these sizes."""
    values = list(sizes)
    return Amount(len(values), sum(values)) if values else ZERO_AMOUNT
