"""Benchmarks S3 requests with SSE-S3. Each alternates with the same request without encryption, on the same nodes."""

import os
from collections.abc import Callable
from functools import partial
from pathlib import Path

from devtools.bench.bench import Bench, pids
from devtools.bench.s3 import CLIENTS, SMALL_BYTES, small
from devtools.bench.table import BenchRow, Goal
from devtools.harness.processes import MIB, measure
from devtools.harness.s3 import S3Client, serving

PLAIN, ENCRYPTED = BUCKETS = "plain", "encrypted"
PART_BYTES = 8 * MIB
"""The AWS CLI's default."""
SMALL_OBJECTS = 200
GET_GOAL = Goal("<=", 1.43, True)
DEFAULT_ENCRYPTION = (
    b"<ServerSideEncryptionConfiguration><Rule><ApplyServerSideEncryptionByDefault><SSEAlgorithm>AES256</SSEAlgorithm>"
    b"</ApplyServerSideEncryptionByDefault></Rule></ServerSideEncryptionConfiguration>"
)


def sse(bench: Bench) -> None:
    """Measure large and small objects through the first of three nodes with two replicas."""
    with bench.run_dir() as run_dir, serving(run_dir / "nodes") as (cluster, ports):
        client, daemons = S3Client(ports[:1]), pids(cluster)
        for bucket in BUCKETS:
            _send(client, "PUT", f"/{bucket}")
        _send(client, "PUT", f"/{ENCRYPTED}", DEFAULT_ENCRYPTION, {"encryption": ""})

        def transfer(method: str, key: str, bucket: str, *options: str) -> tuple[float, float]:
            port, target = client.signed_url(method, f"/{bucket}/{key}", 3600)
            url = f"http://127.0.0.1:{port}{target}"
            os.sync()
            cost = measure(["curl", "--silent", "--fail", "--noproxy", "*", *options, url], daemons)
            return bench.file_work.amount / cost.seconds, cost.cpu_s / bench.file_work.cpu_amount

        def put(bucket: str) -> tuple[float, float]:
            return transfer("PUT", "whole", bucket, "--upload-file", str(bench.file(run_dir)))

        _compare(bench, "PUT of a large object", "MB/s", "GiB", None, put)
        for bucket in BUCKETS:
            _put_in_parts(client, f"/{bucket}/parts", bench.file(run_dir))
            for number in range(SMALL_OBJECTS):
                _send(client, "PUT", f"/{bucket}/small/{number}", os.urandom(SMALL_BYTES))
        for key, what in (("whole", "a large object"), ("parts", "a multipart object")):
            for bucket in BUCKETS:  # so that no run pays for what only the first read does
                transfer("GET", key, bucket)
            _compare(bench, f"GET of {what}", "MB/s", "GiB", GET_GOAL, partial(transfer, "GET", key))
        get_small = partial(small, bench, run_dir, daemons, ports[0], "GET")
        _compare(bench, f"GET of {SMALL_BYTES // 1024} KiB, {CLIENTS} clients", "objects/s", "1000", None, get_small)


def _compare(
    bench: Bench, what: str, unit: str, cpu_per: str, goal: Goal | None, run: Callable[[str], tuple[float, float]]
) -> None:
    """Add a row. `run` takes a bucket, and returns the rate and the CPU seconds."""
    results: dict[str, list[tuple[float, float]]] = {PLAIN: [], ENCRYPTED: []}
    for number in range(bench.runs):
        for bucket in BUCKETS[:: -1 if number % 2 else 1]:
            results[bucket].append(run(bucket))
    (rates, costs), (plain_rates, plain_costs) = (zip(*results[it], strict=True) for it in (ENCRYPTED, PLAIN))
    note = f"{sum(costs) / max(sum(plain_costs), 1e-9):.2f} x its CPU"
    bench.add(BenchRow(f"SSE-S3: {what}", unit, rates, goal, PLAIN, plain_rates, costs, cpu_per, note=note))


def _put_in_parts(client: S3Client, path: str, file: Path) -> None:
    upload = {"uploadId": client("POST", path, query={"uploads": ""}).texts("UploadId")[0]}
    listed = ""
    with file.open("rb") as source:
        for number, data in enumerate(iter(partial(source.read, PART_BYTES), b""), 1):
            etag = _send(client, "PUT", path, data, {**upload, "partNumber": str(number)})
            listed += f"<Part><PartNumber>{number}</PartNumber><ETag>{etag}</ETag></Part>"
    _send(client, "POST", path, f"<CompleteMultipartUpload>{listed}</CompleteMultipartUpload>".encode(), upload)


def _send(client: S3Client, method: str, path: str, body: bytes = b"", query: dict[str, str] | None = None) -> str:
    """Return the response's ETag. Raises RuntimeError for an error."""
    response = client(method, path, body, query or {})
    if response.status != 200:
        raise RuntimeError(f"{method} {path}: {response.body[:300]!r}")
    return response.headers.get("ETag", "")
