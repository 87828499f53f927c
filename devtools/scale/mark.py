"""Measures the CPU time of a mark in this process: reading the roots, the live table, and the check of its index."""

import contextlib
import os
import time
from collections.abc import Iterable, Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

from devtools.scale.measure import MIB, ScaleRow
from p2pfs.buckets.rows import OBJECT, Object
from p2pfs.catalog.pins import Pin
from p2pfs.disks.blocks.disk_store import DiskStore
from p2pfs.disks.index.live_index import LiveIndex
from p2pfs.disks.index.live_table import LiveTable
from p2pfs.formats.ipld.balanced import BalancedLayout, DagLink
from p2pfs.formats.ipld.cid import CID, RAW
from p2pfs.formats.ipld.import_profile import profile
from p2pfs.formats.placement import SHARDS
from p2pfs.formats.redundancy import Coding, Redundancy
from p2pfs.formats.stripes import stripe_map
from p2pfs.formats.stripes.stripe import Stripe
from p2pfs.ledger.rows import MAX_SEQ, Row, RowKey
from p2pfs.ledger.storage.writer import Ledger
from p2pfs.repair.gc_roots import rows_as_pins
from p2pfs.repair.mark.live_set import MAX_MEMORY_BYTES
from p2pfs.repair.mark.mark import PAGE, Marker

POLICY = Redundancy(4, 2)


def mark(folder: Path, blocks: int) -> Iterator[ScaleRow]:
    """Mark this many blocks of each kind of content. Only the branches exist."""
    folder.mkdir()
    with contextlib.closing(DiskStore(folder)) as store, contextlib.closing(Ledger(folder / "ledger")) as ledger:
        with ledger.writing():
            for seq in range(1, blocks + 1, PAGE):
                ledger.write_rows(_object(it) for it in range(seq, seq + PAGE))
        for title, pages in (
            ("a large file", [[_file(store, blocks, has_parity=False)]]),
            (f"a large file with {POLICY}", [[_file(store, blocks * POLICY.data // sum(POLICY), has_parity=True)]]),
            ("small objects", _pages(ledger)),
        ):
            yield ScaleRow(f"mark: a block of {title}", blocks, 1e6 * _cpu_s(folder, store, pages) / blocks, "µs")


def _cpu_s(folder: Path, store: DiskStore, pages: Iterable[list[Pin]]) -> float:
    def update_index() -> None:
        for shard in range(SHARDS):
            index.replace(shard, table.records(shard))

    local: Any = SimpleNamespace(store=store, run=lambda job, *args: job(*args))
    table, index = LiveTable(folder / "table", MAX_MEMORY_BYTES), LiveIndex(folder / "live")
    marker = Marker(local, local, memoryview(bytearray(2 * MIB)), table.add, is_paced=False)
    begin = time.process_time()
    for page in pages:
        marker.mark(page)
    walk_s = time.process_time() - begin
    index.create()
    update_index()  # as the mark of the day before has left it
    begin = time.process_time()
    update_index()
    index_s = time.process_time() - begin
    index.remove()
    table.close()
    return walk_s + index_s


def _leaf() -> CID:
    return CID(RAW, b"\x12\x20" + os.urandom(32))


def _object(seq: int) -> Row:
    obj = Object("", 0, 1, 1, str(_leaf()), 1024, 1, etag="0" * 32)
    return Row(RowKey(OBJECT, "bench", f"{seq:09}"), seq, f'{obj.value()[:-1]},"coding":"{POLICY}"}}')


def _pages(ledger: Ledger) -> Iterator[list[Pin]]:
    after = 0
    while rows := ledger.written(after, MAX_SEQ, PAGE):
        after = rows[-1].seq
        yield list(rows_as_pins(rows, 3))


def _file(store: DiskStore, count: int, has_parity: bool) -> Pin:
    layout, builder, leaves = BalancedLayout(profile()), stripe_map.MapBuilder(), [_leaf() for _ in range(count)]
    branches = [branch for it in leaves for branch in layout.add(DagLink(it, MIB, MIB))]
    for first in range(0, count * has_parity, POLICY.data):
        blocks = leaves[first : first + POLICY.data] + [_leaf() for _ in range(POLICY.parity)]
        sizes = (MIB,) * (len(blocks) - POLICY.parity)
        branches += builder.add(Stripe(POLICY, tuple(it.multihash for it in blocks), sizes))
    (root, last_branches), (map_root, last_maps) = layout.finish(), builder.finish()
    for branch in (*branches, *last_branches, *last_maps):
        store.put(branch.cid.multihash, memoryview(branch.data))
    return Pin(root.cid, "", count * MIB, None, 3, count, 0, 0, "bench", coding=map_root and Coding(POLICY, map_root))
