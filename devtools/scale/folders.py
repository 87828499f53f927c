"""Measures how long a folder of a bucket takes to open over HTTP, against a bucket of 1,000 objects on another node."""

import contextlib
import functools
import http.client
import json
import shutil
import statistics
from collections.abc import Callable, Iterator
from pathlib import Path
from urllib.parse import urlsplit

from devtools.harness.cluster import Cluster, wait_until
from devtools.scale.blocks import SLOW_S
from devtools.scale.measure import ScaleRow, seconds_of
from devtools.scale.prefill import fill_objects
from p2pfs.buckets.rows import BucketInfo
from p2pfs.gateway.buckets.backend import Backend
from p2pfs.gateway.common.node_client import NodeClient

BASELINE = 1000
SUBFOLDERS = 10
RUNS = 101
MAX_RATIO = 2.0
PAGES = {
    "folders: the top, with 10 subfolders": ("path=s3://bench/", SUBFOLDERS),
    "folders: a subfolder's first 100 rows": ("path=s3://bench/part-5/", 100),
}
"""Each measurement's query, and the rows that it must return."""


def open_folders(folder: Path, objects: int) -> Iterator[ScaleRow]:
    """Measure both buckets in turns, so that the machine's load affects them alike."""
    try:
        with _bucket(folder / "small", BASELINE) as small, _bucket(folder / "large", objects) as large:
            for what, (query, rows) in PAGES.items():
                calls = [functools.partial(get, query, rows) for get in (small, large)]
                runs = [list(map(seconds_of, calls)) for _ in range(RUNS)]
                small_ms, large_ms = (1000 * statistics.median(times) for times in zip(*runs, strict=True))
                verdict = "within" if large_ms <= MAX_RATIO * small_ms else "MORE THAN"
                yield ScaleRow(what, BASELINE, small_ms, "ms")
                yield ScaleRow(what, objects, large_ms, "ms", f"{large_ms / small_ms:.2f} times: {verdict} twice")
            search = functools.partial(large, "path=s3://bench/&search=absent", 0)
            search_ms = 1000 * statistics.median(seconds_of(search) for _ in range(9))
            yield ScaleRow("folders: one request of a search that finds nothing", objects, search_ms, "ms")
    finally:
        shutil.rmtree(folder)


@contextlib.contextmanager
def _bucket(folder: Path, objects: int) -> Iterator[Callable[[str, int], None]]:
    """Start a node with a filled bucket, and yield a function that requests a page of it."""
    with Cluster(folder, 1, gateway__listen="127.0.0.1:0") as (node,):
        with NodeClient(str(node.control)) as client:
            Backend(client).create_bucket(BucketInfo("bench", 0, 1))
        node.stop()
        fill_objects(node.data_dir, "bench", objects, lambda it: f"part-{it * SUBFOLDERS // objects}/{it:08}.jpg")
        node.start()
        wait_until(lambda: node.metric("p2pfs_audits_total"), SLOW_S, "the first audit is over")
        with NodeClient(str(node.control)) as client:
            token = client.token(role="read", expires_s=3600)
        connection = http.client.HTTPConnection(urlsplit(token.url).netloc, timeout=60)

        def get(query: str, rows: int) -> None:
            connection.request("GET", f"/api/v1/folder?{query}", headers={"Authorization": f"Bearer {token.token}"})
            assert len(json.load(connection.getresponse())["rows"]) == rows

        with contextlib.closing(connection):
            yield get
