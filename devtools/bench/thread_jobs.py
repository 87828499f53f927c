"""Counts the thread jobs that a part and a range of an SDK cost the node that is asked.

The count needs an idle machine. On a busy one, sockets move less in each job, batches close early, and more background
work falls into each request.
"""

import itertools
import os
from collections.abc import Callable

from devtools.bench.bench import Bench
from devtools.bench.table import BenchRow, Goal
from devtools.harness.cluster import Node
from devtools.harness.s3 import S3Client, serving

PART_BYTES = 8 << 20
PARTS = 16
GOAL = Goal("<=", 26)


def jobs(bench: Bench) -> None:
    """Measure three nodes with 2+1 parity."""
    with bench.run_dir() as run_dir, serving(run_dir, cluster__parity="2+1") as (cluster, ports):
        s3 = S3Client(ports[:1])
        s3("PUT", "/bucket")
        parts, ranges = zip(*(_round_trip(cluster[0], s3) for _ in range(bench.runs)), strict=True)
    bench.add(BenchRow("S3: thread jobs for a part of 8 MiB", "jobs", parts, GOAL))
    bench.add(BenchRow("S3: thread jobs for a range of 8 MiB", "jobs", ranges, GOAL))


def _round_trip(node: Node, s3: S3Client) -> tuple[float, float]:
    parts, listed = [os.urandom(PART_BYTES) for _ in range(PARTS)], []
    upload = {"uploadId": s3("POST", "/bucket/key", query={"uploads": ""}).texts("UploadId")[0]}

    def put(index: int) -> None:
        etag = s3("PUT", "/bucket/key", parts[index], {**upload, "partNumber": str(index + 1)}).headers["ETag"]
        listed.append(f"<Part><PartNumber>{index + 1}</PartNumber><ETag>{etag}</ETag></Part>")

    def get(index: int) -> None:
        span = f"bytes={index * PART_BYTES}-{(index + 1) * PART_BYTES - 1}"
        if s3("GET", "/bucket/key", headers={"range": span}).body != parts[index]:
            raise RuntimeError(f"wrong content for {span}")

    counting, putting = _fewest_jobs(node, lambda _: None), _fewest_jobs(node, put)
    s3("POST", "/bucket/key", f"<CompleteMultipartUpload>{''.join(listed)}</CompleteMultipartUpload>".encode(), upload)
    return putting - counting, _fewest_jobs(node, get) - counting


def _fewest_jobs(node: Node, step: Callable[[int], None]) -> float:
    """Take a step for each part. The cheapest counts, because background work adds jobs to the others."""
    counts = [node.metric("p2pfs_thread_jobs_total")]
    for index in range(PARTS):
        step(index)
        counts.append(node.metric("p2pfs_thread_jobs_total"))
    return min(after - before for before, after in itertools.pairwise(counts))
