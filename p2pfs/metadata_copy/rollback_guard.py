"""Keeps a node with an outdated `data_dir` from overwriting the metadata on its disks, and from collecting blocks."""

import contextlib
import functools
import logging
import shlex
import time

from p2pfs import errors
from p2pfs.catalog.catalog import Catalog
from p2pfs.disks.set.disk_queue import DiskStalled
from p2pfs.disks.set.disk_set import POLL_S, DiskSet
from p2pfs.disks.set.mounted_disk import Disk
from p2pfs.disks.set.registry import DRAINED, FORGOTTEN
from p2pfs.metadata_copy import position as positions
from p2pfs.metadata_copy.disk_copy import COPIES, read_manifests
from p2pfs.metadata_copy.merge import MetadataMerge
from p2pfs.metadata_copy.position import Copy, Position, Start

log = logging.getLogger(__name__)

READ_TIMEOUT_S = 60.0
"""How long a start or a collection waits for the copies. The largest catalogs take that long on a hard disk."""


class RollbackGuard:
    """Checks the copy on each disk once: at the start, or when the disk arrives. Thread-safe after `record_start`."""

    def __init__(self, disks: DiskSet) -> None:
        self.start = Start(0, Position())
        self.newer: dict[str, str] = {}
        """The paths of the disks that arrived after the start with newer metadata, by id."""
        self._disks = disks
        self._data_dir = disks.data_dir.path
        self._starts: list[Start] = []
        self._checked: set[str] = set()

    def check_at_start(self, catalog: Catalog, has_members: bool) -> None:
        """Call this before the ledger is opened. Raises Refused if a disk has newer metadata, and NoSpace.

        A member takes that metadata instead, since the others can confirm it without the operator.
        """
        copies = self._read([disk for disk in self._disks.disks[1:] if disk.id])
        merge = MetadataMerge(self._data_dir, catalog, self._disks.registry.node_id)
        if newer := merge.newer(filter(None, copies.values())):
            disk, manifest = newer[0].disk, newer[0].manifest
            found = f"{self._data_dir} is older than the metadata on {disk}, which is of {manifest.written}"
            if not has_members:
                raise errors.Refused(
                    f"{found}: was it put back from a backup? Starting would lose the newer files. To keep them, run "
                    f"`{self.restore_command()}`, and start the node again"
                )
            log.warning("%s: the node uses that, and collects no garbage until a member has confirmed it", found)
            merge.merge(newer, opens_buckets=False)
        self._checked.update(disk.id for disk in copies)

    def restore_command(self) -> str:
        """Return the command that brings `data_dir` up to date. It needs no configuration, which may be in variables.
        """
        paths = [disk.path for disk in self._disks.disks[1:] if disk.id]
        return shlex.join(["p2pfs-node", "restore", f"--data={self._data_dir}", *paths])

    def record_start(self, position: Position) -> None:
        """Remember where this run begins. Call it before the metadata changes, or is copied."""
        earlier = positions.load_starts(self._data_dir)
        self.start = Start(positions.next_sequence(it.sequence for it in earlier), position)
        self._starts = [*earlier, self.start]
        if self._disks.is_used:
            try:
                positions.save_starts(self._data_dir, self._starts)
            except errors.NoSpace as error:  # a full disk must not keep the node from freeing space
                log.warning("%s", error)

    def admit(self, disk: Disk) -> None:
        """Raise Refused if the disk's copy must not be overwritten. This reads the disk."""
        if disk.id not in self._checked:
            self._judge(disk, read_copy(disk.path, self._data_dir))
        if disk.id in self.newer:
            raise errors.Refused(f"it has newer metadata than {self._data_dir}")

    def check_collectable(self) -> None:
        """Raise Unready if blocks that this node's metadata does not know may belong to newer files."""
        arrived = [it for it in self._disks.disks[1:] if it.is_readable and it.id not in self._checked]
        for disk, copy in self._read(arrived).items():
            self._judge(disk, copy)
        if self.newer:
            raise errors.Unready(f"{min(self.newer.values())} has newer metadata than this node; restart it")
        # A disk that took blocks without having a copy did so while COPIES others had one.
        records = self._disks.registry.records.values()
        unseen = [it for it in records if it.mode not in (DRAINED, FORGOTTEN) and it.id not in self._checked]
        readable = {disk.id for disk in self._disks.readable()}
        if len(unseen) >= COPIES or any(it.id in readable for it in unseen):
            raise errors.Unready(
                f"newer metadata may be on {', '.join(sorted(it.path for it in unseen))}, which this node has not read "
                "since its start; bring the disks back, or `disk forget` those that are gone"
            )

    def _judge(self, disk: Disk, copy: Copy | None) -> None:
        if not (id := disk.id) or id in self._checked:  # the copy may be this run's by now
            return
        if copy and copy.position.is_newer((positions.start_after(self._starts, copy) or self.start).position):
            log.error("%s has newer metadata than %s; restart the node", disk.path, self._data_dir)
            self.newer = self.newer | {id: disk.path}
        self._checked.add(id)

    def _read(self, disks: list[Disk]) -> dict[Disk, Copy | None]:
        """Return the copies of those disks that respond."""
        jobs = {it: it.queue.submit(functools.partial(read_copy, it.path, self._data_dir), True) for it in disks}
        copies, end = {}, time.monotonic() + READ_TIMEOUT_S
        for disk, job in jobs.items():
            while not disk.stalled_s and time.monotonic() < end and not job.wait(POLL_S):
                pass
            with contextlib.suppress(DiskStalled, errors.Refused):  # the copier reports a newer version's copy
                if job.is_done:
                    copies[disk] = job.result()
        return copies


def read_copy(disk: str, data_dir: str) -> Copy | None:
    """Return a disk's newest copy, if it has one. Raises Refused if a newer version wrote it."""
    manifest = max(read_manifests(disk).values(), key=lambda it: it.sequence, default=None)
    return manifest and positions.locate_copy(disk, manifest, data_dir)
