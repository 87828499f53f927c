"""The first use of parity or disks rewrites `format`, by which a voter recognizes a copied data directory."""

from __future__ import annotations

import io
import random
from pathlib import Path

from devtools.harness.cluster import wait_until
from devtools.harness.s3 import S3Client, serving
from p2pfs import Client


def test_voters_keep_their_votes_when_all_restart_after_the_first_stripe(tmp_path: Path) -> None:
    with serving(tmp_path) as (cluster, ports):
        s3 = S3Client(ports)
        assert s3("PUT", "/bucket").status == 200
        for _ in ports:  # a read through each node waits until it has the ledger
            wait_until(lambda: s3("HEAD", "/bucket").status == 200, 60, "the bucket is known")
        with Client(str(cluster[0].control)) as client:
            client.store(io.BytesIO(random.randbytes(4 << 20)), name="coded", parity="2+1")
        for node in cluster:
            node.kill()
        for node in cluster:
            node.start()
        assert [node.name for node in cluster if "copied or restored" in node.log()] == []
        wait_until(lambda: s3("PUT", "/bucket/key", b"after").status == 200, 60, "a write succeeds")


def test_voters_keep_their_votes_when_all_restart_with_their_first_disks(tmp_path: Path) -> None:
    with serving(tmp_path) as (cluster, ports):
        s3 = S3Client(ports)
        assert s3("PUT", "/bucket").status == 200
        for _ in ports:
            wait_until(lambda: s3("HEAD", "/bucket").status == 200, 60, "the bucket is known")
        for node in cluster:
            node.kill()
        for node in cluster:
            disk = tmp_path / f"disk-{node.name}"
            disk.mkdir()
            node.options |= {"storage.disks": str(disk), "storage.disk_timeout": "60s"}
            node.start()
        assert [node.name for node in cluster if "copied or restored" in node.log()] == []
        wait_until(lambda: s3("PUT", "/bucket/key", b"after").status == 200, 60, "a write succeeds")
