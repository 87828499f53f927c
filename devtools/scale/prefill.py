"""Fills the data directories of stopped nodes directly with many blocks, pins or objects."""

import collections
import contextlib
import functools
import itertools
import os
import time
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from unittest import mock

from devtools.bench.s3 import key_of
from p2pfs.buckets.rows import OBJECT, Object
from p2pfs.catalog.catalog import Catalog
from p2pfs.catalog.pins import Pin
from p2pfs.disks.blocks.disk_store import DiskStore
from p2pfs.disks.datadir import Packing
from p2pfs.disks.index import block_index
from p2pfs.disks.index.block_index import MAX_RECENT
from p2pfs.disks.layout import SHARD_FOLDERS
from p2pfs.disks.set.disk_set import DiskSet
from p2pfs.formats.ipld.balanced import BalancedLayout, DagLink
from p2pfs.formats.ipld.cid import CID, RAW
from p2pfs.formats.ipld.import_profile import profile
from p2pfs.formats.ipld.multihash import SHA2_256, Multihash, digest_of, multihash
from p2pfs.formats.placement import SHARDS
from p2pfs.ledger.raft.log import LogEntry
from p2pfs.ledger.rows import Row, RowKey
from p2pfs.ledger.storage.raft_storage import RaftStorage, encode_command

LEAF_BYTES = 32
CACHE_KIB = 1024 * 1024
ROOTS = 10_000
"""The number of distinct one-block files. Pins share them, so that a million pins do not need a million files."""


def write_block(data_dir: Path, cid: CID, data: bytes) -> None:
    """Write a block file. The shard directories must exist."""
    name = digest_of(cid.multihash).hex()
    fd = os.open(f"{data_dir}/blocks/{name[:3]}/{name}", os.O_WRONLY | os.O_CREAT, 0o440)
    os.write(fd, data)
    os.close(fd)


def make_folders(data_dir: Path) -> None:
    """Create the shard directories."""
    for name in SHARD_FOLDERS:
        (data_dir / "blocks" / name).mkdir(parents=True, exist_ok=True)


def pack_blocks(data_dir: Path, blocks: Iterable[tuple[CID, bytes]]) -> None:
    """Add small blocks to a stopped node. It would move files to packs in the background, and so spoil a figure."""
    with contextlib.closing(DiskStore(data_dir)) as store:
        store.packs.packing = Packing.of(str(data_dir))
        for batch in itertools.batched(blocks, MAX_RECENT, strict=False):
            _put(store, [(cid.multihash, memoryview(data)) for cid, data in batch])
        sum(store.packs.maintain(is_nearly_full=False))


def _put(store: DiskStore, blocks: list[tuple[Multihash, memoryview]]) -> None:
    assert all(isinstance(it, int) for it in store.put_many(blocks, is_verified=True))


def file_of(blocks: int) -> tuple[CID, list[tuple[CID, bytes]]]:
    """Return the root and all blocks, branches last, of a file with `blocks` small random leaves."""
    chosen, layout = profile(), BalancedLayout(profile())
    leaves = [os.urandom(LEAF_BYTES) for _ in range(blocks)]
    names = [CID(RAW, multihash(chosen.hash_code, data)) for data in leaves]
    branches = [branch for name, data in zip(names, leaves, strict=True)
                for branch in layout.add(DagLink(name, len(data), len(data)))]
    root, rest = layout.finish()
    written = [(branch.cid, branch.data) for branch in [*branches, *rest]]
    return root.cid, [*zip(names, leaves, strict=True), *written]


def fill_blocks(data_dirs: list[Path], blocks: int, replicas: int) -> None:
    """Write and pin one file of `blocks` leaves in each data directory."""
    root, written = file_of(blocks)
    for data_dir in data_dirs:
        pack_blocks(data_dir, written)
        add_pins(data_dir, [Pin(root, "many", blocks * LEAF_BYTES, None, replicas, blocks, *times(0), "bench")])


def fill_pins(data_dir: Path, pins: int) -> None:
    """Add `pins` pins of small files."""
    add_pins(data_dir, make_pins(pins, small_files(data_dir, min(ROOTS, pins))))


def small_files(data_dir: Path, count: int) -> list[CID]:
    """Write `count` single-block files and return their CIDs."""
    files = {CID(RAW, multihash(SHA2_256, it)): it for it in map(os.urandom, [LEAF_BYTES] * count)}
    pack_blocks(data_dir, files.items())
    return list(files)


def fill_objects(data_dir: Path, bucket: str, objects: int, key: Callable[[int], str] = key_of) -> None:
    """Add small objects to a bucket of a stopped single node, a thousand per log entry."""
    roots = small_files(data_dir, min(ROOTS, objects))
    values = [Object("", 0, 1, 1, str(root), LEAF_BYTES, 1, etag="0" * 32).value() for root in roots]
    _add_rows(data_dir, (Row(RowKey(OBJECT, bucket, key(it)), 0, values[it % ROOTS]) for it in range(objects)))


def fill_packs(data_dir: Path, node_id: str, paths: list[str], objects: Iterator[tuple[RowKey, bytes]]) -> None:
    """Add small objects to a stopped machine with 3+1, through its own block stores and ledger."""
    def rows() -> Iterator[Row]:
        while batch := list(itertools.islice(objects, MAX_RECENT)):
            shares = collections.defaultdict(list)
            for key, data in batch:
                cid = CID(RAW, multihash(SHA2_256, data))
                for store in stores[cid.shard]:
                    shares[store].append((cid.multihash, memoryview(data)))
                yield Row(key, 0, value(len(data)).replace("CID", str(cid)))
            for store, blocks in shares.items():
                _put(store, blocks)

    value = functools.cache(lambda size: Object("", 0, 1, 1, "CID", size, 1, 2, "3+1", etag="0" * 32).value())
    with (
        mock.patch.object(block_index, "MAX_PENDING", 250_000),  # each flush rewrites most pages of the index
        contextlib.closing(DiskStore(data_dir)) as own,
        contextlib.closing(DiskSet(str(data_dir), own, node_id)) as disks,
    ):
        disks.configure(paths, timeout_s=600)
        stores = [[it.store for it in disks.ranked(shard)[:2] if it.store] for shard in range(SHARDS)]
        _add_rows(data_dir, rows())
        for store in set(itertools.chain(*stores)):  # a running node stamps its full packs as it goes
            sum(store.packs.maintain(is_nearly_full=False))
    for path in data_dir.glob("index/live.sqlite*"):
        path.unlink()


def fill_versions(data_dir: Path, bucket: str, key: str, count: int) -> None:
    """Like `fill_objects`, for noncurrent versions. The oldest is `null`, and the next ones `foreign-2` and so on."""
    null = Object(key, 0, 1, 1, str(small_files(data_dir, 1)[0]), LEAF_BYTES, 1, etag="0" * 32)
    later = (null.replace(id=it, is_null=False, foreign_id=f"foreign-{it}") for it in range(2, count + 1))
    _add_rows(data_dir, (Row(it.version_row_key(bucket), 0, it.value()) for it in itertools.chain([null], later)))


def _add_rows(data_dir: Path, remaining: Iterator[Row]) -> None:
    ledger = RaftStorage(data_dir / "ledger.sqlite")
    applied = ledger.applied
    while rows := list(itertools.islice(remaining, 1000)):
        applied = applied._replace(seq=applied.seq + 1)
        ledger.apply([LogEntry(applied.seq, applied.term, encode_command(rows))], applied)
    ledger.close()


def make_pins(count: int, roots: list[CID], first: int = 0) -> Iterator[Pin]:
    """Yield pins of these roots, named like the files of a directory tree."""
    for number in range(first, first + count):
        root = roots[number % len(roots)]
        name = f"some/folder/of-files/file-{number:07}.bin"
        yield Pin(root, name, LEAF_BYTES, digest_of(root.multihash).hex(), 1, 1, *times(number), "o" * 52)


def add_pins(data_dir: Path, pins: Iterator[Pin] | list[Pin]) -> None:
    """Add pins to the catalog of a stopped node."""
    catalog = Catalog(data_dir / "catalog.sqlite")
    catalog._db.execute("PRAGMA synchronous = OFF")
    catalog._db.execute(f"PRAGMA cache_size = -{CACHE_KIB}")
    catalog.merge(pins)
    catalog.close()


def times(number: int) -> tuple[int, int]:
    """Return a pin's creation time and HLC stamp."""
    now_s = int(time.time())
    return now_s, (now_s * 1000 << 16) + number
