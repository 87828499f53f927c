"""Copies the blocks that the cluster lacks from the disks of another node."""

from __future__ import annotations

import contextlib
import itertools
import logging
import os
from collections.abc import Iterator

from p2pfs import errors
from p2pfs.cluster.peer_client import HAVE_BATCH
from p2pfs.content.progress import Work, report_progress
from p2pfs.disks import layout
from p2pfs.disks.blocks.io_jobs import IngestedLeaf
from p2pfs.disks.index.live_block import LiveBlock
from p2pfs.disks.index.live_table import LiveTable
from p2pfs.disks.set.foreign_disks import ForeignDisks
from p2pfs.formats.ipld.cid import CID, DAG_PB, RAW
from p2pfs.formats.ipld.multihash import Multihash
from p2pfs.net.server import Session
from p2pfs.node.services import Services
from p2pfs.protocol import wire
from p2pfs.repair.mark.live_set import BATCH_BLOCKS, MAX_MEMORY_BYTES
from p2pfs.repair.mark.mark import PAGE, Marker

log = logging.getLogger(__name__)


def recover_blocks(services: Services, session: Session, paths: list[str]) -> dict[str, int | str]:
    """Read the disks at these paths while reporting progress, and return the counts."""
    local, client = services.local, Work()
    counts = dict.fromkeys(("checked", "blocks", "bytes", "damaged", "missing"), 0)
    with report_progress(session, lambda: counts, client.fail):
        disks = local.run(ForeignDisks, paths, str(services.config.node.data_dir / layout.TEMP / "recover"))
        try:
            for _ in local.steps(disks.index_packs()):
                client.check()
            incomplete = _catch_up(services)  # even so, what this node knows is worth recovering
            if not _Recovery(services, disks, counts, client).run():
                incomplete = incomplete or "some branches could not be read"
        finally:
            local.run(disks.close)
            if counts["blocks"]:
                log.info("recovered blocks from %s", ", ".join(paths), extra={"blocks": counts["blocks"]})
                services.audit.run(is_dry=True)
    return {**counts, "incomplete": incomplete}


def _catch_up(services: Services) -> str:
    """Learn the pins and objects of the living members. Return why this node may still lack some, or ""."""
    if services.cluster.is_undiscovered:
        return "this node has not contacted any other member yet"
    dead = {it.name for it in services.cluster.dead_members()}
    failed = services.anti_entropy.sync_all().keys() - dead
    try:
        services.proposer.sync()
    except (errors.Unreachable, errors.DeadlinePassed, errors.Unready) as error:
        if services.raft_node.raft.voters or not dead:  # otherwise only the dead can have a ledger
            return f"the ledger may have more objects ({error})"
    return f"the catalog could not be compared with {', '.join(sorted(failed))}" if failed else ""


class _Recovery:
    """One run. Its memory is that of a live set, which spills to files."""

    def __init__(self, services: Services, disks: ForeignDisks, counts: dict[str, int], client: Work) -> None:
        self._services, self._local = services, services.local
        self._disks, self._counts, self._client = disks, counts, client
        self._unread: set[Multihash] = set()
        """The branches below which the walk could not go."""
        self._is_complete = True

    def run(self) -> bool:
        """Return whether the walk went below every branch that can be found."""
        table = self._local.run(LiveTable, os.path.join(self._disks.scratch, "live"), MAX_MEMORY_BYTES)
        cut = self._local.run(LiveTable, os.path.join(self._disks.scratch, "cut"), MAX_MEMORY_BYTES)
        try:
            marker = Marker(self._local, self, memoryview(bytearray(wire.MAX_BLOCK)), table.add)
            marker.on_stripes = lambda stripes: cut.add(LiveBlock(it.cut, 0, 0, False) for it in stripes if it.cut)
            for page in self._services.gc_roots.live(PAGE):
                self._client.check()
                marker.mark(page)
                marker.unreadable.clear()  # their missing branches are in the table
            for blocks in self._batches(table, cut):
                self._recover(blocks)
        finally:
            self._local.run(table.close)
            self._local.run(cut.close)
        return self._is_complete

    def branch(self, cid: CID) -> bytes:
        """Return a branch or a stripe map for the walk. One from the disks is stored with the other blocks."""
        self._client.check()
        try:
            with contextlib.suppress(errors.NotFound, errors.Corrupt):
                return self._local.run(self._disks.read, cid.multihash)
            return self._services.fetcher.branch(cid)
        except errors.P2pfsError:
            self._unread.add(cid.multihash)
            raise

    def _batches(self, table: LiveTable, cut: LiveTable) -> Iterator[list[LiveBlock]]:
        """Yield the blocks that should be stored. A `cut` leaf is not, unless a pin wants its replicas."""
        def read(partitions: list[int]) -> list[LiveBlock]:
            leaves = {leaf for number in partitions for leaf in cut.partition(number)}
            blocks = (live for number in partitions for live in table.partition(number).values())
            return [it for it in blocks if it.replicas or it.block not in leaves]

        for partitions in table.batches(BATCH_BLOCKS):
            blocks = iter(self._local.run(read, partitions))
            while batch := list(itertools.islice(blocks, HAVE_BATCH)):
                yield batch

    def _recover(self, blocks: list[LiveBlock]) -> None:
        cids = [CID(DAG_PB if it.is_branch else RAW, it.block) for it in blocks]
        for cid, holders in zip(cids, self._services.fetcher.holders(cids)[0], strict=True):
            self._client.check()
            data = None if holders else self._read(cid.multihash)
            if cid.multihash in self._unread and (holders or data is not None):
                self._is_complete = False
            if data is not None:
                self._store(cid, memoryview(data))
                self._counts["blocks"] += 1
                self._counts["bytes"] += len(data)
            self._counts["checked"] += 1

    def _read(self, block: Multihash) -> bytes | None:
        try:
            return self._local.run(self._disks.read, block)
        except errors.NotFound:
            self._counts["missing"] += 1
        except errors.Corrupt:
            self._counts["damaged"] += 1
        return None

    def _store(self, cid: CID, data: memoryview) -> None:
        """Make one durable replica, here or where there is space. The audits make the others."""
        try:
            self._local.put(cid.multihash, data, is_verified=True)
        except errors.NoSpace as error:
            tried = IngestedLeaf(cid.multihash, False, None, error)
            self._services.replicator.put(cid, data, 1, 1, lambda *_: None, tried)
