"""Fetches from a source cluster the blocks that this one lacks."""

from __future__ import annotations

import collections
import contextlib
from collections.abc import Iterable, Iterator, Mapping

from p2pfs import errors
from p2pfs.core.ipld import dag
from p2pfs.core.ipld.balanced import Block
from p2pfs.core.ipld.cid import CID
from p2pfs.core.ipld.multihash import code_of, digest_of, matches
from p2pfs.core.mirror.messages import FRAME, MAX_PULLED
from p2pfs.core.mirror.records import distinct
from p2pfs.core.protocol import block_batch, wire
from p2pfs.net.client_connection import ResponseStream
from p2pfs.node.mirror.cluster_link import CONNECTIONS, ClusterLink
from p2pfs.node.mirror.copy import Copy, batched
from p2pfs.node.mirror.source import for_each
from p2pfs.node.stripes.find_blocks import find_blocks
from p2pfs.node.upload import Upload
from p2pfs.store.blocks.io_jobs import LeafData

RUN_BYTES = 32 << 20
"""About this much is asked for in one request."""
RUN_S = 2
"""Under a rate limit, a run is what takes this long, so that the source never waits long for its reader."""
SAMPLED_BYTES = 64 << 30
"""Of more than this, only a sample of the leaves is counted, which bounds the memory."""
UNREADABLE = errors.NotFound, errors.Unavailable, errors.Corrupt, errors.Malformed


class BlockPull:
    """Copies DAGs into one upload. Every block is checked against its CID before it is stored under that name."""

    def __init__(self, copy: Copy, link: ClusterLink, upload: Upload) -> None:
        self._copy = copy
        self._services = copy.services
        self._link = link
        self._upload, self._ingest = upload, upload.ingest
        self._refusals: collections.deque[tuple[CID, str]] = collections.deque(maxlen=MAX_PULLED)

    def run(self, roots: Mapping[CID, int]) -> dict[CID, str]:
        """Add roots of these sizes to the upload. Return those that stay incomplete, with the reasons."""
        for sizes in self._walk(roots):
            self._fetch_missing(sizes)
        self._ingest.flush()
        incomplete = self._upload.include_all(list(roots))
        refusals = {str(cid): reason for cid, reason in self._refusals}
        return {
            root: next((reason for cid, reason in refusals.items() if cid in text), text)
            for root, text in incomplete.items()
        }

    def exceeds(self, root: CID, limit_bytes: int) -> bool:
        """Return whether a root's distinct leaves are larger than a limit. This fetches only branches."""
        step, sampled, total = 1 + limit_bytes // SAMPLED_BYTES, set[CID](), 0
        for sizes in self._walk({root: 0}):
            self._fetch_missing({cid: size for cid, size in sizes.items() if not cid.is_leaf})
            new = {it for it in sizes if it.is_leaf and not distinct(it) % step} - sampled
            sampled |= new
            total += step * sum(min(sizes[it], wire.MAX_BLOCK) for it in new)
            if total > limit_bytes or len(sampled) > dag.MAX_BLOCKS // step:
                return True
        return False

    def _walk(self, roots: Mapping[CID, int]) -> Iterator[dict[CID, int]]:
        """Yield blocks and their sizes, in batches. The caller must fetch the branches of each."""
        levels, seen = [batched(roots.items(), MAX_PULLED)], set[CID]()
        while levels:
            if (batch := next(levels[-1], None)) is None:
                levels.pop()
                continue
            yield {cid: size for cid, size in batch if not cid.is_identity}
            branches = [cid for cid in dict(batch) if not cid.is_leaf and cid not in seen]
            # What exceeds a limit is not fetched, and so is found to be incomplete.
            if branches and len(levels) <= dag.MAX_PATH_DEPTH and len(seen) < dag.MAX_BLOCKS:
                seen.update(branches)
                self._ingest.flush()
                levels.append(batched(self._children(branches), MAX_PULLED))

    def _children(self, branches: Iterable[CID]) -> Iterator[tuple[CID, int]]:
        for cid in branches:
            with contextlib.suppress(*UNREADABLE):
                block = digest_of(cid.multihash) if cid.is_identity else self._services.fetcher.branch(cid)
                yield from self._services.local.run(dag.children, cid, block)

    def _fetch_missing(self, sizes: Mapping[CID, int]) -> None:
        limit = min(RUN_BYTES, RUN_S * self._copy.mirror.rate or RUN_BYTES)
        runs: dict[int, collections.deque[CID]] = collections.defaultdict(collections.deque)
        offset = 0
        for cid in find_blocks(self._services.stripes, list(sizes))[1] if sizes else ():
            runs[offset // limit].append(cid)
            offset += min(sizes[cid], wire.MAX_BLOCK) * cid.is_leaf
        for_each(runs.values(), self._fetch_run, min(len(runs), CONNECTIONS))
        self._ingest.join()

    def _fetch_run(self, run: collections.deque[CID]) -> None:
        with self._link.connection() as connection:
            while run:
                response = connection.stream("PULL", body=block_batch.pack_cids(run))
                try:
                    while run:
                        self._receive(run[0], response)
                        run.popleft()
                except UNREADABLE as error:
                    self._ingest.check()
                    self._refusals.append((run.popleft(), f"the source cannot read it: {error}"))
                else:
                    if response.await_part() is not None:
                        raise errors.ProtocolError("the source sent more than was asked for")

    def _receive(self, cid: CID, response: ResponseStream) -> None:
        (length,) = FRAME.unpack(_fill(response, memoryview(bytearray(FRAME.size))))
        if length > wire.MAX_BLOCK:
            raise errors.ProtocolError(f"the source announced a block of {length} bytes")
        self._copy.receive(length)
        if length <= wire.MAX_SMALL:
            data = bytes(_fill(response, memoryview(bytearray(length))))
            if self._accepts(cid, matches(cid.multihash, data)):
                self._ingest.add_branches([Block(cid, data)])
            return
        # All mirrors together get half of the pool, because a slow source holds these buffers.
        buffers = self._ingest.buffers.share_for("mirror")
        view = buffers.acquire(check=self._ingest.check)
        with contextlib.ExitStack() as held:
            held.callback(buffers.release, view)
            _fill(response, view[:length])
            self._ingest.spawn("pulled", self._store, cid, view[:length], held.pop_all())

    def _store(self, cid: CID, data: memoryview, held: contextlib.ExitStack) -> None:
        ingest, leaves = self._ingest, [LeafData(data, None)]
        with held:
            if cid.is_leaf and code_of(cid.multihash) == ingest.profile.hash_code:  # one hash verifies and stores it
                hashed = ingest.hash_leaves(leaves)
                if self._accepts(cid, hashed[0].block == cid.multihash):
                    ingest.replicate_leaves(leaves, hashed)
            elif self._accepts(cid, ingest.local.run(matches, cid.multihash, data)):
                ingest.add_block(cid, data)

    def _accepts(self, cid: CID, is_valid: bool) -> bool:
        if not is_valid:
            self._refusals.append((cid, f"the source sent other bytes than {cid}"))
        return is_valid


def _fill(response: ResponseStream, view: memoryview) -> memoryview:
    done = 0
    while done < len(view):
        if not (count := response.await_part()):
            raise errors.ProtocolError("the source sent less than was asked for")
        response.read_into(piece := view[done : done + count])
        done += len(piece)
    return view
