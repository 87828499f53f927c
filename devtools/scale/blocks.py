"""Measures the audit by number of blocks, on real nodes whose data directories are filled before they start."""

import shutil
import threading
import time
from collections.abc import Iterator
from pathlib import Path

from devtools.harness.cluster import Cluster, Node
from devtools.scale.measure import MIB, ScaleRow, requests, seconds_of
from devtools.scale.prefill import fill_blocks
from p2pfs import Client

SLOW_S = 3600
STATUS_EACH_S = 0.05


def audit(folder: Path, blocks: int, nodes: int) -> Iterator[ScaleRow]:
    """Measure one node's audit pass. Every node holds all blocks and is responsible for its share."""
    folder.mkdir()
    try:
        options = {"storage__scrub_period": "365d", "repair__audit_interval": "30d"}
        with Cluster(folder, nodes, **options) as cluster:
            for node in cluster:
                node.stop()
            begin = time.monotonic()
            fill_blocks([node.data_dir for node in cluster], blocks, nodes)
            laid_out_s = time.monotonic() - begin
            cluster.start()
            for node in cluster:
                node.cli("audit", "--wait", timeout=SLOW_S)  # wait for the startup audit and other startup work
            yield from _one_pass(cluster[0], blocks, nodes, laid_out_s, list(cluster))
    finally:
        shutil.rmtree(folder)


def _one_pass(node: Node, blocks: int, nodes: int, laid_out_s: float, all_nodes: list[Node]) -> Iterator[ScaleRow]:
    others = [other for other in all_nodes if other is not node]
    memory, peak, cpu_s = node.memory(), node.memory("VmHWM"), node.cpu_s()
    others_cpu_s, haves_before = sum(other.cpu_s() for other in others), requests(others)["HAVE"]
    begin, times, done = time.monotonic(), [0.0], threading.Event()

    def poll_status() -> None:
        with Client(str(node.control)) as client:
            while not done.wait(STATUS_EACH_S):
                times.append(seconds_of(client.status))

    poller = threading.Thread(target=poll_status)
    poller.start()
    try:
        with Client(str(node.control)) as client:
            audited = client.audit(wait=True)
    finally:
        done.set()
        poller.join()
    seconds = time.monotonic() - begin
    if audited.blocks < blocks or audited.missing_blocks:
        raise RuntimeError(f"the audit saw other blocks than there are: {audited}")
    where = f"{nodes} node{'s' * (nodes > 1)}"
    yield ScaleRow(
        f"audit, {where}: CPU of its node", blocks, node.cpu_s() - cpu_s, "s", f"laid out in {laid_out_s:.0f} s"
    )
    yield ScaleRow(f"audit, {where}: wall", blocks, seconds, "s", "with its rests")
    yield ScaleRow(f"audit, {where}: memory more, after", blocks, (node.memory() - memory) / MIB, "MiB",
              f"peak {node.memory('VmHWM') / MIB:.0f}, at the start {peak / MIB:.0f}")
    yield ScaleRow(f"audit, {where}: slowest status meanwhile", blocks, 1000 * max(times), "ms", f"of {len(times)}")
    if others:
        more = sum(other.cpu_s() for other in others) - others_cpu_s
        yield ScaleRow(f"audit, {where}: CPU of the others", blocks, more, "s", "they answer HAVE")
        yield ScaleRow(f"audit, {where}: HAVE", blocks, requests(others)["HAVE"] - haves_before, "requests")
