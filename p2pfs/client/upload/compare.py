"""Decides what a store must send: from the root down to the entries that the cluster lacks, then within those files.

All questions of one step share a request, so the round trips follow the depth of the tree.
"""

import contextlib
import functools
from collections import ChainMap
from collections.abc import Iterable, Iterator, Sequence
from itertools import batched
from typing import NamedTuple

from p2pfs import errors
from p2pfs.client import chunks
from p2pfs.client.download.dir_blocks import fetch_batch
from p2pfs.client.download.matching_ranges import loader
from p2pfs.client.rpc.calls import Calls
from p2pfs.client.rpc.deadline import Deadline
from p2pfs.client.upload.plan import Entry, Plan, Way
from p2pfs.client.upload.windows import UNUSABLE, Base, Window, compare_windows
from p2pfs.formats import delta
from p2pfs.formats.delta import MARGIN_BYTES, WINDOW_BYTES, Chunk, FileRanges
from p2pfs.formats.ipld import branch, dag, hamt
from p2pfs.formats.ipld.cid import CID
from p2pfs.formats.ipld.dag import Span
from p2pfs.formats.ipld.dagpb import PBLink
from p2pfs.formats.ipld.directory import DirEntry
from p2pfs.formats.ipld.multihash import Multihash
from p2pfs.formats.ipld.unixfs import TYPE_DIRECTORY, TYPE_SHARD
from p2pfs.local.tree_walk import opened
from p2pfs.pins.delta_verbs import MAX_ASKED
from p2pfs.pins.verbs import READ, ReadRange
from p2pfs.protocol.block_batch import MAX_BLOCKS_PER_BATCH
from p2pfs.protocol.verbs import MAX_MESSAGE

MAX_LEAVES_PER_STEP = 1024
CHUNKER_LOSS_BYTES = 512 << 10
"""What a content-defined chunker could not share at the two ends of shifted content."""


class _Shard(NamedTuple):
    """The root of a directory's base, or a shard below it."""

    hashes: range
    cid: CID


class _Run(NamedTuple):
    """All entries of a directory's base whose names have these hashes."""

    hashes: range
    links: dict[bytes, PBLink]


class Comparison:
    """Fills in the decisions of a plan."""

    def __init__(self, calls: Calls, deadline: Deadline, plan: Plan, is_deep: bool) -> None:
        """Unless `is_deep`, an entry counts as stored if its root is."""
        self.shifted_bytes = 0
        """About how much a content-defined chunker would have shared, and the fixed one cannot."""
        self._calls, self._deadline, self._plan, self._is_deep = calls, deadline, plan, is_deep
        self._load_one = loader(calls, deadline)
        self._blocks: dict[Multihash, bytes] = {}

    # --- entries -------------------------------------------------------------------------------------

    def decide_entries(self) -> None:
        """Give every undecided entry its way, and so on below the directories that the cluster lacks."""
        plan = self._plan
        while entries := plan.undecided(MAX_ASKED):
            asked = {it.id: CID.decode(it.link) for it in entries if it.link and it.link != it.base}
            lacking = chunks.missing(self._calls, self._deadline, asked.values(), self._is_deep)
            directories = []
            for entry in entries:
                is_sent = entry.link is None or asked.get(entry.id) in lacking
                plan.set_way(entry, Way.SENT if is_sent else Way.NAMED)
                directories += [entry] * (is_sent and entry.kind == "enter")
            for directory in self._with_bases(directories):
                self._open(directory)

    def _open(self, directory: Entry) -> None:
        """Let a directory keep what it can of its base, and leave its other entries to be decided."""
        if directory.base is not None and not (base := CID.decode(directory.base)).is_leaf:
            with contextlib.suppress(*UNUSABLE):
                self._compare_shards(directory, [root := _Shard(hamt.ALL_HASHES, base)])
                for shard in list(self._kept_shards(directory, root)):  # all or none
                    self._plan.keep(directory, *shard)
                return
        self._compare_run(directory, _Run(hamt.ALL_HASHES, {}))

    def _compare_shards(self, directory: Entry, shards: Iterable[_Shard]) -> None:
        """Descend where the directory differs from its base. Each level holds one batch of blocks."""
        for batch in batched(shards, MAX_BLOCKS_PER_BATCH):
            self._compare_shards(directory, self._compare_batch(directory, batch))

    def _compare_batch(self, directory: Entry, shards: Sequence[_Shard]) -> Iterator[_Shard]:
        """Compare the entries in these shards, and yield those of their child shards that differ."""
        blocks = ChainMap(self._fetch([it.cid for it in shards]), self._blocks)
        for shard in shards:
            for part in _parts(lambda cid: blocks.get(cid.multihash) or self._load_one(cid), shard):
                if isinstance(part, _Run):
                    self._compare_run(directory, part)
                elif not self._plan.has_shard(directory, *part):
                    yield part

    def _compare_run(self, directory: Entry, run: _Run) -> None:
        """Give the entries that are not in a run of the base a way, and omit those of the run that are not kept."""
        omitted = set(run.links)
        for child in self._plan.children(directory, run.hashes):
            link, _, tsize = run.links.get(child.name, (b"", b"", 0))
            if (link, tsize) == (child.link, child.tsize):
                omitted.remove(child.name)
            elif child.link is None and child.kind == "file":
                self._plan.set_way(child, Way.SENT)
            else:
                base = DirEntry(child.name, CID.decode(link), tsize) if link else None
                self._plan.set_way(child, Way.UNDECIDED, base)
        if any(b"/" in name for name in omitted):
            raise errors.Malformed("a name with a slash cannot be omitted")
        self._plan.omit(directory, omitted)

    def _kept_shards(self, directory: Entry, shard: _Shard) -> Iterator[_Shard]:
        """Yield a shard that has anything to keep. If its omitted names do not fit one record, go by its children."""
        if all(child.way for child in self._plan.children(directory, shard.hashes)):
            return
        if self._plan.omitted_bytes(directory, shard.hashes) <= MAX_MESSAGE:
            yield shard
            return
        for part in _parts(self._load, shard):
            if isinstance(part, _Run):
                self._compare_run(directory, part._replace(links={}))
            else:
                yield from self._kept_shards(directory, part)

    def _with_bases(self, entries: Iterable[Entry]) -> Iterator[Entry]:
        """Yield the entries, having fetched the roots of their bases in batches."""
        for batch in batched(entries, MAX_BLOCKS_PER_BATCH):
            bases = (CID.decode(it.base) for it in batch if it.base)
            self._blocks = self._fetch([cid for cid in bases if not cid.is_leaf])
            yield from batch

    def _fetch(self, cids: Sequence[CID]) -> dict[Multihash, bytes]:
        blocks: dict[Multihash, bytes] = {}
        for batch in batched(cids, MAX_BLOCKS_PER_BATCH):
            # A response that is full leaves out the rest.
            while found := fetch_batch(self._calls, self._deadline, [it for it in batch if it.multihash not in blocks]):
                blocks |= found
        return blocks

    def _load(self, cid: CID) -> bytes:
        if (block := self._blocks.get(cid.multihash)) is None:
            block = self._blocks[cid.multihash] = self._load_one(cid)
        return block

    # --- files ---------------------------------------------------------------------------------------

    def decide_files(self) -> None:
        """Find what need not be sent of the files that the cluster lacks."""
        step: list[tuple[Entry, Window]] = []
        leaves = size = 0
        for file in self._with_bases(self._plan.sent_files(delta.MIN_FILE_BYTES)):
            is_own_leaf = file.link is not None and CID.decode(file.link).is_leaf
            if (is_own_leaf and file.base is None) or not self._plan.find_leaves(file):
                continue
            for start in range(0, file.size, WINDOW_BYTES):
                step.append((file, window := self._window(file, start)))
                leaves += len(window.leaves) + len(window.base.spare.ranges)
                size += max(window.base.spare.size, min(WINDOW_BYTES, file.size - start))
                if leaves >= MAX_LEAVES_PER_STEP or size >= WINDOW_BYTES:
                    self._decide_windows(step)
                    step, leaves, size = [], 0, 0
        self._decide_windows(step)

    def _window(self, file: Entry, start: int) -> Window:
        first, last = max(0, start - MARGIN_BYTES), start + WINDOW_BYTES + MARGIN_BYTES
        nearby = self._plan.leaves(file, first - self._plan.profile.max_leaf_bytes, last)
        wanted = {leaf.multihash for leaf in nearby}
        cid = CID.decode(file.base) if file.base else None
        return Window(
            [leaf for leaf in nearby if start <= leaf.offset < start + WINDOW_BYTES],
            Base.of(cid, self._base_spans(file, first, last), wanted, file.size), functools.partial(_own_chunks, file),
        )

    def _base_spans(self, file: Entry, start: int, stop: int) -> list[Span]:
        if file.base is None:
            return []
        base = CID.decode(file.base)
        with contextlib.suppress(*UNUSABLE):
            if branch.is_plain(base):
                size = file.base_tsize or self._calls.call(self._deadline, READ, ReadRange(str(base), 0, 0)).size
                stop = min(stop, size)
            return list(dag.spans(self._load, base, start, stop))
        return []

    def _decide_windows(self, step: list[tuple[Entry, Window]]) -> None:
        found = compare_windows(self._calls, self._deadline, [window for _, window in step])
        for (file, _), matches in zip(step, found, strict=True):
            self._plan.add_copies(file, [*matches.leaves, *matches.chunks])
            shifted = (it.length for it in matches.chunks if it.offset != it.source)
            self.shifted_bytes += sum(max(0, length - CHUNKER_LOSS_BYTES) for length in shifted)


def _parts(load: branch.BlockLoader, shard: _Shard) -> Iterator[_Shard | _Run]:
    """Divide the hashes of a block into its child shards and the runs between them. Raises one of UNUSABLE."""
    links, node = branch.parse(shard.cid, branch.fetch(load, shard.cid))
    start, run = shard.hashes.start, dict[bytes, PBLink]()
    if node.type == TYPE_DIRECTORY and shard.hashes == hamt.ALL_HASHES:
        run = {link[1]: link for link in links if link[1]}
        if len(run) < len(links):
            raise errors.Malformed(f"{shard.cid} has an empty or repeated name")
    elif node.type != TYPE_SHARD:
        raise errors.Malformed(f"{shard.cid} is no directory, or no shard of one")
    else:
        for bucket, name, link in hamt.placed_links(links, hamt.parse_params(node), shard.hashes):
            if name is not None:
                run[name] = link
                continue
            if before := range(start, bucket.start):
                yield _Run(before, run)
            yield _Shard(bucket, branch.child(shard.cid, link[0]))
            start, run = bucket.stop, {}
    if rest := range(start, shard.hashes.stop):
        yield _Run(rest, run)


def _own_chunks(file: Entry, ranges: FileRanges) -> list[Chunk]:
    with contextlib.suppress(errors.NotFound, errors.Refused, OSError), opened(file.path) as fd:
        return chunks.local_chunks(fd, ranges)
    return []  # sending it will tell why
