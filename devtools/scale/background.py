"""Measures the audit's background work on real nodes with synthetic metadata (`synthetic_node.py`)."""

import contextlib
import os
import shutil
import sqlite3
import time
from array import array
from collections import Counter
from collections.abc import Callable, Iterator
from pathlib import Path

from devtools.harness.cluster import Cluster, Node, wait_until
from devtools.scale import prefill, synthetic_node
from devtools.scale.measure import MIB, ScaleRow, Span
from devtools.scale.synthetic_node import COUNTERS, COUNTERS_VARIABLE
from p2pfs.catalog.pins import Pin
from p2pfs.disks.index.live_block import LiveBlock
from p2pfs.disks.index.live_index import LiveIndex
from p2pfs.disks.index.live_table import PARTITIONS, LiveTable
from p2pfs.disks.layout import INDEX
from p2pfs.formats.ipld.balanced import BalancedLayout, DagLink
from p2pfs.formats.ipld.cid import CID, RAW
from p2pfs.formats.ipld.import_profile import profile
from p2pfs.formats.placement import SHARDS, Candidate, Placement
from p2pfs.repair.audit.affected_shards import Conditions, duties
from p2pfs.repair.audit.block_decisions import ShardView

SLOW_S = 6 * 3600
FILE_BLOCKS = 10_000
STRIDE = 7_368_787
"""A prime, which scatters the leaves of a file over the shards."""
PREFIX = b"\x12\x20"
IDLE_AUDITS = 5
MEMBERS = 6


def idle(folder: Path, blocks: int) -> Iterator[ScaleRow]:
    """Measure one node that holds all blocks: its first pass, its idle audits, and a start after `kill -9`."""
    with _cluster(folder, 1, blocks) as cluster:
        node = cluster[0]
        _await_audit(node)
        yield ScaleRow("first walk and comparison: CPU", blocks, node.cpu_s(), "s", "with the start")
        yield ScaleRow("peak memory", blocks, node.memory("VmHWM") / MIB, "MiB")
        _await_audits(node, 4)  # the live set is saved meanwhile
        counters, cpu_s = _counters(node), node.cpu_s()
        audits = _await_audits(node, IDLE_AUDITS)
        yield ScaleRow(
            "idle audit: CPU", blocks, 1000 * (node.cpu_s() - cpu_s) / audits, "ms",
            f"with a second of all else; {_format(_counters(node) - counters)}",
        )
        node.kill()
        size = sum(it.stat().st_size for it in (node.data_dir / INDEX).glob("live.*"))
        yield ScaleRow("live set on disk", blocks, size / blocks, "B/block")
        counters, begin = _counters(node), time.monotonic()
        node.start()
        wait_until(lambda: node.metric("p2pfs_stored_blocks") >= blocks, SLOW_S, "the blocks are counted")
        yield ScaleRow("after kill -9: ready and counted", blocks, time.monotonic() - begin, "s")
        _await_audit(node)
        work = _format(_counters(node) - counters)
        yield ScaleRow("after kill -9: CPU until compared", blocks, node.cpu_s(), "s", work)


def loss(folder: Path, blocks: int) -> Iterator[ScaleRow]:
    """Measure the work of the other members after one is lost. The leaves cannot really be fetched."""
    with _cluster(folder, MEMBERS, blocks) as cluster:
        lost, *others = reversed(list(cluster))
        for node in cluster:
            _await_audit(node)
        before = sum(map(_counters, others), Counter[str]())
        lost.kill()
        wait_until(lambda: lost.name not in others[0].sees_alive(), SLOW_S, "the loss is noticed")
        begin = time.monotonic()
        wait_until(lambda: others[0].metric("p2pfs_left_bytes"), SLOW_S, "repair begins")
        yield ScaleRow("lost member: from suspicion to repair", blocks, time.monotonic() - begin, "s", "out_after=1s")
        work = sum(map(_counters, others), Counter[str]()) - before
        yield ScaleRow("lost member: walks and listings", blocks, work["walks"] + work["listings"], "")


def bucket(folder: Path, blocks: int) -> Iterator[ScaleRow]:
    """Measure the memory that grows with the cluster: one of the live set's 256 buckets, and one of its shards."""
    table, index = LiveTable(folder / "table", MIB), LiveIndex(folder / "live.sqlite")
    table.add(LiveBlock(PREFIX + b"\0" + os.urandom(31), 2, MIB, False) for _ in range(blocks // PARTITIONS))
    index.create()
    with Span() as span:
        index.replace(0, table.records(0))
        live, on_disk = index.shard(0), set(index.shard(0))
    yield ScaleRow("memory for a bucket and a shard", blocks, span.memory_bytes / MIB, "MiB")
    del live, on_disk
    index.remove()
    table.close()


def affected(members: int) -> Iterator[ScaleRow]:
    """Count the shards that a node compares after one member is lost, with two replicas."""
    ids = [f"member-{number}" for number in range(members)]

    def view(alive: list[str]) -> Callable[[int], ShardView]:
        placement = Placement([Candidate(id, 1.0, "") for id in alive])
        return lambda shard: ShardView(ids[0], placement.order(shard), frozenset(alive), len(alive), members)

    before, after = view(ids), view(ids[:-1])
    shards = sum(duties(before(it), Conditions(), 2) != duties(after(it), Conditions(), 2) for it in range(SHARDS))
    yield ScaleRow("lost member: shards that a node compares", members, 100 * shards / SHARDS, "%")


@contextlib.contextmanager
def _cluster(folder: Path, nodes: int, blocks: int) -> Iterator[Cluster]:
    folder.mkdir()
    replicas = min(nodes, 2)
    options = {
        "storage__scrub_period": "365d", "repair__audit_interval": "1s" if nodes == 1 else "1h",
        "repair__out_after": "1s", "cluster__replicas": str(replicas), "cluster__write_quorum": "1",
    }
    try:
        with Cluster(folder, nodes, **options) as cluster:
            ids = [node.status()["id"] for node in cluster]
            for node in cluster:
                node.kill()
            _fill(list(cluster), ids, blocks, replicas)
            for node in cluster:
                _counters_path(node).write_bytes(bytes(8 * len(COUNTERS)))
                node.program = Path(synthetic_node.__file__)
                node.environment = {COUNTERS_VARIABLE: str(_counters_path(node))}
            yield cluster.start()
    finally:
        shutil.rmtree(folder)


def _fill(nodes: list[Node], ids: list[str], blocks: int, replicas: int) -> None:
    """Pin files of `blocks` leaves in all. Branches are files; leaves are only entries in their owners' indexes."""
    step = 2**256 // blocks
    pins, branches = [], []
    for first in range(0, blocks, FILE_BLOCKS):
        layout = BalancedLayout(profile())
        for number in range(first, first + FILE_BLOCKS):
            branches += layout.add(DagLink(CID(RAW, PREFIX + (number * STRIDE % blocks * step).to_bytes(32)), MIB, MIB))
        root, rest = layout.finish()
        branches += rest
        pins.append(Pin(root.cid, "", FILE_BLOCKS * MIB, None, replicas, FILE_BLOCKS, *prefill.times(0), "bench"))
        for node in nodes:
            if not first:
                prefill.make_folders(node.data_dir)
            for branch in branches:
                prefill.write_block(node.data_dir, branch.cid, branch.data)
            _index(node, ((it.cid.multihash[2:], len(it.data)) for it in branches))
        branches.clear()
    placement = Placement([Candidate(id, 1.0, "") for id in ids])
    for node, id in zip(nodes, ids, strict=True):
        owned = [id in placement.order(shard)[:replicas] for shard in range(SHARDS)]
        _index(node, ((it.to_bytes(32), MIB) for it in range(0, blocks * step, step) if owned[it >> 244]))
        prefill.add_pins(node.data_dir, pins)


def _index(node: Node, entries: Iterator[tuple[bytes, int]]) -> None:
    with contextlib.closing(sqlite3.connect(node.data_dir / INDEX / "data_dir.sqlite")) as db, db:
        db.execute("PRAGMA synchronous = OFF")
        db.execute("UPDATE state SET file_shards = '-1'")  # any shard may have files
        rows = ((digest + PREFIX, size) for digest, size in entries)
        db.executemany("INSERT INTO blocks (key, size, renewed) VALUES (?, ?, 0)", rows)


def _await_audit(node: Node) -> None:
    deadline = time.monotonic() + SLOW_S
    while not node.metric("p2pfs_audits_total") and time.monotonic() < deadline:
        time.sleep(2)  # asking more often would add to the CPU time


def _await_audits(node: Node, count: int) -> float:
    before = node.metric("p2pfs_audits_total")
    while (done := node.metric("p2pfs_audits_total") - before) < count:
        time.sleep(count + 1)
    return done


def _counters_path(node: Node) -> Path:
    return node.folder / f"{node.name}.counters"


def _counters(node: Node) -> Counter[str]:
    return Counter(dict(zip(COUNTERS, array("Q", _counters_path(node).read_bytes()), strict=True)))


def _format(counters: Counter[str]) -> str:
    return ", ".join(f"{counters[name]} {name}" for name in COUNTERS)
