"""The writing side of an upload: turns incoming data into blocks, replicates them, and produces a root.

Large files arrive leaf by leaf (`leaf_ingest.py`). Small files, directories and symlinks arrive whole.
"""

import collections
import contextlib
import functools
import os
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any, NamedTuple, NotRequired, TypedDict

from p2pfs import errors, green
from p2pfs.content.block_leases import MAX_INTERVAL_S
from p2pfs.content.progress import Work
from p2pfs.content.replicate import DedupPredictor, Replicas, Replicator
from p2pfs.disks.blocks.io_jobs import IngestedLeaf, LeafData
from p2pfs.disks.buffers import SMALL, BufferPool
from p2pfs.disks.local_store import LocalStore
from p2pfs.formats.ipld.balanced import INLINE_BYTES, BalancedLayout, Block, DagLink, small_file
from p2pfs.formats.ipld.cid import CID, RAW
from p2pfs.formats.ipld.directory import DirEntry, build_directory, build_symlink
from p2pfs.formats.ipld.import_profile import Profile
from p2pfs.formats.ipld.multihash import multihash
from p2pfs.formats.redundancy import Coding
from p2pfs.formats.stripes.status_records import Survival
from p2pfs.net.pacing.budget import Budget
from p2pfs.net.pacing.spool import Spool
from p2pfs.protocol import block_batch

MAX_ROLLBACK_BLOCKS = 65536
"""New blocks that a store remembers per node, to roll them back if it runs out of space (64 GiB of leaves)."""
ROLLBACK_WAIT_S = 60.0


class IngestArguments(TypedDict):
    """The arguments of `Ingest` that its subclasses pass on."""

    local: LocalStore
    replicator: Replicator
    buffers: BufferPool
    profile: Profile
    replicas: int
    quorum: Callable[[], int]
    renew_s: NotRequired[Callable[[], float]]
    predictor: NotRequired[DedupPredictor | None]


class Ingest(Work):
    """Gives the blocks of one upload (`content/upload.py`) their replicas."""

    renews_in_background = True

    buffers_per_batch = 1
    """How many buffers of consecutive leaves to pass to `hash_and_store_leaves` and `replicate_leaves` together."""

    def __init__(
        self, local: LocalStore, replicator: Replicator, buffers: BufferPool, profile: Profile,
        replicas: int, quorum: Callable[[], int], dry_run: bool = False,
        renew_s: Callable[[], float] = lambda: MAX_INTERVAL_S, predictor: DedupPredictor | None = None,
        has_stripe: Callable[[CID], bool] = lambda cid: False,
    ) -> None:
        """`quorum` returns the current write quorum. `renew_s` returns the interval for renewing the blocks' leases.

        `has_stripe` tells a dry run whether a leaf that its owners lack is stored all the same.
        """
        super().__init__()
        self.local = local
        self.buffers = buffers
        self.concurrent_uploads = replicator.concurrent_uploads
        self.profile = profile
        self.bytes = 0
        self.blocks = 0
        self.new_blocks = 0
        self.new_bytes = 0
        self.min_replicas = 0
        self.nodes: set[str] = set()
        self.coding: Coding | None = None
        """The erasure code and stripe map that the pin or row must record. It is known after `renew`."""
        self.survival: Survival | None = None
        """The failures that the content's stripes survive."""
        self._replicator = replicator
        self.quorum = quorum()
        self._quorum_now = quorum
        self._dry_run = dry_run
        self._has_stripe = has_stripe
        self._is_owned: Callable[[bytes], bool] = (lambda _: False) if dry_run else replicator.ownership_test(replicas)
        """Returns whether this node should hold a block."""
        self._group = green.Group("ingest", self.fail)
        self._small = SmallWriteBatcher(self.spawn, self._replicate_batch)
        self._written: dict[str, list[tuple[CID, int]]] = {}
        self._sources: list[int] = []
        self.has_all_leaves = False
        """Set once no further leaf will be added, so that none waits for another."""
        self._predictor = predictor or DedupPredictor()
        self._renewal = replicator.renewal(replicas, renew_s, self.fail, self._renew_stripes, self.renews_in_background)

    # --- greenlets -----------------------------------------------------------------------------------

    def spawn(self, name: str, fn: Callable[..., Any], *args: Any) -> None:
        """Run part of the work in a greenlet. Its P2pfsError fails the whole ingest without being logged."""
        self._group.spawn(name, self._run_guarded, fn, args)

    def _run_guarded(self, fn: Callable[..., Any], args: tuple[Any, ...]) -> None:
        try:
            fn(*args)
        except errors.P2pfsError as error:
            self.fail("ingest", error)

    def fail(self, name: str, error: BaseException) -> None:
        """Record the error as `Work.fail` does, and wake the greenlets that wait for capacity."""
        super().fail(name, error)
        self._small.budget.lift_limits()

    def buffer(self) -> memoryview:
        """Wait for a block buffer, which the caller returns to `buffers`. Raises the ingest's first error."""
        self.check()
        return self.buffers.acquire(check=self.check)

    def wait_for(self, event: green.Event) -> None:
        """Wait for another part of the work, which has its own deadlines. Raises the ingest's first error."""
        while not event.wait(1.0):
            self.check()
        self.check()

    def join(self) -> None:
        """Wait until all started work has finished. Raises the ingest's first error."""
        while len(self._group):
            self._group.join(1.0)
            self.check()
        self.check()

    def flush(self) -> None:
        """Like `join`, and afterwards every block that was added can be read."""
        self.join()

    def keep_unpinned(self) -> None:
        """No pin will follow: make sure that every block so far can be found by its hash alone."""

    def park(self, spool: Spool) -> float | None:
        """The client is pausing: move what waits for its next leaves to the spool. Raises Busy.

        Returns the seconds after which to call this again, if that cannot be done yet.
        """
        return None

    # --- blocks --------------------------------------------------------------------------------------

    def hash_and_store_leaf(self, data: memoryview, source: tuple[int, int] | None = None) -> IngestedLeaf:
        """Hash a leaf, and store it durably if it belongs here. With `source` = (descriptor, offset), read it first."""
        hash_code = self.profile.hash_code
        if source:
            return self.local.hash_and_store_file_leaf(*source, data, hash_code, self._is_owned)
        return self.local.hash_and_store_leaf(data, hash_code, self._is_owned)

    def hash_and_store_leaves(self, leaves: Sequence[LeafData]) -> list[IngestedLeaf]:
        """Like `hash_and_store_leaf`, for a batch."""
        return [self.hash_and_store_leaf(*leaf) for leaf in leaves]

    def replicate_leaves(self, leaves: Sequence[LeafData], hashed: Sequence[IngestedLeaf]) -> None:
        """Replicate leaves to the other members after `hash_and_store_leaves`."""
        for leaf, it in zip(leaves, hashed, strict=True):
            self.add_block(CID(RAW, it.block), leaf.data, it)

    def add_block(self, cid: CID, data: memoryview, hashed: IngestedLeaf | None = None) -> None:
        """Replicate one block to its owners, and count it."""
        self.blocks += 1
        self.replicate(cid, data, hashed)

    def replicate(self, cid: CID, data: memoryview, hashed: IngestedLeaf | None = None) -> None:
        """Like `add_block`, for a block that is already counted."""
        if self._dry_run:
            if not self._replicator.held([cid], self._renewal.replicas) and not self._has_stripe(cid):
                self._count_new(len(data))
            return
        if not cid.is_leaf:
            replicas = self._replicator.put_everywhere(
                cid, data, self.quorum, self._record_write, self._predictor, hashed
            )
        else:
            replicas = self._replicator.put(
                cid, data, self._renewal.replicas, self.quorum, self._record_write, hashed, self._predictor
            )
        self._renewal.add(cid)
        self._count(len(data), replicas)

    @property
    def disk_copies(self) -> int:
        """See `Replicator.disk_copies`."""
        return 0

    def _count_new(self, length: int) -> None:
        self.new_blocks += 1
        self.new_bytes += length

    def _count(self, length: int, replicas: Replicas) -> None:
        if replicas.is_new:
            self._count_new(length)
        self.nodes.update(replicas.holders)
        self._count_replicas(len(replicas.holders))

    def _count_replicas(self, replicas: int) -> None:
        self.min_replicas = min(self.min_replicas, replicas) if self.min_replicas else replicas

    def add_existing(self, cid: CID, replicas: int, holders: Iterable[str] = ()) -> None:
        """Include an existing block, which already has `replicas` replicas, in this ingest."""
        self._renewal.add(cid)
        self.nodes.update(holders)
        self._count_replicas(replicas)

    def is_striped(self, cid: CID, size: int) -> bool:
        """Return whether a block goes into a stripe. If it exists, use `add_stored_leaf` instead of `add_existing`."""
        return False

    def add_stored_leaf(self, cid: CID) -> None:
        """Start including an existing leaf for which `is_striped` holds. It is read only if no stripe can be reused."""
        raise NotImplementedError

    def _record_write(self, cid: CID, id: str, token: int) -> None:
        written = self._written.setdefault(id, [])
        if len(written) < MAX_ROLLBACK_BLOCKS:
            written.append((cid, token))

    # --- small blocks --------------------------------------------------------------------------------

    def _replicate_batch(self, batch: Sequence[SmallBlock]) -> list[CID]:
        """Like `add_block`, for a batch of small blocks. Returns their CIDs."""
        self.check()
        cids = self.local.run(_compute_cids, batch, self.profile.hash_code)
        self.blocks += len(cids)
        if self._dry_run:
            held = self._replicator.held(cids, self._renewal.replicas)
            for cid, small in zip(cids, batch, strict=True):
                if cid.multihash not in held:
                    self._count_new(len(small.data))
            return cids
        blocks = [(cid, memoryview(small.data)) for cid, small in zip(cids, batch, strict=True)]
        outcomes = self._replicator.put_small(
            blocks, self._renewal.replicas, self.quorum, self._record_write, self._predictor, self.disk_copies
        )
        self._record_outcomes(blocks, outcomes)
        return cids

    def _record_outcomes(
        self, blocks: Sequence[tuple[CID, memoryview]], outcomes: Sequence[Replicas | errors.P2pfsError]
    ) -> None:
        for (cid, data), replicas in zip(blocks, outcomes, strict=True):
            if isinstance(replicas, errors.P2pfsError):
                raise replicas
            self._renewal.add(cid)
            self._count(len(data), replicas)

    def _add(self, data: bytes, cid: CID | None, on_done: Callable[[CID], None]) -> None:
        self._small.add(SmallBlock(data, cid, on_done))
        self.check()

    def add_branches(self, blocks: list[Block]) -> None:
        """Start replicating branches in the background. Small ones are batched."""
        for block in blocks:
            if len(block.data) <= SMALL:
                self._add(block.data, block.cid, lambda _: None)
            else:
                self._spawn_budgeted("branch", len(block.data), functools.partial(self._add_branch, block))

    def _add_branch(self, block: Block) -> None:
        try:
            self.add_block(block.cid, memoryview(block.data))
        finally:
            self._small.budget.release(len(block.data))

    def _spawn_budgeted(self, name: str, size: int, work: Callable[[], None]) -> None:
        """Run `work` in a greenlet once the small-block budget has `size` bytes free. `work` must release them."""
        self._small.budget.acquire(size)
        self.check()
        self.spawn(name, work)

    def small_file(self, data: bytes, on_done: Callable[[DagLink], None], attributes: bytes = b"") -> None:
        """Store a single-leaf file of at most SMALL bytes. `on_done` is called later with its link."""
        size = len(data)
        assert size <= min(SMALL, self.profile.min_leaf_bytes)
        self.bytes += size
        if attributes and size <= INLINE_BYTES:
            link, block = small_file(data, attributes, self.profile.hash_code)
            self._add(block.data, block.cid, lambda _: on_done(link))
        elif attributes:
            self._add(data, None, lambda leaf: self._wrap_leaf(DagLink(leaf, size, size), attributes, on_done))
        else:
            self._add(data, None, lambda leaf: on_done(DagLink(leaf, size, size)))

    def _wrap_leaf(self, leaf: DagLink, attributes: bytes, on_done: Callable[[DagLink], None]) -> None:
        """Wrap a single leaf in a root that holds the file's attributes."""
        layout = BalancedLayout(self.profile, attributes)
        layout.add(leaf)
        link, (root,) = layout.finish()
        self._add(root.data, root.cid, lambda _: on_done(link))

    def directory(self, entries: list[DirEntry], on_done: Callable[[DagLink], None], attributes: bytes = b"") -> None:
        """Store a directory whose entries are complete. `on_done` is called later with its link."""
        self._spawn_budgeted("directory", 0, lambda: self._build(entries, on_done, attributes))

    def _build(self, entries: list[DirEntry], on_done: Callable[[DagLink], None], attributes: bytes) -> None:
        try:
            # Encoding a large directory is slow, so keep it off the hub.
            link, blocks = self.local.run(_encode_directory, entries, self.profile, attributes)
        finally:
            self._small.budget.release(0)
        self.add_branches(blocks)  # after the release above, because the branches need budget too
        on_done(link)

    def symlink(self, target: bytes, attributes: bytes = b"") -> DagLink:
        """Store a symbolic link, and return the link to its block."""
        link, block = build_symlink(target, self.profile, attributes)
        self.add_branches([block])
        return link

    # --- finishing -----------------------------------------------------------------------------------

    def renew(self, repair: Callable[[CID], None]) -> None:
        """Before pinning, check that every block of a long-running ingest still exists, and renew its lease.

        Blocks with too few replicas are passed to `repair`. This includes the case that members joined in the meantime:
        a store that asks for two replicas and began on a single node must not end with one. Raises TooFewNodes if a
        block has no replica.
        """
        quorum = self._quorum_now()
        is_raised = quorum > self.quorum and not self._dry_run
        if is_raised:
            self.quorum = quorum
            self._renewal.replicas = max(self._renewal.replicas, quorum)
            self.min_replicas = 0  # all blocks are counted again
        held = self._renewal.finish(self.quorum, repair, is_raised)
        if held is not None:
            self._count_replicas(held)
        if self.has_lost_disk:
            self.require_readable()

    def _renew_stripes(self) -> None:
        """Called whenever the leases of the replicas are renewed in the background."""

    @property
    def has_lost_disk(self) -> bool:
        """Whether a disk of any member has gone since the first block."""
        return self._renewal.has_lost_disk and not self._dry_run

    def require_readable(self) -> None:
        """Raise TooFewNodes if a block is gone. Lost redundancy is left to repair, as it is for older content."""
        self._renewal.renew()

    @property
    def is_outdated(self) -> bool:
        """Whether what `renew` has found may no longer hold."""
        return self._renewal.is_outdated

    @property
    def relied_since(self) -> float:
        """See `LeaseRenewal.relied_since`."""
        return self._renewal.relied_since

    def roll_back(self) -> None:
        """Roll back after running out of space: remove the written blocks, so that the space is usable again."""
        # Wait instead of cancelling: an interrupted native job would leave a block that is not recorded.
        self._group.join(ROLLBACK_WAIT_S)
        self._replicator.roll_back(self._written)
        self._written.clear()

    @contextlib.contextmanager
    def source(self, fd: int) -> Iterator[None]:
        """Close `fd` once no leaf reads from it: after the `with` block or, if that fails, in `close`."""
        try:
            yield
        except BaseException:
            self._sources.append(fd)
            raise
        os.close(fd)

    def close(self) -> None:
        """Cancel the remaining work, stop renewing leases, and close the source files."""
        if len(self._group):  # closing yields to all other greenlets
            self._group.close()
        self._renewal.close()
        while self._sources:
            os.close(self._sources.pop())


def _compute_cids(batch: Sequence[SmallBlock], hash_code: int) -> list[CID]:
    return [small.cid or CID(RAW, multihash(hash_code, small.data)) for small in batch]


def _encode_directory(entries: list[DirEntry], profile: Profile, attributes: bytes) -> tuple[DagLink, list[Block]]:
    link, blocks = build_directory(entries, profile, attributes)
    return link, list(blocks)


class PendingDirectory:
    """A directory whose entries are still arriving. It is stored when the last entry is done."""

    def __init__(self, ingest: Ingest, on_done: Callable[[DagLink], None], attributes: bytes = b"") -> None:
        self._ingest = ingest
        self._attributes = attributes
        self._on_done = on_done
        self._entries: list[DirEntry] = []
        self._pending = 1

    def expect(self, name: bytes) -> Callable[[DagLink], None]:
        """Announce an entry. Returns the callback to call with its link."""
        self._pending += 1

        def on_done(link: DagLink) -> None:
            self._entries.append(DirEntry(name, link.cid, link.tsize))
            self.close()

        return on_done

    def close(self) -> None:
        """Call once after announcing all entries. Each finished entry also calls it."""
        self._pending -= 1
        if not self._pending:
            self._ingest.directory(self._entries, self._on_done, self._attributes)


# --- small blocks -------------------------------------------------------------------------------------
# Batches the small blocks of a store, so that they share one greenlet, one message per member and one disk sync.
#
# Batches grow with the load: blocks that arrive while other batches are in flight join the next one.

MAX_SMALL_IN_FLIGHT = 512
MAX_SMALL_IN_FLIGHT_BYTES = 4 * 1024 * 1024
"""Limits on the count and bytes of small files, directories and branches in flight. A single item may be larger."""
MAX_BATCHES = 3
"""Batches in flight at once: one being hashed, one being sent, and one being synced."""
MIN_BATCH_SIZE = 32
"""The number of waiting blocks needed to start another batch while one is in flight."""


class SmallBlock(NamedTuple):
    """A block of at most `buffers.SMALL` bytes."""

    data: bytes
    cid: CID | None
    """None for a leaf, whose CID is computed with the batch."""
    on_done: Callable[[CID], None]
    """Called with the CID once the block is replicated."""


class SmallWriteBatcher:
    """Batches the small blocks of one store. `add` applies backpressure, so any number of blocks may be added."""

    def __init__(
        self, spawn: Callable[[str, Callable[[], None]], None],
        replicate: Callable[[Sequence[SmallBlock]], Sequence[CID]]
    ) -> None:
        """`replicate` replicates a batch or raises. It is still called for later batches after an error."""
        self.budget = Budget(MAX_SMALL_IN_FLIGHT, MAX_SMALL_IN_FLIGHT_BYTES)
        self._spawn = spawn
        self._replicate = replicate
        self._waiting: collections.deque[SmallBlock] = collections.deque()
        self._running = 0

    def add(self, small: SmallBlock) -> None:
        """Queue a block, waiting until the budget has capacity for it."""
        self.budget.acquire(len(small.data))
        self._waiting.append(small)
        self._maybe_start()

    def _maybe_start(self) -> None:
        if len(self._waiting) >= (MIN_BATCH_SIZE if self._running else 1) and self._running < MAX_BATCHES:
            self._running += 1
            self._spawn("batch", self._run_batch)

    def _run_batch(self) -> None:
        batch = self._next_batch()
        try:
            cids = self._replicate(batch) if batch else ()
        finally:
            for small in batch:
                self.budget.release(len(small.data))
            self._running -= 1
            self._maybe_start()
        for small, cid in zip(batch, cids, strict=True):
            small.on_done(cid)  # after the release above, because the callback may need budget too

    def _next_batch(self) -> list[SmallBlock]:
        """Take as many waiting blocks as fit into one message."""
        batch: list[SmallBlock] = []
        left = block_batch.BATCH_BYTES
        while self._waiting and (left := left - block_batch.weight(len(self._waiting[0].data))) >= 0:
            batch.append(self._waiting.popleft())
        return batch
