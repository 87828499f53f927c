"""A cluster whose data directories are built once and restored before each test case."""

import hashlib
import os
import time
from collections import Counter
from pathlib import Path
from typing import NamedTuple

from devtools.harness.block_copies import block_copies
from devtools.harness.cluster import Cluster, Node, free_port, wait_until
from devtools.harness.raft import await_voters
from p2pfs import Client
from p2pfs.catalog.catalog_dump import write_snapshot
from p2pfs.disks.datadir import FORMAT_FILE, WITH_LEDGER, WITH_PACKS, has_feature
from p2pfs.formats.ipld.multihash import SHA2_256, multihash
from p2pfs.health.capacity_trend import SpaceSample
from p2pfs.health.event_history import Event
from p2pfs.health.recorders import CAPACITY, HISTORY
from p2pfs.metadata_copy.disk_copy import JOURNALS, LEDGER, read_manifests
from tests.cluster.trouble.damage.content import Content
from tests.cluster.trouble.disks import is_settled
from tests.unit.disks.blocks.old_log import write_log

STOPS = ("stopped", "killed")
WAIT_S = 90.0
GARBAGE = b"no pin and no object wants this block"
_GARBAGE_NAME = hashlib.sha256(GARBAGE).hexdigest()
_OLD_S = 2 * 24 * 3600
"""Twice the default of gc_grace."""


class SavedFile(NamedTuple):
    """The content and metadata of one file."""

    data: bytes
    stat: os.stat_result


class Template:
    """A lone node without a configured secret, perhaps with disks, or three nodes; stopped between uses.

    There are two replicas if there are several nodes or disks.
    """

    def __init__(self, folder: Path, size: int, disks: int = 0) -> None:
        self.replicas = min(2, max(size, disks))
        self.cluster = Cluster(
            folder, size, cluster__replicas=str(self.replicas), cluster__write_quorum=str(self.replicas),
            storage__chunker="fixed-256KiB",
        )
        for node in self.cluster:
            node.options["s3.listen"] = f"127.0.0.1:{free_port()}"
        if size == 1:
            del self.cluster[0].options["cluster.secret"]
        self.disks = [self.cluster[0].folder / f"disk{number}" for number in range(disks)]
        for disk in self.disks:
            disk.mkdir()
        if disks:  # after a crash, or without its index, every block of a disk counts as new
            self.cluster[0].options |= {
                "storage.disks": ",".join(map(str, self.disks)), "storage.disk_timeout": "60s", "storage.gc_grace": "1s"
            }
            self.cluster[0].options["s3.master_key_file"] = str(folder / "master-keys")  # outlives `data_dir`
            # As in 0.9, so that the first content leaves block files beside the packs.
            _write(self.cluster[0].data_dir / FORMAT_FILE, b"%d\n" % (1 + WITH_PACKS))
        self._folders = [*(node.data_dir for node in self.cluster), *self.disks]
        self.content = Content(folder, "2+1" if max(size, disks) >= 3 else "")
        with self.cluster:
            self.cluster[0].cli("recovery-kit", str(folder / "kit"))
            self.content.write_first(self.cluster[0])
            if disks:
                self.cluster[0].cli("disk", "upgrade")
            self.older = self._stop_both_ways()
            self.cluster.start()
            self.content.write_second(self.cluster[0])
            self.current = self._stop_both_ways()
        # A node treats its data as copied if a database has another inode, or `format` another ctime.
        self._inodes = {node.data_dir / "ledger.sqlite": folder / f"{node.name}.inode" for node in self.cluster}
        for path, link in self._inodes.items():
            link.hardlink_to(path)

    def _stop_both_ways(self) -> dict[str, dict[Path, SavedFile]]:
        """Return the files as they are after kill -9, and after a restart followed by a clean stop."""
        if len(self.cluster.nodes) > 1:
            with Client(str(self.cluster[0].control)) as client:
                client.invite(lasts_s=86400)
        self._settle()
        self.cluster.close()
        killed = self._save()
        self.cluster.start()
        self._settle()
        for node in () if self.disks else self.cluster:  # only to create the file `scrub`
            with Client(str(node.control)) as client:
                client.scrub(wait=True)
        for node in self.cluster:
            assert node.stop() == 0
        return {"killed": killed, "stopped": self._save()}

    def _settle(self) -> None:
        wait_until(lambda: all(map(is_settled, self.cluster)), WAIT_S, "all have their blocks")
        await_voters(self.cluster, len(self.cluster.nodes), WAIT_S)
        for node in self.cluster:
            with Client(str(node.control)) as client:
                client.access_keys()  # brings its ledger up to date
                if not self.disks:
                    client.gc(dry_run=True)  # and its catalog
        wait_until(lambda: all(is_copied(self.cluster[0], it) for it in self.disks), WAIT_S, "the metadata is copied")

    def _save(self) -> dict[Path, SavedFile]:
        for node in self.cluster:
            _plant_leftovers(node.data_dir)
            write_snapshot(node.data_dir / "catalog-dropped-1750000000000.jsonl", [], 0)
            CAPACITY.save(node.data_dir, [SpaceSample(1750000000, 1, 2, 3)])
            HISTORY.save(node.data_dir, [Event(1750000000, "scrub", "verified all blocks", False)])
        for disk in self.disks:
            _plant_leftovers(disk)
            _write(disk / "incoming" / _GARBAGE_NAME, GARBAGE)
        return {path: SavedFile(path.read_bytes(), path.stat()) for path in self.files()}

    def files(self) -> list[Path]:
        return sorted(path for folder in self._folders for path in folder.rglob("*") if path.is_file())

    @property
    def looks_copied(self) -> bool:
        """Whether a case has rewritten `format`, whose ctime cannot be restored."""
        formats = {path: saved for path, saved in self.current["stopped"].items() if path.name == "format"}
        return any(not it.exists() or it.stat().st_ctime_ns != saved.stat.st_ctime_ns for it, saved in formats.items())

    def restore(self, stop: str) -> None:
        """Restore every file to its state after this kind of stop, and add one garbage block."""
        saved_files = self.current[stop]
        for path in self.files():
            if path.name != "format" or path.read_bytes() != saved_files[path].data:
                path.unlink()
        for node in self.cluster:
            node.log_path.unlink(missing_ok=True)
            _write(_garbage_path(self.disks[0] if self.disks else node.data_dir), GARBAGE)
        for path, link in self._inodes.items():
            path.hardlink_to(link)
        for path, (data, stat) in saved_files.items():
            if path.name != "format" or not path.exists():
                _write(path, data)
                path.chmod(stat.st_mode)
                os.utime(path, ns=(stat.st_atime_ns, stat.st_mtime_ns))

    def add_superseded(self, nodes: list[Node]) -> None:
        """Add the file that discarding a history leaves. It normally lasts seconds, and makes `status` unhealthy."""
        for node in nodes:
            older = self.older["stopped"][node.data_dir / "ledger.sqlite"]
            _write(node.data_dir / "superseded" / "0123456789abcdef.sqlite", older.data)

    def age_blocks(self) -> None:
        """Make all blocks older than gc_grace. Packed ones count as new after a crash, so that has to be short."""
        for node in self.cluster:
            node.options["storage.gc_grace"] = "1s"
        for path in self._blocks():
            os.utime(path, (time.time() - _OLD_S,) * 2)

    def _blocks(self) -> list[Path]:
        return [path for folder in self._folders for path in folder.glob("blocks/*/*")]

    def count_replicas(self) -> Counter[str]:
        """Count the intact replicas of each live block, up to the number that is wanted."""
        intact = (it for it in block_copies(*self._folders) if hashlib.sha256(it.read()).hexdigest() == it.name)
        counts = Counter(name for name, _ in {(it.name, it.folder) for it in intact})
        most = self.content.most_copies | dict.fromkeys((*self.content.garbage, _GARBAGE_NAME), 0)
        return +Counter({name: min(count, most.get(name, self.replicas)) for name, count in counts.items()})

    def has_garbage(self, node: Node) -> bool:
        """Whether the node still has the garbage block."""
        return any(it.name == _GARBAGE_NAME for it in block_copies(node.data_dir, *self.disks))


def is_copied(node: Node, disk: Path) -> bool:
    """Whether the disk's copy of the metadata has all of the node's journals."""
    sizes = {name: path.stat().st_size for name in JOURNALS if (path := node.data_dir / name).exists()}
    if LEDGER not in sizes and has_feature(node.data_dir, WITH_LEDGER):  # it is written a second after the ledger
        return False
    return any(
        sizes == {name: it.files[name].size for name in JOURNALS if name in it.files}
        for it in read_manifests(str(disk)).values()
    )


def _garbage_path(folder: Path) -> Path:
    return folder / "blocks" / _GARBAGE_NAME[:3] / _GARBAGE_NAME


def _write(path: Path, data: bytes) -> None:
    path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    path.write_bytes(data)


def _plant_leftovers(folder: Path) -> None:
    """Create files that only rare events or older versions leave behind."""
    write_log(folder, [(multihash(SHA2_256, GARBAGE), GARBAGE)])
    _write(folder / "temp" / "3" / "17", os.urandom(100))
    _write(folder / "quarantine" / f"{'3fa9' * 16}.1750000000", os.urandom(100))
