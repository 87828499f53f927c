"""The one way to write content: `Uploads.open_upload(policy)`, write, and `commit(record)`.

**Invariant.** Content is live while a record names it or its upload is open. So an upload must stay open until the
commit of its record has returned. What a record is, a pin or a row, is the caller's business.

**Race.** A store finds an old, unreferenced block on B and does not send it again. B collects the block, and then the
pin arrives. An open upload prevents that: it has renewed the block, and before B removes a copy, it asks every member
since when its open uploads rely on theirs (docs/internals/REMOVAL.md#open-uploads).
"""

import collections
import contextlib
import functools
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import islice
from typing import NamedTuple, Self

from p2pfs import errors, green
from p2pfs.cluster.cluster_view import Cluster, checked_life
from p2pfs.config import Config
from p2pfs.content.block_leases import interval_s, lease_s
from p2pfs.content.ingest import Ingest, IngestArguments
from p2pfs.content.reading.reader import Reader
from p2pfs.content.replicate import DedupPredictor, Replicator
from p2pfs.content.stripes.batch_ingest import CutBatch, ReplicatedBatch, StoredLeaf
from p2pfs.content.stripes.coded_ingest import CodedIngest
from p2pfs.content.stripes.components import StripeStore
from p2pfs.content.stripes.find_blocks import BATCH_SIZE, find_blocks, find_incomplete, locate_roots
from p2pfs.disks.age_clock import since_boot_s
from p2pfs.disks.buffers import BufferPool
from p2pfs.formats.ipld import dag
from p2pfs.formats.ipld.cid import CID
from p2pfs.formats.ipld.import_profile import profile
from p2pfs.formats.ipld.multihash import Multihash
from p2pfs.formats.redundancy import Coding, Redundancy
from p2pfs.formats.stripes import stripe_map
from p2pfs.protocol.wire import MAX_BLOCK


class Content(NamedTuple):
    """Stored content, as a record names it."""

    root: CID
    coding: Coding | None


class Uploads:
    """Opens the uploads of a node."""

    def __init__(
        self, cluster: Cluster, replicator: Replicator, stripes: StripeStore, reader: Reader, buffers: BufferPool,
        config: Callable[[], Config], disk_quorum: Callable[[], int], undecided_at: Callable[[], float],
    ) -> None:
        """`disk_quorum` returns how many of this node's disks must take a block. `undecided_at` returns when a commit
        last failed in such a way that it may still be applied, by `since_boot_s`.
        """
        self.cluster = cluster
        self.replicator = replicator
        self.stripes = stripes
        self.reader = reader
        self.config = config
        self.disk_quorum = disk_quorum
        self.undecided_at = undecided_at
        self._buffers = buffers
        self._shared_predictor = DedupPredictor()

    def open_upload(
        self, policy: Redundancy, *, has_stripes: bool = True, chunker: str | None = None, hash: str | None = None,
        is_one_of_many: bool = False, dry_run: bool = False,
    ) -> Upload:
        """Return an upload for a `with` block. Raises UsageError for an unknown chunker or hash.

        Without `has_stripes`, it writes only the replicas that the policy gives to small blocks. Uploads that are each
        `is_one_of_many` learn together whether members tend to have their blocks, since one is too short for that.
        """
        arguments = self.ingest_arguments(policy, chunker, hash, is_one_of_many)
        if dry_run:
            return Upload(self, policy, Ingest(dry_run=True, has_stripe=self._has_stripe(policy), **arguments))
        if policy.is_coded and has_stripes:
            return Upload(self, policy, CodedIngest(self.stripes, policy, *self._begin_coding(), **arguments))
        return Upload(self, policy, Ingest(**arguments))

    def batch_ingest(self, policy: Redundancy, are_cut: bool) -> ReplicatedBatch | CutBatch:
        """Return the ingest for an upload of `Batch`."""
        arguments = self.ingest_arguments(policy, is_one_of_many=True)
        if are_cut:
            return CutBatch(self.stripes, policy, *self._begin_coding(), **arguments)
        return ReplicatedBatch(policy, **arguments)

    def ingest_arguments(
        self, policy: Redundancy, chunker: str | None = None, hash: str | None = None, is_one_of_many: bool = False
    ) -> IngestArguments:
        """Return what every kind of ingest needs."""
        storage, cluster = self.config().storage, self.cluster
        return IngestArguments(
            local=self.stripes.here.local, replicator=self.replicator, buffers=self._buffers,
            profile=profile(storage.chunker if chunker is None else chunker, storage.hash if hash is None else hash),
            replicas=cluster.cap_replicas(policy.replicas),
            quorum=lambda: min(policy.replicas, cluster.quorum(self.config().cluster.write_quorum)),
            renew_s=lambda: interval_s(self.config().storage.gc_grace),
            predictor=self._shared_predictor if is_one_of_many else None,
        )

    def _begin_coding(self) -> tuple[int, bool]:
        """Note that this node has parity. Return the write quorum, and whether stripes can be placed yet."""
        may_code = not self.cluster.is_undiscovered
        self.stripes.here.record_parity()
        return self.config().cluster.write_quorum, may_code

    def _has_stripe(self, policy: Redundancy) -> Callable[[CID], bool]:
        return lambda cid: policy.is_coded and bool(self.stripes.reader.rebuildable([cid.multihash]))

    def check_disk(self) -> None:
        """Raise NoSpace if this node's disk has failed, so that a client learns it before it sends its content."""
        if fault := self.cluster.membership.me.fault:
            raise errors.NoSpace(
                f"the disk of this node accepts no writes: {fault}; use another node until it is repaired"
            )

    @contextlib.contextmanager
    def reopen(self, content: Content, replicas: int) -> Iterator[Upload]:
        """Yield an upload of content whose record may be gone, as if it had just been written with the same coding.

        Raises TooFewNodes if a block is lost.
        """
        root, coding = content
        policy = coding.policy if coding and coding.map else Redundancy.of_replicas(replicas)
        with self.open_upload(policy) as upload:
            with _as_lost():
                striped = set[Multihash]()
                if coding and coding.map and isinstance(upload.ingest, CodedIngest):
                    self.stripes.preload(coding.map)
                    upload.ingest.adopt_map(coding)
                    for cid, block in stripe_map.walk(self.stripes.fetcher.branch, [coding.map]):
                        striped.update(leaf for stripe in block.stripes for leaf in stripe.leaves)
                        upload.include_blocks([cid])
                upload.include_blocks(cid for cid in self.reader.block_cids(root) if cid.multihash not in striped)
                upload.finish()
            yield upload

    def confirm(self, content: Content, replicas: int) -> None:
        """Like `reopen`, for a caller that needs no commit."""
        with self.reopen(content, replicas):
            pass


class Upload:
    """Content from its first byte to its commit. Leaving its `with` block closes it.

    Methods raise TooFewNodes and NoSpace. If the block ends with NoSpace before a commit, the new blocks are removed.
    """

    def __init__(self, uploads: Uploads, policy: Redundancy, ingest: Ingest) -> None:
        self.policy = policy
        self.ingest = ingest
        """Takes the files, directories and blocks, and gives them replicas or stripes."""
        self._uploads = uploads
        self._stripes = uploads.stripes
        self._opened_at = since_boot_s()
        self._checked_at: float | None = None
        """When the copies were last found durable, or None before `finish`."""
        self._life = uploads.cluster.life
        """The `Cluster.life` in which that check began."""
        self._asked = set[str]()
        self._borrowed: Content | None = None
        self._may_have_record = False

    def __enter__(self) -> Self:
        try:
            self.ingest.local.await_recount()  # wait before taking buffers, which readers also need
        except BaseException:
            self.ingest.close()
            raise
        return self

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        try:
            if isinstance(error, errors.NoSpace) and not self._may_have_record:
                self.ingest.roll_back()
        finally:
            self._outlast_undecided_commit()
            self.ingest.close()

    def _outlast_undecided_commit(self) -> None:
        """Go on counting as open if a commit has timed out meanwhile, which may have been this upload's.

        Otherwise its row could be applied by a leader that wakes up, after its blocks were collected.
        """
        if (undecided_at := self._uploads.undecided_at()) >= self._opened_at:
            until = undecided_at + lease_s(self._uploads.config().storage.gc_grace)
            self._uploads.replicator.uncommitted.add_undecided(self.ingest.relied_since, until)

    @property
    def coding(self) -> Coding | None:
        """After `finish`, what the record must say about parity."""
        return self.ingest.coding or (Coding(self.policy) if self.policy.is_coded else None)

    @property
    def holders(self) -> set[str]:
        """After `finish`, the members whose copies it may count on."""
        return self.ingest.nodes | self._asked

    # --- writing -------------------------------------------------------------------------------------

    def write_block(self, cid: CID, data: bytes) -> None:
        """Start writing a verified block."""
        ingest = self.ingest
        view = ingest.buffer()
        view[: len(data)] = data

        def replicate() -> None:
            try:
                with view[: len(data)] as block:
                    ingest.add_block(cid, block)
                ingest.bytes += len(data)
            finally:
                ingest.buffers.release(view)

        ingest.spawn(f"write-{cid}", replicate)

    def include(self, root: CID) -> int:
        """Make stored content part of this upload, and return the number of its blocks.

        Every block is renewed, and replicated if it lacks the write quorum. With parity, the large leaves are put into
        stripes instead. Raises NotFound or Unavailable if a block can be neither read nor rebuilt.
        """
        blocks = 0
        nodes = self._uploads.reader.walk(root)
        while batch := list(islice(nodes, BATCH_SIZE)):
            holder_sets, missing = find_blocks(self._stripes, [node.cid for node in batch])
            if missing:
                raise (errors.Unavailable if self._uploads.cluster.may_hide_blocks else errors.NotFound)(
                    f"{root} is not complete: {len(missing)} blocks or more are missing, the first is {missing[0]}; "
                    "the existing blocks are kept, but the root is not pinned"
                )
            self._include_located(zip(batch, holder_sets, strict=True))
            blocks += len(batch)
        return blocks

    def include_walked(self, blocks: Sequence[dag.WalkedBlock]) -> None:
        """Like `include`, for up to BATCH_SIZE blocks. They get as many replicas as if they had been written."""
        holder_sets, missing = find_blocks(self._stripes, [block.cid for block in blocks])
        if missing:
            raise errors.NotFound(f"block {missing[0]} is on no reachable node")
        self._include_located(zip(blocks, holder_sets, strict=True), self.policy.replicas)

    def include_all(self, roots: list[CID]) -> dict[CID, str]:
        """Like `include`, with shared requests for many roots. Returns the incomplete ones, each with the reason."""
        incomplete: dict[CID, str] = {}
        for batch in locate_roots(self._stripes, roots, incomplete, "renew"):
            self._include_located(batch)
        return incomplete

    def include_blocks(self, cids: Iterable[CID]) -> None:
        """Like `include`, for single blocks that need replicas."""
        stored = (cid for cid in cids if not cid.is_identity)
        while batch := list(islice(stored, BATCH_SIZE)):
            holder_sets, _ = self._stripes.fetcher.holders(batch, "renew")
            self._ensure_quorum(list(zip(batch, holder_sets, strict=True)))

    def borrow(self, content: Content) -> None:
        """Name content with blocks that other records keep until the commit. They are read only if one may be lost."""
        self._borrowed = content

    def _include_located(self, batch: Iterable[tuple[dag.WalkedBlock, set[str]]], wanted: int = 0) -> None:
        replicated = []
        for node, holders in batch:
            # The size of a root that is a leaf is not known without reading it.
            if self.ingest.is_striped(node.cid, node.size or MAX_BLOCK * (not node.cid.is_identity)):
                self.ingest.add_stored_leaf(node.cid)
            else:
                replicated.append((node.cid, holders))
        self._ensure_quorum(replicated, wanted)

    def _ensure_quorum(self, batch: Sequence[tuple[CID, set[str]]], wanted: int = 0) -> None:
        """Copy the blocks that lack the write quorum, or `wanted` replicas although members could take them."""
        stored = [cid for cid, _ in batch if not cid.is_identity]
        short = self._on_too_few_disks(stored, self.ingest.disk_copies if wanted else 0)
        for cid, holders in batch:
            # As in a store, replicas on draining members do not count, because those members are leaving.
            replicas = len(holders.intersection(ranks := self._uploads.cluster.ranks(cid.shard)))
            if replicas < max(self.ingest.quorum, min(wanted, len(ranks))) or cid in short:
                self._replicate_again(cid)
            else:
                self.ingest.add_existing(cid, replicas, holders)
        self.ingest.join()

    def _on_too_few_disks(self, cids: list[CID], wanted: int) -> set[CID]:
        """Return the blocks that lack the write quorum of a single machine, which counts disks, or `wanted` disks."""
        quorum = min(self._uploads.disk_quorum(), self._uploads.config().cluster.replicas)
        if (quorum := max(quorum, min(wanted, sum(it.is_writable for it in self._stripes.here.disks.disks)))) == 1:
            return set()
        counts = self.ingest.local.count_copies([cid.multihash for cid in cids])
        return {cid for cid, count in zip(cids, counts, strict=True) if count < quorum}

    def _replicate_again(self, cid: CID) -> None:
        ingest = self.ingest
        view = ingest.buffer()

        def copy() -> None:
            try:
                length = self._stripes.fetcher.block(cid, view)
                with view[:length] as block:
                    ingest.replicate(cid, block)
            finally:
                ingest.buffers.release(view)

        ingest.spawn(f"copy-{cid}", copy)

    # --- committing ----------------------------------------------------------------------------------

    def finish(self) -> None:
        """End the writing: complete the stripes and their map, and return once every block is durable."""
        cluster = self._uploads.cluster
        self.ingest.join()
        life, self._asked = cluster.life, self._asked | cluster.reachable_ids()
        self.ingest.renew(self._replicate_again)
        self.ingest.join()
        self._checked_at, self._life = since_boot_s(), life
        self._asked |= cluster.reachable_ids()

    def commit[T](self, record: Callable[[], T]) -> T:
        """Call `record`, which writes the pins or rows, and return its result. After a conflict, call this again."""
        with self.committing():
            return record()

    @contextlib.contextmanager
    def committing(self) -> Iterator[None]:
        """Like `commit`, for a `with` block that writes the records.

        **Invariant.** A record is acknowledged only if its copies were durable after it was written, or nothing can
        have removed them since they were last checked.

        **Race.** Three things remove the copies of an open upload. A member drains, sees no record for its blocks, and
        leaves with them. A disk is lost. Or this node is frozen, and the others, who cannot ask it, keep each copy only
        for a lease from its renewal. Each can happen while the commit waits, so the check after it decides. The check
        before it keeps a record with lost blocks from replacing a sound one.
        """
        if self._checked_at is None:
            self.finish()
        else:
            leases_are_due = since_boot_s() - self._checked_at > interval_s(self._uploads.config().storage.gc_grace)
            self._check(is_due=leases_are_due or self.ingest.is_outdated)
        self._may_have_record = True  # even if the block raises
        outer = checked_life.set(min(self._life, checked_life.get(self._life)))
        try:
            yield
        finally:
            checked_life.reset(outer)
        self._check(is_due=self.ingest.is_outdated)

    def _check(self, is_due: bool) -> None:
        """If `is_due`, renew all copies and replace the missing ones. Otherwise look only after the loss of a disk."""
        if not is_due and not self.ingest.has_lost_disk:
            return
        with _as_lost():
            if is_due:
                self.finish()
            else:
                self.ingest.require_readable()
            if self._borrowed is not None:
                self._check_borrowed(self._borrowed, is_due)

    def _check_borrowed(self, content: Content, is_due: bool) -> None:
        if is_due:
            self._uploads.confirm(content, self.policy.replicas)
            return
        if content.coding and content.coding.map:
            self._stripes.preload(content.coding.map)
        for reason in find_incomplete(self._stripes, [content.root]).values():
            raise errors.NotFound(reason)

    def await_sequel(self, root: CID | None = None) -> None:
        """End without a record, since the client's next request may bring it: see `Uncommitted.add_sequel`."""
        self._uploads.replicator.uncommitted.add_sequel(self.ingest.relied_since, root)


class Batch(contextlib.ExitStack):
    """The uploads of contents of one leaf each, which share jobs, messages and syncs, and are committed together."""

    def __init__(self, uploads: Uploads) -> None:
        super().__init__()
        self._uploads = uploads
        self._open: list[Upload] = []

    def write(
        self, contents: Sequence[memoryview], policies: Sequence[Redundancy]
    ) -> list[StoredLeaf | errors.P2pfsError]:
        """Store each content durably with its policy, and return the outcome of each."""
        def write_group(policy: Redundancy, are_cut: bool, indexes: list[int]) -> None:
            stored = self._write_alike([contents[index] for index in indexes], policy, are_cut)
            outcomes.update(zip(indexes, stored, strict=True))

        outcomes: dict[int, StoredLeaf | errors.P2pfsError] = {}
        groups: dict[tuple[Redundancy, bool], list[int]] = collections.defaultdict(list)
        for index, policy in enumerate(policies):
            groups[policy, self._uploads.stripes.needs_map(policy, len(contents[index]), is_leaf=True)].append(index)
        green.run_all("write", [
            functools.partial(write_group, policy, are_cut, indexes)
            for (policy, are_cut), group in groups.items() for indexes in _split(group, contents, are_cut)
        ])
        return [outcomes[index] for index in range(len(contents))]

    def _write_alike(
        self, contents: list[memoryview], policy: Redundancy, are_cut: bool
    ) -> Sequence[StoredLeaf | errors.P2pfsError]:
        try:
            with contextlib.ExitStack() as attempt:
                ingest = self._uploads.batch_ingest(policy, are_cut)
                upload = attempt.enter_context(Upload(self._uploads, policy, ingest))
                ingest.add_contents(contents)
                # The others finish in their commit: that may need a buffer, and until then the caller holds one.
                if are_cut:
                    upload.finish()
                self._open.append(upload)
                self.push(attempt.pop_all())
        except errors.P2pfsError as error:
            if len(contents) == 1 or not isinstance(error, errors.NoSpace):
                return [error] * len(contents)
            return [self._write_alike([content], policy, are_cut)[0] for content in contents]  # some may fit
        return ingest.outcomes

    def commit[T](self, record: Callable[[], T]) -> T:
        """See `Upload.commit`."""
        with contextlib.ExitStack() as commits:
            for upload in self._open:
                commits.enter_context(upload.committing())
            return record()


def _split(indexes: list[int], contents: Sequence[memoryview], are_cut: bool) -> list[list[int]]:
    """Divide contents among as few uploads as can take them: replicas must fit into one message, stripes one map."""
    limit = stripe_map.MAX_WITH_CUTS - 1 if are_cut else MAX_BLOCK
    parts, room = list[list[int]](), -1
    for index in indexes:
        if (weight := 1 if are_cut else len(contents[index])) > room:
            parts.append([])
            room = limit
        parts[-1].append(index)
        room -= weight
    return parts


@contextlib.contextmanager
def _as_lost() -> Iterator[None]:
    """A block that was durable is out of reach. The client still has it, so another try can succeed."""
    try:
        yield
    except (errors.NotFound, errors.Unavailable, errors.Corrupt) as error:
        raise errors.TooFewNodes(
            f"some blocks of this upload were lost before its commit ({error}); store it again"
        ) from error
