"""The write path of STORE and IMPORT: turns incoming data into blocks, replicates them, and produces a root.

Large files arrive leaf by leaf (`chunking.py`, `leaves.py`). Small files, directories and symlinks arrive whole.
"""

from __future__ import annotations

import contextlib
import functools
import os
from collections.abc import Callable, Iterator, Sequence
from typing import Any

from p2pfs import errors, green
from p2pfs.core.ipld.balanced import INLINE_BYTES, BalancedLayout, Block, Link, small_file
from p2pfs.core.ipld.cid import CID, RAW
from p2pfs.core.ipld.directory import Entry, build_directory, build_symlink
from p2pfs.core.ipld.multihash import multihash
from p2pfs.core.ipld.profile import Profile
from p2pfs.node.transfer.buffers import SMALL, BufferPool
from p2pfs.node.transfer.leases import MAX_S
from p2pfs.node.transfer.local_store import LocalStore
from p2pfs.node.transfer.progress import Work
from p2pfs.node.transfer.replicate import Copies, Expectation, Replicator
from p2pfs.node.transfer.small_writes import SmallBlock, SmallWriteBatcher
from p2pfs.store.blocks.jobs import Taken

REMEMBERED = 65536
"""New blocks that a store remembers per node, to roll them back if it runs out of space (64 GiB of leaves)."""
TAKE_BACK_WAIT_S = 60.0


class Ingest(Work):
    """One STORE or IMPORT in progress. It stays invisible until the caller creates its pin."""

    def __init__(
        self, local: LocalStore, replicator: Replicator, buffers: BufferPool, profile: Profile,
        wanted: int, quorum: Callable[[], int], is_dry: bool = False, renew_s: Callable[[], float] = lambda: MAX_S,
        expected: Expectation | None = None,
    ) -> None:
        """`quorum` returns the current write quorum. `renew_s` returns the interval for renewing the blocks' leases."""
        super().__init__()
        self.local = local
        self.buffers = buffers
        self.profile = profile
        self.bytes = 0
        self.blocks = 0
        self.new_blocks = 0
        self.new_bytes = 0
        self.fewest_copies = 0
        self.nodes: set[str] = set()
        self._replicator = replicator
        self.quorum = quorum()
        self._quorum_now = quorum
        self._is_dry = is_dry
        self._is_mine: Callable[[bytes], bool] = (lambda _: False) if is_dry else replicator.is_mine(wanted)
        """Returns whether this node should hold a block."""
        self._group = green.Group("ingest", self.fail)
        self._small = SmallWriteBatcher(self.spawn, self._place_together)
        self._written: dict[str, list[tuple[CID, int]]] = {}
        self._is_kept = False
        self._sources: list[int] = []
        self.left_out: list[dict[str, str]] = []
        """Files that were not stored as requested, for the client. Each has the fields of
        `core.file_selection.LeftOut`.
        """
        self._expected = expected or Expectation()
        self._renewal = replicator.renewal(wanted, renew_s, self.fail)

    # --- greenlets -----------------------------------------------------------------------------------

    def spawn(self, name: str, fn: Callable[..., Any], *args: Any) -> None:
        """Run part of the work in a greenlet. Its P2pfsError fails the whole ingest without being logged."""
        self._group.spawn(name, self._quietly, fn, args)

    def _quietly(self, fn: Callable[..., Any], args: tuple[Any, ...]) -> None:
        try:
            fn(*args)
        except errors.P2pfsError as error:
            self.fail("ingest", error)

    def fail(self, name: str, error: BaseException) -> None:
        """Record the error as `Work.fail` does, and wake the greenlets that wait for capacity."""
        super().fail(name, error)
        self._small.room.open()

    def buffer(self) -> memoryview:
        """Wait for a block buffer, which the caller returns to `buffers`. Raises the ingest's first error."""
        self.check()
        return self.buffers.take(check=self.check)

    def await_turn(self, turn: green.Event) -> None:
        """Wait for another part of the work, which has its own deadlines. Raises the ingest's first error."""
        while not turn.wait(1.0):
            self.check()
        self.check()

    def join(self) -> None:
        """Wait until all started work has finished. Raises the ingest's first error."""
        while len(self._group):
            self._group.join(1.0)
            self.check()
        self.check()

    # --- blocks --------------------------------------------------------------------------------------

    def take(self, data: memoryview, source: tuple[int, int] | None = None) -> Taken:
        """Hash a leaf, and store it if it belongs here. With `source` = (descriptor, offset), read it first."""
        hash_code = self.profile.hash_code
        if source:
            return self.local.take_from(*source, data, hash_code, self._is_mine)
        return self.local.take(data, hash_code, self._is_mine)

    def place_leaf(self, data: memoryview, taken: Taken) -> CID:
        """Replicate a leaf to the other members after `take`, and return its CID."""
        cid = CID(RAW, taken.block)
        self.place(cid, data, taken)
        return cid

    def place(self, cid: CID, data: memoryview, taken: Taken | None = None) -> None:
        """Replicate one block to its owners, and count it."""
        self.blocks += 1
        self.copy(cid, data, taken)

    def copy(self, cid: CID, data: memoryview, taken: Taken | None = None) -> None:
        """Like `place`, for a block that is already counted."""
        if self._is_dry:
            if not self._replicator.held([cid], self._renewal.wanted):
                self._count_new(len(data))
            return
        if not cid.is_leaf:
            copies = self._replicator.put_everywhere(cid, data, self.quorum, self._remember, self._expected)
        else:
            copies = self._replicator.put(
                cid, data, self._renewal.wanted, self.quorum, self._remember, taken, self._expected
            )
        self._renewal.note(cid)
        self._count(len(data), copies)

    def _count_new(self, length: int) -> None:
        self.new_blocks += 1
        self.new_bytes += length

    def _count(self, length: int, copies: Copies) -> None:
        if copies.is_new:
            self._count_new(length)
        self.nodes.update(copies.holders)
        self._count_copies(len(copies.holders))

    def _count_copies(self, copies: int) -> None:
        self.fewest_copies = min(self.fewest_copies, copies) if self.fewest_copies else copies

    def found(self, cid: CID, copies: int) -> None:
        """Include an existing block, which already has `copies` replicas, in this ingest."""
        self._renewal.note(cid)
        self._count_copies(copies)

    def _remember(self, cid: CID, id: str, token: int) -> None:
        written = self._written.setdefault(id, [])
        if len(written) < REMEMBERED:
            written.append((cid, token))

    # --- small blocks --------------------------------------------------------------------------------

    def _place_together(self, bundle: Sequence[SmallBlock]) -> list[CID]:
        """Like `place`, for a batch of small blocks. Returns their CIDs."""
        self.check()
        cids = self.local.run(_names, bundle, self.profile.hash_code)
        self.blocks += len(cids)
        if self._is_dry:
            held = self._replicator.held(cids, self._renewal.wanted)
            for cid, small in zip(cids, bundle, strict=True):
                if cid.multihash not in held:
                    self._count_new(len(small.data))
            return cids
        blocks = [(cid, memoryview(small.data)) for cid, small in zip(cids, bundle, strict=True)]
        outcomes = self._replicator.put_small(blocks, self._renewal.wanted, self.quorum, self._remember, self._expected)
        for (cid, data), copies in zip(blocks, outcomes, strict=True):
            if isinstance(copies, errors.P2pfsError):
                raise copies
            self._renewal.note(cid)
            self._count(len(data), copies)
        return cids

    def _add(self, data: bytes, cid: CID | None, then: Callable[[CID], None]) -> None:
        self._small.add(SmallBlock(data, cid, then))
        self.check()

    def place_branches(self, blocks: list[Block]) -> None:
        """Start replicating branches in the background. Small ones are batched."""
        for block in blocks:
            if len(block.data) <= SMALL:
                self._add(block.data, block.cid, lambda _: None)
            else:
                self._begin("branch", len(block.data), functools.partial(self._place_branch, block))

    def _place_branch(self, block: Block) -> None:
        try:
            self.place(block.cid, memoryview(block.data))
        finally:
            self._small.room.leave(len(block.data))

    def _begin(self, name: str, size: int, work: Callable[[], None]) -> None:
        """Run `work` in a greenlet once the small-block budget has `size` bytes free. `work` must release them."""
        self._small.room.enter(size)
        self.check()
        self.spawn(name, work)

    def small_file(self, data: bytes, done: Callable[[Link], None], attributes: bytes = b"") -> None:
        """Store a single-leaf file of at most SMALL bytes. `done` is called later with its link."""
        size = len(data)
        assert size <= min(SMALL, self.profile.min_leaf_bytes)
        self.bytes += size
        if attributes and size <= INLINE_BYTES:
            link, block = small_file(data, attributes, self.profile.hash_code)
            self._add(block.data, block.cid, lambda _: done(link))
        elif attributes:
            self._add(data, None, lambda leaf: self._describe(Link(leaf, size, size), attributes, done))
        else:
            self._add(data, None, lambda leaf: done(Link(leaf, size, size)))

    def _describe(self, leaf: Link, attributes: bytes, done: Callable[[Link], None]) -> None:
        """Wrap a single leaf in a root that holds the file's attributes."""
        layout = BalancedLayout(self.profile, attributes)
        layout.add(leaf)
        link, (root,) = layout.finish()
        self._add(root.data, root.cid, lambda _: done(link))

    def directory(self, entries: list[Entry], done: Callable[[Link], None], attributes: bytes = b"") -> None:
        """Store a directory whose entries are complete. `done` is called later with its link."""
        self._begin("directory", 0, lambda: self._build(entries, done, attributes))

    def _build(self, entries: list[Entry], done: Callable[[Link], None], attributes: bytes) -> None:
        try:
            # Encoding a large directory is slow, so keep it off the hub.
            link, blocks = self.local.run(_built, entries, self.profile, attributes)
        finally:
            self._small.room.leave(0)
        self.place_branches(blocks)  # after the release above, because the branches need budget too
        done(link)

    def symlink(self, target: bytes, attributes: bytes = b"") -> Link:
        """Store a symbolic link, and return the link to its block."""
        link, block = build_symlink(target, self.profile, attributes)
        self.place_branches([block])
        return link

    # --- finishing -----------------------------------------------------------------------------------

    def renew(self, mend: Callable[[CID], None]) -> None:
        """Before pinning, check that every block of a long-running ingest still exists, and renew its lease.

        Blocks with too few replicas are passed to `mend`. This includes the case that members joined in the meantime: a
        store that asks for two replicas and began on a single node must not end with one. Raises TooFewNodes if a block
        has no replica.
        """
        quorum = self._quorum_now()
        is_raised = quorum > self.quorum and not self._is_dry
        if is_raised:
            self.quorum = quorum
            self._renewal.wanted = max(self._renewal.wanted, quorum)
            self.fewest_copies = 0  # all blocks are counted again
        held = self._renewal.finish(self.quorum, mend, is_raised)
        if held is not None:
            self._count_copies(held)

    def keep(self) -> None:
        """Disable rollback, because a pin may reference the blocks from now on."""
        self._is_kept = True

    def take_back(self) -> None:
        """Roll back after running out of space: remove the written blocks, so that the space is usable again."""
        if self._is_kept:
            return
        # Wait instead of cancelling: an interrupted native job would leave a block that is not recorded.
        self._group.join(TAKE_BACK_WAIT_S)
        self._replicator.take_back(self._written)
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
        self._group.close()
        self._renewal.close()
        while self._sources:
            os.close(self._sources.pop())


def _names(bundle: Sequence[SmallBlock], hash_code: int) -> list[CID]:
    return [small.cid or CID(RAW, multihash(hash_code, small.data)) for small in bundle]


def _built(entries: list[Entry], profile: Profile, attributes: bytes) -> tuple[Link, list[Block]]:
    link, blocks = build_directory(entries, profile, attributes)
    return link, list(blocks)


class Folder:
    """A directory whose entries are still arriving. It is stored when the last entry is done."""

    def __init__(self, ingest: Ingest, done: Callable[[Link], None], attributes: bytes = b"") -> None:
        self._ingest = ingest
        self._attributes = attributes
        self._done = done
        self._entries: list[Entry] = []
        self._pending = 1

    def expect(self, name: bytes) -> Callable[[Link], None]:
        """Announce an entry. Returns the callback to call with its link."""
        self._pending += 1

        def done(link: Link) -> None:
            self._entries.append(Entry(name, link.cid, link.tsize))
            self.close()

        return done

    def close(self) -> None:
        """Call once after announcing all entries. Each finished entry also calls it."""
        self._pending -= 1
        if not self._pending:
            self._ingest.directory(self._entries, self._done, self._attributes)
