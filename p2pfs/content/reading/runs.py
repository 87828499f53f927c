"""Reads a run of blocks: one job for the local ones, one request to each member, and one job that verifies them all.

That is only the quick way. A block that it misses, for whatever reason, is read by the `Fetcher`, which tries every way
and reports the error.
"""

import collections
import contextlib
import functools
import itertools
import time
from collections.abc import Callable, Collection, Iterable, Sequence
from typing import NamedTuple

from p2pfs import errors, green, metrics
from p2pfs.cluster.peer_client import PeerClient
from p2pfs.content.buffer_slots import Slots, read_local
from p2pfs.content.fetch_block import Fetcher, FromParity
from p2pfs.content.hedged_read import HEDGE_MIN_S, SLOW_FACTOR, Suspect
from p2pfs.disks.buffers import SMALL, BufferPool, Buffers, Check
from p2pfs.disks.local_store import LocalStore
from p2pfs.formats.ipld.cid import CID
from p2pfs.formats.ipld.dag import Span
from p2pfs.formats.ipld.multibuffer_hashes import LANES
from p2pfs.formats.ipld.multihash import match_each
from p2pfs.formats.stripes.stripe import Stripe
from p2pfs.protocol.wire import MAX_BLOCK

RUN_BLOCKS = LANES
MISSED_BUFFERS = 8
"""For the blocks that runs have missed. A run holds other buffers meanwhile, and must not wait for more of those."""


class Wanted(NamedTuple):
    """A block, and its size if the link to it claims one."""

    cid: CID
    size: int = MAX_BLOCK

    @classmethod
    def of(cls, span: Span) -> Wanted:
        """Return the block of a span."""
        return cls(span.cid, min(span.size, MAX_BLOCK)) if span.size and span.cid.is_leaf else cls(span.cid)


class Run:
    """The first of some blocks, as many as fit into the buffers of a run. The owner calls `slots.close`."""

    def __init__(
        self, buffers: Buffers, key: str, wanted: Sequence[Wanted], wait_s: float = 60.0, check: Check = lambda: None,
        most: int = RUN_BLOCKS,
    ) -> None:
        """`key` names its reader, which gets a share of the buffers for missed blocks. Raises Busy."""
        self.key = key
        sizes = [it.size for it in wanted[:most]] if len(wanted) > 1 else [MAX_BLOCK]
        self.slots = Slots(buffers, sizes, wait_s, check)
        self.cids = [it.cid for it in wanted[: len(self.slots.views)]]
        self.skipped_disk: set[int] = set()
        """The blocks that were not looked for on this node, which may have an unverified file of them."""
        self._outcomes: dict[int, int | errors.P2pfsError] = {}
        self._changed = green.Event()

    def finish(self, index: int, outcome: int | errors.P2pfsError) -> None:
        """Record the length of a verified block or its error, unless it has one already."""
        self._outcomes.setdefault(index, outcome)
        self._changed.set()

    def cancel(self, index: int) -> None:
        """Finish a block that nothing will read any more."""
        self.finish(index, errors.Interrupted("the read was cancelled"))

    def await_any(self, indexes: Collection[int]) -> list[int]:
        """Wait until some of these blocks have their outcomes, and return those."""
        while not (finished := [it for it in indexes if it in self._outcomes]):
            self._await_change()
        return finished

    @property
    def is_done(self) -> bool:
        """Whether every block has its outcome, so that nothing writes to the slots any more."""
        return len(self._outcomes) == len(self.cids)

    def close_when_done(self) -> None:
        """Wait for all blocks, and return the buffers."""
        while not self.is_done:
            self._await_change()
        self.slots.close()

    def _await_change(self) -> None:
        self._changed.clear()
        self._changed.wait()  # every read has timeouts of its own

    def verified(self) -> dict[int, memoryview]:
        """Return the blocks that have been read, by position."""
        return {at: self.slots.views[at][:it] for at, it in self._outcomes.items() if isinstance(it, int)}

    def block(self, index: int) -> memoryview:
        """Wait for a verified block. Raises as `Fetcher.block` does."""
        self.await_any([index])
        if isinstance(outcome := self._outcomes[index], errors.P2pfsError):
            raise outcome
        return self.slots.views[index][:outcome]


class Slot(NamedTuple):
    """One block of a run."""

    run: Run
    position: int

    @property
    def cid(self) -> CID:
        """Its name."""
        return self.run.cids[self.position]

    @property
    def view(self) -> memoryview:
        """Its memory."""
        return self.run.slots.views[self.position]


class RunReader:
    """Fills the runs of a node."""

    def __init__(self, local: LocalStore, fetcher: Fetcher, group: green.Group) -> None:
        self._local = local
        self._fetcher = fetcher
        self._group = group
        self._missed_buffers = BufferPool("missed", MISSED_BUFFERS * MAX_BLOCK)
        self._gathering: list[Slot] = []
        """The blocks of a read whose greenlet has not started yet."""

    def start(self, run: Run) -> None:
        """Read a run in the background. Short ones that start in the same turn of the hub are read as one."""
        def read(slots: list[Slot]) -> None:
            if self._gathering is slots:
                self._gathering = []
            self.read(slots)

        if not self._gathering or len(self._gathering) + len(run.cids) > RUN_BLOCKS:
            self._gathering = []
            self._group.spawn("run", read, self._gathering)
        self._gathering += (Slot(run, it) for it in range(len(run.cids)))

    def read(self, slots: Sequence[Slot], consume: Callable[[], object] = bool) -> None:
        """Give these blocks their outcomes, also if it is killed. It raises only the errors of `consume`.

        That is called in this greenlet once the quick read has ended, while the missed blocks are being read.
        """
        start, quick, lengths = time.monotonic(), _QuickRead(self._local, self._fetcher), {}
        try:
            with contextlib.suppress(errors.P2pfsError):
                lengths = quick.read(slots)
            for (run, position), length in lengths.items():
                run.finish(position, length)
                count_read(start)
            missed = [it for it in slots if it not in lengths]
            retries = [functools.partial(self._read_missed, it, quick.sources.get(it), start) for it in missed]
            green.run_all("missed", [consume, *retries])
        finally:
            for run, position in slots:
                run.cancel(position)

    def read_at_hand(self, run: Run, patience_s: float) -> dict[int, memoryview]:
        """Return the verified blocks by position, without those that the slow way does not bring in `patience_s`."""
        slots, limit = [Slot(run, it) for it in range(len(run.cids))], green.deadline(patience_s, "a missed block")
        with contextlib.suppress(errors.DeadlinePassed), contextlib.ExitStack() as after_quick_read:
            self.read(slots, lambda: after_quick_read.enter_context(limit))  # the quick read has timeouts of its own
        return run.verified()

    def _read_missed(self, slot: Slot, suspect: Suspect | FromParity | None, start: float) -> None:
        try:
            slot.run.finish(slot.position, self._fetch(slot, suspect))
            count_read(start)
        except errors.P2pfsError as error:
            slot.run.finish(slot.position, error)
        finally:  # a consumer waits for it
            slot.run.cancel(slot.position)

    def _fetch(self, slot: Slot, suspect: Suspect | FromParity | None) -> int:
        cid, into = slot.cid, slot.view
        if len(into) == MAX_BLOCK:
            return self._fetcher.retry(cid, into, suspect)
        with self._missed_buffers.share_for(slot.run.key).buffer() as view:
            if (length := self._fetcher.retry(cid, view, suspect)) > len(into):
                raise errors.Malformed(f"{cid} has {length} bytes of a file, but its parent declares {len(into)}")
            into[:length] = view[:length]
            return length


class _QuickRead:
    """One attempt at each of some blocks, where it should be."""

    def __init__(self, local: LocalStore, fetcher: Fetcher) -> None:
        self._local, self._fetcher, self._stripes = local, fetcher, fetcher.stripes
        self.sources: dict[Slot, Suspect | FromParity] = {}
        """The replica or the parity that each block came from, or was late from."""
        self._lengths: dict[Slot, int] = {}
        """Of the blocks that have arrived, unverified."""

    def read(self, slots: Sequence[Slot]) -> dict[Slot, int]:
        """Return the lengths of the blocks that are now verified in their slots."""
        slots = [it for it in slots if not it.cid.is_identity]
        leaves = [it.cid.multihash for it in slots if it.cid.is_leaf]
        holders = self._stripes.holders(leaves) if self._stripes and leaves else {}
        if len(slots) < 2 and not holders:  # the fetcher takes no more steps
            return {}
        members: dict[str | None, list[Slot]] = collections.defaultdict(list)
        cut: dict[Slot, Stripe] = {}
        rebuilt: dict[Slot, FromParity] = {}
        for slot in slots:
            if (holder := holders.get(slot.cid.multihash)) is not None:
                slot.run.skipped_disk.add(slot.position)
            if isinstance(holder, Stripe):
                cut[slot] = holder
            elif isinstance(holder, FromParity):
                rebuilt[slot] = holder
            else:
                members[holder].append(slot)
        calls = [functools.partial(self._read_from, *it) for it in members.items()]
        green.run_all("run", calls + ([functools.partial(self._join, cut)] if cut else []))
        is_short = not rebuilt and sum(self._lengths.values()) <= SMALL  # hashing it takes less than starting a job
        return self._verified({}) if is_short else self._local.run(self._verified, rebuilt)

    def _note(self, slots: Iterable[Slot], lengths: Sequence[int | errors.P2pfsError]) -> None:
        self._lengths |= {slot: it for slot, it in zip(slots, lengths, strict=True) if isinstance(it, int) and it}

    def _read_from(self, member: str | None, slots: list[Slot]) -> None:
        with contextlib.suppress(errors.P2pfsError):
            if member is None or self._stripes is None:
                self._read_replicas(self._read_local(slots))
            else:
                self._note(slots, self._stripes.read_from(member, [(it.cid, it.view) for it in slots]))

    def _join(self, cut: dict[Slot, Stripe]) -> None:
        assert self._stripes is not None
        with contextlib.suppress(errors.P2pfsError):
            self._note(cut, self._stripes.join([(stripe, slot.view) for slot, stripe in cut.items()]))

    def _read_local(self, slots: list[Slot]) -> list[Slot]:
        """Return the blocks that this node does not have."""
        blocks = [(it.cid.multihash, it.view) for it in slots]
        outcomes = read_local(self._local, blocks, {it.run.slots for it in slots})
        self._note(slots, outcomes)
        return [slot for slot, it in zip(slots, outcomes, strict=True) if isinstance(it, errors.NotFound)]

    def _read_replicas(self, slots: list[Slot]) -> None:
        """Ask one owner for each block, and give up when a hedged read would ask the next."""
        def ask(peer: PeerClient, own: list[Slot]) -> None:
            limit_s = max(HEDGE_MIN_S, (SLOW_FACTOR + len(own) - 1) * peer.mean_transfer_s)
            try:
                with green.deadline(limit_s, "a run"):
                    contents = peer.get_blocks("run", [it.cid for it in own], [it.view for it in own])
                self._note(own, list(map(len, contents)))
                self.sources |= {it: Suspect(peer, is_late=False) for it in own if it in self._lengths}
            except errors.P2pfsError as error:
                if isinstance(error, errors.DeadlinePassed):  # a guess, so that a slow owner gets more time
                    peer.record_transfer_time(2 * limit_s)
                self.sources |= dict.fromkeys(own, Suspect(peer, is_late=True))

        asked: dict[PeerClient, list[Slot]] = {}
        for slot in slots:
            if owners := [it for it in self._fetcher.owners(slot.cid) if not it.is_avoided]:
                asked.setdefault(min(owners, key=lambda it: it.cost * (1 + len(asked.get(it, ())))), []).append(slot)
        green.run_all("run", [functools.partial(ask, *it) for it in asked.items()])

    def _verified(self, rebuilt: dict[Slot, FromParity]) -> dict[Slot, int]:
        lengths = self._lengths
        arrived = {slot.cid.multihash: slot.view[:length] for slot, length in lengths.items()}
        for slot, source in rebuilt.items():
            if self._stripes and (length := self._stripes.rebuild_into(source, arrived, slot.view)):
                lengths[slot], self.sources[slot] = length, source
        blocks = [(slot.cid.multihash, slot.view[:length]) for slot, length in lengths.items()]
        return dict(itertools.compress(lengths.items(), match_each(blocks)))


def count_read(start: float) -> None:
    """Count a block that was read for a client since `start`, on the monotonic clock."""
    metrics.READ_SECONDS.inc(time.monotonic() - start)
    metrics.BLOCKS_READ.inc()
