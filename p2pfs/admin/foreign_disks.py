"""Handles RECOVER, which copies the blocks that the cluster lacks from the disks of another node."""

import contextlib
import functools
import itertools
import logging
import os
import shutil
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass

from p2pfs import errors, green
from p2pfs.admin import verbs
from p2pfs.admin.verbs import DiskRecovery, RecoverRequest
from p2pfs.catalog.anti_entropy import AntiEntropy
from p2pfs.cluster.cluster_view import Cluster
from p2pfs.cluster.peer_client import HAVE_BATCH
from p2pfs.config import Config
from p2pfs.content.fetch_block import Fetcher
from p2pfs.content.progress import Work, report_progress
from p2pfs.content.replicate import Replicator
from p2pfs.disks import layout
from p2pfs.disks.blocks.io_jobs import IngestedLeaf
from p2pfs.disks.datadir import disk_errors
from p2pfs.disks.index.live_block import LiveBlock
from p2pfs.disks.index.live_table import LiveTable
from p2pfs.disks.index.pack_index import PackIndex
from p2pfs.disks.local_store import LocalStore
from p2pfs.disks.migrate import write_ahead_log
from p2pfs.disks.packs.pack_store import PackStore
from p2pfs.disks.packs.records import Host
from p2pfs.disks.set.disk_queue import DiskQueue, DiskStalled
from p2pfs.formats.ipld.cid import CID, DAG_PB, RAW
from p2pfs.formats.ipld.multihash import Multihash, matches
from p2pfs.ledger.replicated_ledger import ReplicatedLedger
from p2pfs.net.handler_session import handles
from p2pfs.net.server import Session
from p2pfs.protocol import wire
from p2pfs.protocol.wire import MAX_BLOCK
from p2pfs.repair.audit.audit import Audit
from p2pfs.repair.gc_roots import GcRoots
from p2pfs.repair.mark.live_set import BATCH_BLOCKS, MAX_MEMORY_BYTES
from p2pfs.repair.mark.mark import PAGE, Marker

_running = green.Semaphore(1)
log = logging.getLogger(__name__)


@dataclass
class ForeignRecovery:
    """Reads one set of foreign disks at a time."""

    config: Callable[[], Config]
    local: LocalStore
    cluster: Cluster
    anti_entropy: AntiEntropy
    ledger: ReplicatedLedger
    fetcher: Fetcher
    replicator: Replicator
    gc_roots: GcRoots
    audit: Audit

    @handles(verbs.RECOVER)
    def recover_disks(self, session: Session, request: RecoverRequest) -> DiskRecovery:
        """Walk all pins and objects, and store the blocks that are on these disks and on no member."""
        if not _running.acquire(timeout=0):
            raise errors.Refused("this node is reading other disks already; try again when that has ended")
        try:
            return self.recover_blocks(session, request.paths)
        finally:
            _running.release()

    def recover_blocks(self, session: Session, paths: list[str]) -> DiskRecovery:
        """Read the disks at these paths while reporting progress, and return the counts."""
        local, client = self.local, Work()
        counts = dict.fromkeys(("checked", "blocks", "bytes", "damaged", "missing"), 0)
        with report_progress(session, lambda: _result(counts), client.fail):
            disks = local.run(ForeignDisks, paths, str(self.config().node.data_dir / layout.TEMP / "recover"))
            try:
                for _ in local.steps(disks.index_packs()):
                    client.check()
                incomplete = self._catch_up()  # even so, what this node knows is worth recovering
                if not _Recovery(self, disks, counts, client).run():
                    incomplete = incomplete or "some branches could not be read"
            finally:
                local.run(disks.close)
                if counts["blocks"]:
                    log.info("recovered blocks from %s", ", ".join(paths), extra={"blocks": counts["blocks"]})
                    self.audit.run(is_dry=True)
        return _result(counts, incomplete)

    def _catch_up(self) -> str:
        """Learn the pins and objects of the living members. Return why this node may still lack some, or ""."""
        if self.cluster.is_undiscovered:
            return "this node has not contacted any other member yet"
        dead = {it.id for it in self.cluster.dead_members()}
        failed = self.anti_entropy.sync_all().keys() - dead
        try:
            self.ledger.proposer.sync()
        except (errors.Unreachable, errors.DeadlinePassed, errors.Unready) as error:
            if self.ledger.raft_node.raft.voters or not dead:  # otherwise only the dead can have a ledger
                return f"the ledger may have more objects ({error})"
        return f"the catalog could not be compared with {self.cluster.names(failed)}" if failed else ""


class _Recovery:
    """One run. Its memory is that of a live set, which spills to files."""

    def __init__(self, recovery: ForeignRecovery, disks: ForeignDisks, counts: dict[str, int], client: Work) -> None:
        self._recovery, self._local = recovery, recovery.local
        self._disks, self._counts, self._client = disks, counts, client
        self._unread: set[Multihash] = set()
        """The branches below which the walk could not go."""
        self._is_complete = True

    def run(self) -> bool:
        """Return whether the walk went below every branch that can be found."""
        table = self._local.run(LiveTable, os.path.join(self._disks.scratch, "live"), MAX_MEMORY_BYTES)
        cut = self._local.run(LiveTable, os.path.join(self._disks.scratch, "cut"), MAX_MEMORY_BYTES)
        try:
            marker = Marker(
                self._local, self, memoryview(bytearray(wire.MAX_BLOCK)), table.add,
                on_stripes=lambda stripes: cut.add(LiveBlock(it.cut, 0, 0, False) for it in stripes if it.cut),
            )
            for page in self._recovery.gc_roots.live(PAGE):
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
            return self._recovery.fetcher.branch(cid)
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
        for cid, holders in zip(cids, self._recovery.fetcher.holders(cids)[0], strict=True):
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
            self._recovery.replicator.put(cid, data, 1, 1, lambda *_: None, tried)


def _result(counts: dict[str, int], incomplete: str = "") -> DiskRecovery:
    return DiskRecovery._make([*counts.values(), incomplete])


# --- reading the disks ---------------------------------------------------------------------------------
# Reads verified blocks from the disks, or the data directory, of another node. It never writes to them.


TIMEOUT_S = 60.0
"""Long enough for a failing disk to give up on a sector."""


class ForeignDisks:
    """Some directories with blocks. Methods block, and raise DeadlinePassed if a disk hangs."""

    def __init__(self, paths: Sequence[str], scratch: str) -> None:
        """The blocks in their write-ahead logs and the indexes of their packs go to `scratch`, a directory for
        this object alone.

        Raises NotFound, Refused, NoSpace.
        """
        self._paths = paths
        self._queue = DiskQueue("foreign disks", TIMEOUT_S)
        self.scratch = scratch
        self._packs: list[tuple[PackStore, PackIndex]] = []
        self.close()  # a crash may have left it
        with disk_errors(f"cannot write to {scratch}"):
            os.mkdir(scratch, 0o700)
        try:
            for path in paths:
                self._run(functools.partial(_check_readable, path))
                for log in self._run(functools.partial(_logs, path)):
                    max_bytes = write_ahead_log.MAX_BYTES + MAX_BLOCK
                    self._extract(self._run(functools.partial(_read, log, max_bytes)) or b"")
                self._packs.append(self._open_packs(path))
        except BaseException:
            self.close()
            raise

    def _open_packs(self, path: str) -> tuple[PackStore, PackIndex]:
        index = PackIndex(os.path.join(self.scratch, f"{len(self._packs)}.sqlite"), None, is_empty=True)
        return PackStore(path, index, Host()), index

    def index_packs(self) -> Iterator[object]:
        """Read all packs once, which must precede `read`. Yields after each step."""
        for packs, _ in self._packs:
            steps = packs.rebuild_index()
            while step := self._run(functools.partial(next, steps, None)):
                yield step

    def close(self) -> None:
        """Delete the extracted blocks and the indexes."""
        for _, index in self._packs:
            index.close(None)
        shutil.rmtree(self.scratch, ignore_errors=True)

    def read(self, block: Multihash) -> bytes:
        """Return the first intact copy. Raises NotFound, and Corrupt if there are only damaged ones."""
        name = layout.block_name(block)
        places = [(path, *it) for path in self._paths for it in ((layout.BLOCKS, name[:3]), (layout.INCOMING,))]
        is_damaged = False
        for packs, _ in self._packs:
            try:
                if (packed := self._run(functools.partial(packs.read, block))) is not None:
                    return bytes(packed)
            except errors.Corrupt:
                is_damaged = True
        for place in (*places, (self.scratch,)):
            data = self._run(functools.partial(_read, os.path.join(*place, name), MAX_BLOCK))
            if data is not None and matches(block, memoryview(data)):
                return data
            is_damaged |= data is not None
        raise errors.Corrupt(f"the block {name} is damaged") if is_damaged else errors.NotFound(f"no block {name}")

    def _extract(self, log: bytes) -> None:
        with disk_errors(f"cannot write to {self.scratch}"):
            for block, data in write_ahead_log.records(memoryview(log)):
                with open(os.path.join(self.scratch, layout.block_name(block)), "wb") as file:
                    file.write(data)

    def _run[T](self, call: Callable[[], T]) -> T:
        try:
            return self._queue.submit(call).result()
        except DiskStalled:
            raise errors.DeadlinePassed(f"a disk has not responded for {TIMEOUT_S:g} s; see `dmesg`") from None


def _check_readable(path: str) -> None:
    try:
        os.scandir(os.path.join(path, layout.BLOCKS)).close()
    except (FileNotFoundError, NotADirectoryError):
        raise errors.NotFound(
            f"there is no directory {layout.BLOCKS!r} in {path!r} on this node's machine; is the disk mounted there?"
        ) from None
    except OSError as error:
        raise errors.Refused(f"the node's user cannot read {path!r}: {error.strerror}") from None


def _logs(path: str) -> list[str]:
    with contextlib.suppress(OSError):
        return write_ahead_log.logs(path)
    return []


def _read(path: str, limit: int) -> bytes | None:
    """Return the start of a file, None if there is none, and nothing if it cannot be read."""
    try:
        with open(path, "rb", opener=lambda name, flags: os.open(name, flags | os.O_NONBLOCK)) as file:
            return file.read(limit) or b""
    except (FileNotFoundError, NotADirectoryError):
        return None
    except PermissionError as error:
        raise errors.Refused(f"the node's user cannot read {path!r}: {error.strerror}") from None
    except OSError:
        return b""
