"""Counts the requests that the parts and ranges of an SDK cause, so that no step creeps back in."""

import collections
import contextlib
import random
import re

import pytest

from devtools.harness.cluster import Cluster
from devtools.harness.s3 import S3Client, serving
from p2pfs import Client

PART_BYTES = 8 << 20
PARTS = 16
DATA_VERBS = {"CHANGE", "GETBLOCKS", "READOBJECTS", "SEND", "PUTBLOCKS", "READ", "ROWS", "STORE", "UPLOAD"}


def requests(cluster: Cluster) -> collections.Counter[str]:
    counts = collections.Counter()
    for node in cluster:
        with Client(node.control) as client:
            for verb, count in re.findall(r'^p2pfs_requests_total{.*verb="(\w+)"} (.*)', client.metrics(), re.M):
                counts[verb] += float(count) / PARTS * (verb in DATA_VERBS)
    return counts


@contextlib.contextmanager
def costing_at_most(cluster: Cluster, **each: float):
    before = requests(cluster)
    yield
    cost = requests(cluster) - before
    assert all(cost[verb] for verb in each) and cost <= collections.Counter({"ROWS": 4, **each}), cost


@pytest.mark.trouble
def test_requests_for_each_part_and_range(tmp_path) -> None:
    parts = [random.randbytes(PART_BYTES) for _ in range(PARTS)]
    with serving(tmp_path, cluster__parity="2+1") as (cluster, ports):
        s3, listed = S3Client(ports[:1]), ""
        s3("PUT", "/bucket")
        upload = {"uploadId": s3("POST", "/bucket/key", query={"uploads": ""}).texts("UploadId")[0]}
        with costing_at_most(cluster, UPLOAD=1, PUTBLOCKS=4):
            for number, part in enumerate(parts, 1):
                etag = s3("PUT", "/bucket/key", part, {**upload, "partNumber": str(number)}).headers["ETag"]
                listed += f"<Part><PartNumber>{number}</PartNumber><ETag>{etag}</ETag></Part>"
        s3("POST", "/bucket/key", f"<CompleteMultipartUpload>{listed}</CompleteMultipartUpload>".encode(), upload)
        with costing_at_most(cluster, READOBJECTS=1, SEND=1, GETBLOCKS=2):
            for number, part in enumerate(parts):
                span = f"bytes={number * PART_BYTES}-{(number + 1) * PART_BYTES - 1}"
                assert s3("GET", "/bucket/key", headers={"range": span}).body == part
