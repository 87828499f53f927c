"""Measures a bucket by number of objects, on one real node whose ledger is filled before it starts."""

import os
import shutil
import statistics
from collections.abc import Iterator
from pathlib import Path

from devtools.bench.s3 import SMALL_BYTES, key_of, list_ms
from devtools.harness.cluster import Cluster, free_port, wait_until
from devtools.harness.s3 import S3Client, make_key
from devtools.scale.blocks import SLOW_S
from devtools.scale.measure import MIB, ScaleRow, seconds_of
from devtools.scale.prefill import fill_objects

PUTS = 300


def bucket(folder: Path, objects: int) -> Iterator[ScaleRow]:
    """Measure startup, the first audit, listings, PUTs, and another audit after one deletion."""
    client = S3Client([port := free_port()])

    def put() -> None:
        response = client("PUT", f"/bench/{os.urandom(8).hex()}", os.urandom(SMALL_BYTES))
        assert response.status == 200, response

    try:
        with Cluster(folder, 1, s3__listen=f"127.0.0.1:{port}") as (node,):
            make_key(node.control)
            client("PUT", "/bench")
            node.stop()
            fill_objects(node.data_dir, "bench", objects)
            os.sync()
            yield ScaleRow("objects: start to READY", objects, node.start().ready_s, "s")
            cpu_s = node.cpu_s()
            wait_until(lambda: node.metric("p2pfs_audits_total"), SLOW_S, "the first audit is over")
            yield ScaleRow("objects: CPU of the first audit", objects, node.cpu_s() - cpu_s, "s")
            yield ScaleRow("objects: a page of 1,000 keys", objects, list_ms(port, objects), "ms")
            yield ScaleRow(
                "objects: a PUT", objects, 1000 * statistics.median(seconds_of(put) for _ in range(PUTS)), "ms"
            )
            client("DELETE", f"/bench/{key_of(objects // 2)}")
            cpu_s = node.cpu_s()
            node.cli("gc", timeout=SLOW_S)
            yield ScaleRow("objects: CPU of a later audit", objects, node.cpu_s() - cpu_s, "s")
            yield ScaleRow("objects: memory, at most", objects, node.memory("VmHWM") / MIB, "MiB")
    finally:
        shutil.rmtree(folder)
