"""Takes a census of the blocks on a cluster's disks, as ground truth for `status` and `explain`.

It contacts no node and does not use p2pfs's block store: it lists and hashes the files itself, and walks DAGs over
them. Nodes may be running, but the result is then not an atomic snapshot. Stop a node before reading its catalog.
"""

from __future__ import annotations

import argparse
import hashlib
import json
import re
import shutil
import sqlite3
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

import blake3

from p2pfs import errors
from p2pfs.core.ipld import dag
from p2pfs.core.ipld.cid import CID
from p2pfs.core.ipld.multihash import Multihash

_NAME = re.compile(r"([0-9a-f]{3})/(\1[0-9a-f]{61})(\.blake3)?", re.ASCII)
_PREFIXES = {None: b"\x12\x20", ".blake3": b"\x1e\x20"}

MIN_AGE_NS = 1_000_000_000

_Mark = tuple[int, int, int]
"""Inode, size and ctime in nanoseconds. A file for which all three are unchanged was not written to."""


class Disk(NamedTuple):
    """What one node holds, in its data directory and on its other disks."""

    name: str
    blocks: dict[Multihash, Path]
    """Valid replicas, whose content matches the hash in the file name. Copies on several disks count once."""
    bad: list[Path]
    """Entries named like a block that are partial, corrupt or not regular files."""
    foreign: list[Path]
    """Any other entries below `blocks`."""
    leftovers: list[Path]
    """Temporary files: everything in `temp` and `incoming`, and *.temp next to the catalog."""
    quarantined: int


class RootReplicas(NamedTuple):
    """The replica counts of all blocks below one root."""

    cid: CID
    blocks: int
    bytes: int
    branches: dict[Multihash, int]
    """The number of replicas of each branch block."""
    leaves: dict[Multihash, int]
    lost: list[Multihash]
    """Blocks without a valid replica. Blocks reachable only through a lost branch are unknown and not counted."""

    @property
    def fewest(self) -> int:
        """The lowest replica count of any block."""
        return min((*self.branches.values(), *self.leaves.values()), default=0)

    def below(self, leaf_copies: int, branch_copies: int) -> int:
        """Count the blocks with fewer replicas than given."""
        few = [count for count in self.leaves.values() if count < leaf_copies]
        return len(few) + len([count for count in self.branches.values() if count < branch_copies])


class CatalogRecord(NamedTuple):
    """The fields of a catalog row that the census needs."""

    cid: CID
    name: str
    replicas: int
    stamp: int
    origin: str
    removed: bool


class DiskCensus:
    """Scans data directories. It remembers the files it has verified, and rehashes only those that changed."""

    def __init__(self) -> None:
        self._good: dict[Path, _Mark] = {}

    def disk(
        self, data_dir: Path, name: str = "", *, rehash: bool = False, disks: Sequence[Path] | None = None
    ) -> Disk:
        """Return the census of one node. With `rehash`, every file is read again.

        `disks` are its other directories with blocks, by default those in its list of disks.
        """
        folders = [data_dir, *(listed_disks(data_dir) if disks is None else disks)]
        result = Disk(
            name or data_dir.name, {}, [], [], [path for folder in folders for path in leftovers(folder)],
            sum(_count(folder / "quarantine") for folder in folders),
        )
        for folder in folders:
            self._scan(folder / "blocks", result, rehash)
        return result

    def _scan(self, root: Path, result: Disk, rehash: bool) -> None:
        for path in _files(root):
            match = _NAME.fullmatch(str(path.relative_to(root)))
            if not match:
                result.foreign.append(path)
                continue
            try:
                is_good = self._is_good(path, match[2], match[3], rehash)
            except FileNotFoundError:
                continue  # garbage-collected or quarantined since it was listed
            if is_good:
                result.blocks[_PREFIXES[match[3]] + bytes.fromhex(match[2])] = path
            else:
                result.bad.append(path)

    def _is_good(self, path: Path, digest: str, suffix: str | None, rehash: bool) -> bool:
        before = path.lstat()
        if path.is_symlink() or not path.is_file():
            return False
        mark = (before.st_ino, before.st_size, before.st_ctime_ns)
        if not rehash and self._good.get(path) == mark:
            return True
        data = path.read_bytes()
        real = blake3.blake3(data).hexdigest() if suffix else hashlib.sha256(data).hexdigest()
        self._good.pop(path, None)
        # A more recently changed file could change again without getting a new ctime.
        if real == digest and time.time_ns() - before.st_ctime_ns > MIN_AGE_NS:
            self._good[path] = mark
        return real == digest


def count_root(disks: Sequence[Disk], root: CID) -> RootReplicas:
    """Count the replicas of every block of a DAG. Raises Malformed if it cannot be walked."""
    root_bytes = _load(disks, root) if not root.is_identity else b""
    branches: dict[Multihash, int] = {}
    leaves: dict[Multihash, int] = {}
    lost: list[Multihash] = []
    size = 0

    def load(cid: CID) -> bytes:
        data = _load(disks, cid)
        if data is None:
            branches[cid.multihash] = 0
            lost.append(cid.multihash)
        return data or b""  # an empty dag-pb block: no links

    for block in dag.walk(load, root, len(root_bytes or b"")):
        mh = block.cid.multihash
        if mh in branches:
            continue
        replicas = sum(mh in disk.blocks for disk in disks)
        (branches if block.is_branch else leaves)[mh] = replicas
        size += block.size
        if not replicas:
            lost.append(mh)
    return RootReplicas(root, len(branches) + len(leaves), size, branches, leaves, lost)


def _load(disks: Sequence[Disk], cid: CID) -> bytes | None:
    path = next((disk.blocks[cid.multihash] for disk in disks if cid.multihash in disk.blocks), None)
    try:
        return path.read_bytes() if path else None
    except FileNotFoundError:
        return None


def catalog(data_dir: Path) -> dict[tuple[CID, str], CatalogRecord]:
    """Return a stopped node's catalog records by CID and name, including tombstones. Raises sqlite3.Error."""
    with tempfile.TemporaryDirectory(prefix="p2pfs-truth-") as folder:
        # Use a copy, because opening the original would checkpoint its WAL and lock it.
        for path in data_dir.glob("catalog.sqlite*"):
            shutil.copy(path, folder)
        db = sqlite3.connect(Path(folder) / "catalog.sqlite")
        try:
            rows = db.execute("SELECT cid, name, replicas, stamp, origin, removed FROM pins").fetchall()
        finally:
            db.close()
    records = [CatalogRecord(CID.decode(cid), name, replicas, stamp, origin, bool(removed))
               for cid, name, replicas, stamp, origin, removed in rows]
    return {(record.cid, record.name): record for record in records}


def listed_disks(data_dir: Path) -> list[Path]:
    """Return where a node last saw its disks. There are none if its list is missing or unreadable."""
    try:
        records = json.loads((data_dir / "disks.json").read_bytes())["records"]
        return sorted({Path(record["path"]) for record in records if record["mode"] != "forgotten"})
    except (OSError, ValueError, KeyError, TypeError):
        return []


def leftovers(data_dir: Path) -> Iterator[Path]:
    """Yield temporary files that are being written or were left by a crash."""
    yield from _files(data_dir / "temp")
    yield from _files(data_dir / "incoming")
    yield from data_dir.glob("*.temp")


def _files(folder: Path) -> Iterator[Path]:
    """Yield the entries of each subdirectory, and the top-level entries that are not directories."""
    for first in sorted(folder.iterdir()) if folder.is_dir() else []:
        if first.is_dir() and not first.is_symlink():
            yield from sorted(first.iterdir())
        else:
            yield first


def _count(folder: Path) -> int:
    return len(list(folder.iterdir())) if folder.is_dir() else 0


def main() -> int:
    """Print the census of the given data directories. Return 1 if anything is corrupt, foreign or lost."""
    parser = argparse.ArgumentParser(
        prog="python -m devtools.harness.disk_census", description="what lies on the disks of some nodes"
    )
    parser.add_argument("data_dirs", type=Path, nargs="+", metavar="DATA_DIR")
    parser.add_argument("--root", action="append", default=[], metavar="CID", help="count the copies of its blocks")
    args = parser.parse_args()
    census = DiskCensus()
    disks = [census.disk(path, str(path)) for path in args.data_dirs]
    for disk in disks:
        print(f"{disk.name}: {len(disk.blocks)} blocks, {len(disk.bad)} bad, {len(disk.foreign)} foreign, "
              f"{len(disk.leftovers)} left over, {disk.quarantined} in quarantine")
        for path in disk.bad + disk.foreign:
            print(f"  {path}")
    is_lost = False
    for text in args.root:
        root = count_root(disks, CID.parse(text))
        is_lost |= bool(root.lost)
        print(f"{root.cid}: {root.blocks} blocks, {root.bytes} bytes, fewest copies {root.fewest}, "
              f"lost {len(root.lost)}")
    return 1 if is_lost or any(disk.bad or disk.foreign for disk in disks) else 0


if __name__ == "__main__":
    try:
        sys.exit(main())
    except errors.P2pfsError as error:
        print(f"truth: {error}", file=sys.stderr)
        sys.exit(error.exit_code)
