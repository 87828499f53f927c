"""Lets an upload name stored content instead of sending it (docs/internals/DELTA.md#what-the-node-checks).

**Invariant.** Nothing that the client says about stored content is believed. A changed file is rebuilt byte by byte
from verified leaves, and then stored like any other. For a whole entry, the node finds the size itself, and every block
is renewed and given the upload's redundancy before the commit.

**Race.** The client has seen a version that is then removed and collected. Either the renewal comes first, and the open
upload keeps the block, or it finds the block missing. That raises Stale, and the client sends the bytes.
"""

import contextlib
from collections.abc import Callable, Container, Iterator
from dataclasses import dataclass, field

from p2pfs import errors, green
from p2pfs.content.fetch_block import Fetcher
from p2pfs.content.reading.reader import Reader
from p2pfs.content.stripes.find_blocks import BATCH_SIZE
from p2pfs.content.upload import Upload
from p2pfs.disks.blocks.direct_io import new_buffer
from p2pfs.formats.ipld import branch, dag
from p2pfs.formats.ipld.balanced import DagLink
from p2pfs.formats.ipld.cid import CID
from p2pfs.formats.ipld.dag import WalkedBlock
from p2pfs.formats.ipld.directory import DirEntry
from p2pfs.formats.ipld.multibuffer_hashes import sha256

MAX_UNSIZED = 128
"""Leaves that are named as entries are read this many at a time."""


@dataclass
class Reuse:
    """What one upload takes from the cluster. After the last entry, call `flush`."""

    upload: Upload
    fetcher: Fetcher
    reader: Reader
    is_dry_run: bool
    require_readable: Callable[[CID], None]
    """Raises NotFound for content that is beyond the client's limit."""
    is_used: bool = False
    reused_bytes: int = 0
    """The content that was not sent."""
    _unsized: list[tuple[CID, Callable[[DagLink], None]]] = field(default_factory=list)
    _unrenewed: dict[CID, WalkedBlock] = field(default_factory=dict)
    _leaf: tuple[CID, memoryview] | None = None
    """The leaf that was copied from last. The next copy usually goes on in it."""

    @contextlib.contextmanager
    def as_stale(self) -> Iterator[None]:
        """Once anything was reused, a block that is out of reach may be one that the client could send."""
        try:
            yield
        except (errors.NotFound, errors.Unavailable, errors.Corrupt, errors.Malformed, errors.TooFewNodes) as error:
            if self.is_used:
                raise errors.Stale(f"stored content cannot be reused: {error}") from error
            raise

    def _use(self, cid: CID) -> None:
        self.is_used = True
        self.require_readable(cid)

    # --- parts of files ------------------------------------------------------------------------------

    def copy(self, file: CID, offset: int, length: int) -> Iterator[memoryview]:
        """Yield a verified range of a stored file. Each piece is valid until the next."""
        self._use(file)
        left = length
        for span in dag.spans(self.fetcher.branch, file, offset, offset + length):
            self.upload.ingest.check()
            if self._leaf is None or self._leaf[0] != span.cid:
                # Not a buffer of a pool: the caller holds one, and must not wait for another.
                view = new_buffer()
                self._leaf = span.cid, view[: self.fetcher.block(span.cid, view)]
            yield dag.span_payload(span, self._leaf[1])
            self.reused_bytes += span.length
            left -= span.length
        if left:
            raise errors.Malformed(f"{file} ends before byte {offset + length}")

    def pause(self) -> None:
        """Hold no leaf while the client is waited for."""
        self._leaf = None

    # --- whole entries -------------------------------------------------------------------------------

    def add(self, cid: CID, on_done: Callable[[DagLink], None]) -> None:
        """Take over a file, directory or symbolic link. `on_done` is called with its link, at the latest by `flush`."""
        self._use(cid)
        if branch.is_plain(cid):  # only reading a leaf shows its size
            self._unsized.append((cid, on_done))
            if len(self._unsized) >= MAX_UNSIZED:
                self._read_sizes()
            return
        block = branch.fetch(self.fetcher.branch, cid)
        tsize = len(block) + sum(size for _, size in dag.children(cid, block))
        on_done(DagLink(cid, self._take(cid, tsize), tsize))

    def entries(self, directory: CID, omitted: Container[bytes]) -> Iterator[DirEntry]:
        """Take over the entries of a directory, apart from those with these names."""
        self._use(directory)
        for entry in dag.entries(self.fetcher.branch, directory):
            if entry.name not in omitted:
                self._take(entry.cid, entry.tsize)
                yield entry

    def flush(self) -> None:
        """Complete all entries so far."""
        self._read_sizes()
        self._renew()

    def sha256(self, file: DagLink) -> str:
        """Read a file, and return its plain SHA-256 in hex."""
        state, local = sha256(), self.upload.ingest.local
        with contextlib.closing(self.reader.stream(file.cid, 0, file.size)) as pieces:
            for piece in pieces:
                self.upload.ingest.check()
                local.run(state.update, piece)
        return state.digest().hex()

    def _read_sizes(self) -> None:
        unsized, self._unsized = self._unsized, []
        with contextlib.closing(self.reader.in_order(cid for cid, _ in unsized)) as blocks:
            sizes = [len(data) for _, data in blocks]
        for (cid, on_done), size in zip(unsized, sizes, strict=True):
            on_done(DagLink(cid, self._take(cid, size), size))

    def _take(self, root: CID, tsize: int) -> int:
        """Add all blocks of an entry to the upload, and return the size of its files."""
        ingest, total = self.upload.ingest, 0
        for block, content_bytes in dag.occurrences(self.fetcher.branch, root, tsize):
            total += content_bytes
            ingest.bytes += content_bytes
            ingest.blocks += 1
            if not block.cid.is_identity:
                self._unrenewed[block.cid] = block
            if len(self._unrenewed) >= BATCH_SIZE or not ingest.blocks % (16 * BATCH_SIZE):
                self._renew()
        self.reused_bytes += total
        return total

    def _renew(self) -> None:
        blocks, self._unrenewed = list(self._unrenewed.values()), {}
        self.upload.ingest.check()
        green.sleep(0)  # the walk of a sparse file finds all its branches in the cache
        if blocks and not self.is_dry_run:
            self.upload.include_walked(blocks)
