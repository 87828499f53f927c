"""Benchmarks one audit pass over many small blocks, written directly to a node's data directory. Slow."""

import os
import shutil
import threading
import time
from pathlib import Path
from typing import NamedTuple

from devtools.bench.bench import Bench
from devtools.bench.table import BenchRow
from devtools.harness.cluster import Cluster
from devtools.harness.processes import MIB
from p2pfs import Client
from p2pfs.catalog.catalog import Catalog
from p2pfs.catalog.pins import Pin
from p2pfs.formats.ipld.balanced import BalancedLayout, DagLink
from p2pfs.formats.ipld.cid import CID, RAW
from p2pfs.formats.ipld.import_profile import profile
from p2pfs.formats.ipld.multihash import digest_of, multihash

LEAF_BYTES = 32
BLOCKS = 100_000


def audit(bench: Bench) -> None:
    """Measure an audit pass and the node's responsiveness during it."""
    blocks = bench.scaled(BLOCKS, 100)
    passes = [run(bench.folder / f"audit-{number}", blocks) for number in range(bench.runs)]
    memory = max(it.rss_after - it.rss_before for it in passes) / MIB
    bench.add(BenchRow(f"one node, {blocks:,} blocks: audit --wait", "s", [it.seconds for it in passes],
                  reference="its CPU", reference_values=[it.cpu_s for it in passes], note=f"memory +{memory:.0f} MiB"))
    bench.add(BenchRow("the slowest status meanwhile", "ms", [1000 * it.slowest_status_s for it in passes]))


class AuditCost(NamedTuple):
    """The cost of one `audit --wait`."""

    seconds: float
    cpu_s: float
    rss_before: int
    rss_after: int
    slowest_status_s: float
    """Status is polled 20 times a second, so a blocked event loop shows here."""


def run(folder: Path, blocks: int) -> AuditCost:
    """Audit a node that holds one file of `blocks` leaves. The folder is removed afterwards."""
    folder.mkdir()
    try:
        with Cluster(folder, 1, storage__scrub_period="365d") as cluster:
            node = cluster[0]
            node.stop()
            _fill(node.data_dir, blocks)
            node.start()
            node.cli("audit", "--wait", timeout=1200)  # wait for the startup audit and other startup work
            before, cpu_s, begin = node.memory(), node.cpu_s(), time.monotonic()
            times: list[float] = []
            done = threading.Event()

            def poll_status() -> None:
                with Client(str(node.control)) as client:
                    while not done.wait(0.05):
                        sent = time.monotonic()
                        client.status()
                        times.append(time.monotonic() - sent)

            poller = threading.Thread(target=poll_status)
            poller.start()
            with Client(str(node.control)) as client:
                audited = client.audit(wait=True)
            done.set()
            poller.join(60)
            if audited.blocks < blocks or audited.missing_blocks:
                raise RuntimeError(f"the audit saw other blocks than there are: {audited}")
            return AuditCost(
                time.monotonic() - begin, node.cpu_s() - cpu_s, before, node.memory(), max(times)
            )
    finally:
        shutil.rmtree(folder)


def _fill(data_dir: Path, blocks: int) -> None:
    """Write small leaves, their branch blocks and the pin. Blocks are not synced, since they serve only one run."""
    chosen = profile()
    layout = BalancedLayout(chosen)

    def write(cid: CID, data: bytes) -> None:
        name = digest_of(cid.multihash).hex()
        shard = data_dir / "blocks" / name[:3]
        shard.mkdir(exist_ok=True)
        (shard / name).write_bytes(data)

    for _ in range(blocks):
        data = os.urandom(LEAF_BYTES)
        leaf = CID(RAW, multihash(chosen.hash_code, data))
        write(leaf, data)
        for branch in layout.add(DagLink(leaf, len(data), len(data))):
            write(branch.cid, branch.data)
    root, rest = layout.finish()
    for branch in rest:
        write(branch.cid, branch.data)
    catalog = Catalog(data_dir / "catalog.sqlite")
    now_s = int(time.time())
    catalog.merge([Pin(root.cid, "many", root.size, None, 1, blocks, now_s, now_s * 1000 << 16, "bench")])
    catalog.close()
