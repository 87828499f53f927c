"""Takes a census of the blocks on a cluster's disks, as ground truth for `status` and `explain`.

It contacts no node and does not use p2pfs's block store: it lists and hashes the files itself, and walks DAGs over
them. Nodes may be running, but the result is then not an atomic snapshot. Stop a node before reading its catalog.

It parses stripe maps itself, and finds out what a stripe survives by trying every set of losses.
"""

import argparse
import contextlib
import hashlib
import itertools
import json
import re
import shutil
import sqlite3
import sys
import tempfile
import time
from collections.abc import Iterable, Iterator, Sequence, Set
from pathlib import Path
from typing import Any, NamedTuple

import blake3

from devtools.harness.block_copies import BlockCopy, copies_of, packed
from p2pfs import errors
from p2pfs.formats.ipld import dag
from p2pfs.formats.ipld.cid import CID
from p2pfs.formats.ipld.multihash import Multihash

_NAME = re.compile(r"([0-9a-f]{3})/(\1[0-9a-f]{61})(\.blake3)?", re.ASCII)
_PREFIXES = {None: b"\x12\x20", ".blake3": b"\x1e\x20"}

MIN_AGE_NS = 1_000_000_000

_Mark = tuple[int, int, int]
"""Inode, size and ctime in nanoseconds. A file for which all three are unchanged was not written to."""


class Disk(NamedTuple):
    """What one node holds, in its data directory and on its other disks."""

    name: str
    blocks: dict[Multihash, BlockCopy]
    """Valid replicas, whose content matches the hash in the file name. Copies on several disks count once."""
    bad: list[Path]
    """Entries named like a block that are partial, corrupt or not regular files, and PACK/NAME for a corrupt record."""
    foreign: list[Path]
    """Any other entries below `blocks`."""
    leftovers: list[Path]
    """Temporary files: everything in `temp` and `incoming`, and *.temp next to the catalog."""
    quarantined: int
    folders: dict[Multihash, list[Path]]
    """The directories that have a valid copy of each block. Each stands for one disk."""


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

    def below(self, leaf_copies: int, branch_copies: int, protected: Set[Multihash] = frozenset()) -> int:
        """Count the blocks with fewer replicas than given, except the leaves that are `protected` by a stripe."""
        few = [leaf for leaf, count in self.leaves.items() if count < leaf_copies and leaf not in protected]
        return len(few) + len([count for count in self.branches.values() if count < branch_copies])


class StripeCopies(NamedTuple):
    """Where the blocks of one stripe are."""

    leaves: tuple[Multihash, ...]
    parity: tuple[Multihash, ...]
    leaf_sizes: tuple[int, ...]
    places: dict[Multihash, list[tuple[str, Path]]]
    """The node and the directory of each copy of each block."""
    cut: Multihash = b""
    """The leaf, if `leaves` are its pieces."""
    whole_copies: int = 0
    """The copies of that leaf."""

    @property
    def content_bytes(self) -> int:
        """The size of its leaves."""
        return sum(it - (6 + len(self.cut) if self.cut else 0) for it in self.leaf_sizes)

    @property
    def stored_bytes(self) -> int:
        """The size of one copy of each block."""
        return sum(self.leaf_sizes) + len(self.parity) * max(self.leaf_sizes)

    @property
    def nodes(self) -> set[str]:
        """The names of the nodes that have a block."""
        return {node for places in self.places.values() for node, _ in places}

    @property
    def is_exact(self) -> bool:
        """Whether each block has exactly one copy, and a cut leaf none."""
        return not self.whole_copies and all(len(it) == 1 for it in self.places.values())

    @property
    def disks_survived(self) -> int:
        """How many disks may be lost, whichever they are, up to the number of parity blocks. -1 if it is lost."""
        return self._survived([set(it) for it in self.places.values()])

    @property
    def nodes_survived(self) -> int:
        """Like `disks_survived`, for whole nodes."""
        return self._survived([{node for node, _ in it} for it in self.places.values()])

    def _survived(self, holders: Sequence[Set[object]]) -> int:
        domains = set[object]().union(*holders)
        for count in range(len(self.parity) + 1):
            for lost in itertools.combinations(domains, count):
                if sum(not it <= set(lost) for it in holders) < len(self.leaves):
                    return count - 1
        return len(self.parity)


class MapCopies(NamedTuple):
    """The blocks and the distinct stripes of some stripe maps."""

    map_blocks: dict[Multihash, int]
    """On how many nodes each block of the maps is. The stripes below one that is on none are unknown."""
    stripes: list[StripeCopies]

    @property
    def blocks(self) -> set[Multihash]:
        """Everything that the maps keep from being collected."""
        return {*self.map_blocks, *(block for it in self.stripes for block in it.places)}

    @property
    def cut(self) -> set[Multihash]:
        """The cut leaves that can be read."""
        return {it.cut for it in self.stripes if it.cut and it.disks_survived >= 0}

    def protected(self, nodes: int) -> set[Multihash]:
        """Return the cut leaves and existing blocks whose stripe survives the loss of this many nodes."""
        safe = [it for it in self.stripes if it.nodes_survived >= nodes]
        existing = {block for it in safe for block, places in it.places.items() if places}
        return existing | {it.cut for it in safe if it.cut}


class CatalogRecord(NamedTuple):
    """The fields of a catalog row that the census needs."""

    cid: CID
    name: str
    replicas: int
    stamp: int
    origin: str
    removed: bool
    coding: str | None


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
            sum(_count(folder / "quarantine") for folder in folders), {},
        )
        for folder in folders:
            self._scan(folder / "blocks", result, rehash)
            _scan_packs(folder, result)
        return result

    def _scan(self, root: Path, result: Disk, rehash: bool) -> None:
        for path in _files(root):
            match = _NAME.fullmatch(str(path.relative_to(root)))
            if not match:
                result.foreign.append(path)
                continue
            try:
                is_good, size = self._is_good(path, match[2], match[3], rehash), path.lstat().st_size
            except FileNotFoundError:
                continue  # garbage-collected or quarantined since it was listed
            if is_good:
                block = _PREFIXES[match[3]] + bytes.fromhex(match[2])
                result.blocks[block] = BlockCopy(path.name, path, size)
                result.folders.setdefault(block, []).append(root.parent)
            else:
                result.bad.append(path)

    def _is_good(self, path: Path, digest: str, suffix: str | None, rehash: bool) -> bool:
        before = path.lstat()
        if path.is_symlink() or not path.is_file():
            return False
        mark = (before.st_ino, before.st_size, before.st_ctime_ns)
        if not rehash and self._good.get(path) == mark:
            return True
        real = _digest(path.read_bytes(), suffix)
        self._good.pop(path, None)
        # A more recently changed file could change again without getting a new ctime.
        if real == digest and time.time_ns() - before.st_ctime_ns > MIN_AGE_NS:
            self._good[path] = mark
        return real == digest


def _digest(data: bytes, suffix: str | None) -> str:
    return blake3.blake3(data).hexdigest() if suffix else hashlib.sha256(data).hexdigest()


def _scan_packs(folder: Path, result: Disk) -> None:
    for copy, data in packed(folder):
        match = _NAME.fullmatch(f"{copy.name[:3]}/{copy.name}")
        if not match or _digest(data, match[3]) != match[2]:
            result.bad.append(copy.path / copy.name)
            continue
        result.blocks[block := _PREFIXES[match[3]] + bytes.fromhex(match[2])] = copy
        if folder not in result.folders.setdefault(block, []):
            result.folders[block].append(folder)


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


def maps_of(codings: Iterable[str | None]) -> set[CID]:
    """Return the stripe maps named by the codings of some pins or objects, which read `K+M[,MAP][,pending]`."""
    return {CID.parse(word) for text in codings if text for word in text.split(",")[1:] if word != "pending"}


def count_stripes(disks: Sequence[Disk], maps: Iterable[CID]) -> MapCopies:
    """Find the copies of all blocks of these stripe maps, and of their stripes."""
    map_blocks: dict[Multihash, int] = {}
    stripes: dict[tuple[Multihash, ...], StripeCopies] = {}
    pending = list(maps)
    while pending:
        if (cid := pending.pop()).multihash in map_blocks:
            continue
        map_blocks[cid.multihash] = sum(cid.multihash in disk.blocks for disk in disks)
        content = json.loads(_load(disks, cid) or '{"maps": [], "stripes": []}')
        pending += [CID.parse(link["/"]) for link in content["maps"]]
        for row in content["stripes"]:
            leaves = tuple(CID.parse(link["/"]).multihash for link, _ in row["leaves"])
            parity = tuple(CID.parse(link["/"]).multihash for link in row["parity"])
            places = {
                block: [(disk.name, folder) for disk in disks for folder in disk.folders.get(block, ())]
                for block in leaves + parity
            }
            cut = CID.parse(row["cut"]["/"]).multihash if "cut" in row else b""
            sizes, whole_copies = tuple(size for _, size in row["leaves"]), sum(cut in it.blocks for it in disks)
            stripes[leaves + parity] = StripeCopies(leaves, parity, sizes, places, cut, whole_copies)
    return MapCopies(map_blocks, list(stripes.values()))


def _load(disks: Sequence[Disk], cid: CID) -> bytes | None:
    def copies(disk: Disk) -> Iterator[BlockCopy]:
        yield disk.blocks[cid.multihash]
        yield from copies_of(cid.multihash, *disk.folders[cid.multihash])  # a running node may have moved it since

    for copy in (it for disk in disks if cid.multihash in disk.blocks for it in copies(disk)):
        with contextlib.suppress(FileNotFoundError):
            if len(data := copy.read()) == copy.size:
                return data
    return None


def catalog_table(data_dir: Path, table: str) -> list[dict[str, Any]]:
    """Return the rows of a table of a stopped node's catalog. Raises sqlite3.Error."""
    with tempfile.TemporaryDirectory(prefix="p2pfs-truth-") as folder:
        # Use a copy, because opening the original would checkpoint its WAL and lock it.
        for path in data_dir.glob("catalog.sqlite*"):
            shutil.copy(path, folder)
        db = sqlite3.connect(Path(folder) / "catalog.sqlite")
        try:
            db.row_factory = sqlite3.Row
            return [dict(row) for row in db.execute(f"SELECT * FROM {table}")]
        finally:
            db.close()


def catalog(data_dir: Path) -> dict[tuple[CID, str], CatalogRecord]:
    """Return a stopped node's catalog records by CID and name, including tombstones. Raises sqlite3.Error."""
    records = [
        CatalogRecord(
            CID.decode(it["cid"]), it["name"], it["replicas"], it["stamp"], it["origin"], bool(it["removed"]),
            it.get("coding"),  # an older version has no such column
        )
        for it in catalog_table(data_dir, "pins")
    ]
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
    parser.add_argument("--map", action="append", default=[], metavar="CID", help="say what its stripes survive")
    args = parser.parse_args()
    census = DiskCensus()
    disks = [census.disk(path, str(path)) for path in args.data_dirs]
    for disk in disks:
        print(f"{disk.name}: {len(disk.blocks)} blocks, {len(disk.bad)} bad, {len(disk.foreign)} foreign, "
              f"{len(disk.leftovers)} left over, {disk.quarantined} in quarantine")
        for path in disk.bad + disk.foreign:
            print(f"  {path}")
    coded = count_stripes(disks, map(CID.parse, args.map))
    is_lost = not all(coded.map_blocks.values()) or any(it.disks_survived < 0 for it in coded.stripes)
    if coded.stripes:
        print(f"{len(coded.stripes)} stripes, {sum(not it.is_exact for it in coded.stripes)} with missing or surplus "
              f"blocks, lost {sum(it.disks_survived < 0 for it in coded.stripes)}; all survive the loss of "
              f"{min(it.disks_survived for it in coded.stripes)} disks or "
              f"{min(it.nodes_survived for it in coded.stripes)} nodes")
    rebuildable = {leaf for it in coded.stripes if it.disks_survived >= 0 for leaf in it.leaves}
    for text in args.root:
        root = count_root(disks, CID.parse(text))
        lost = set(root.lost) - rebuildable - coded.cut
        is_lost |= bool(lost)
        print(f"{root.cid}: {root.blocks} blocks, {root.bytes} bytes, fewest copies {root.fewest}, "
              f"lost {len(lost)}")
    return 1 if is_lost or any(disk.bad or disk.foreign for disk in disks) else 0


if __name__ == "__main__":
    try:
        sys.exit(main())
    except errors.P2pfsError as error:
        print(f"truth: {error}", file=sys.stderr)
        sys.exit(error.exit_code)
