"""Tests MinIO's health checks and the answer to its admin API against real nodes."""

import json
from pathlib import Path

import pytest

from devtools.harness import s3
from devtools.harness.cluster import wait_until

CHECKS = ("live", "ready", "cluster/read", "cluster", "cluster/read?maintenance=true", "cluster?maintenance=true")

pytestmark = pytest.mark.trouble


def test_health_follows_the_quorum_and_spares_a_bucket_named_minio(tmp_path: Path) -> None:
    with s3.serving(tmp_path) as (cluster, ports):
        port, client = ports[0], s3.S3Client(ports[:1])

        def expect(*statuses: int) -> None:
            wait_until(
                lambda: tuple(s3.send(port, "GET", f"/minio/health/{it}").status for it in CHECKS) == statuses,
                60, f"the statuses {statuses}",
            )

        expect(200, 200, 200, 200, 200, 200)
        assert s3.send(port, "HEAD", "/minio/health/cluster").headers["X-Minio-Write-Quorum"] == "2"
        assert client("PUT", "/minio").status == 200
        for path in ("/minio/health/live", "/minio/admin/v3/info"):
            assert s3.send(port, "PUT", path).status == 403
            assert client("PUT", path, b"mine").status == 200
            assert client("GET", path).body == b"mine"
        assert s3.send(port, "GET", "/minio/health/live").body == b""
        refusal = s3.send(port, "GET", "/minio/admin/v3/list-users", b"", {"User-Agent": "MinIO madmin-go/3.0.70"})
        assert refusal.status == 501 and "p2pfs-cli s3 key" in json.loads(refusal.body)["Message"]
        cluster[2].kill()
        expect(200, 200, 200, 200, 412, 412)
        assert client("PUT", "/minio/a", b"a").status == 200
        cluster[1].kill()
        expect(200, 200, 503, 503, 412, 412)
