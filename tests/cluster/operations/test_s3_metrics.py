"""Tests the metrics of S3 requests and of buckets on real nodes."""

import http.client
from collections.abc import Iterator
from pathlib import Path

import pytest

from devtools.harness.cluster import Cluster, free_port, wait_until
from devtools.harness.s3 import S3Client, make_key, send
from p2pfs.admin.metrics_handler import NAMED_BUCKETS


class Site:
    def __init__(self, cluster: Cluster, s3_port: int, console_port: int) -> None:
        self.node, self.s3_port, self.console_port, self.s3 = cluster[0], s3_port, console_port, S3Client([s3_port])
        make_key(self.node.control)
        self.token = {"Authorization": f"Bearer {self.node.cli('token', '--role=read').stdout.strip()}"}
        assert self.s3("PUT", "/photos").status == 200

    def series(self, prefix: str, has_token: bool = True) -> dict[str, float]:
        response = send(self.console_port, "GET", "/metrics", headers=self.token if has_token else {})
        assert response.status == 200
        lines, start = (it.rpartition(" ") for it in response.body.decode().splitlines()), f"p2pfs_{prefix}"
        return {name.removeprefix(start): float(value) for name, _, value in lines if name.startswith(start)}


@pytest.fixture
def site(tmp_path: Path) -> Iterator[Site]:
    s3, console = free_port(), free_port()
    with Cluster(tmp_path, 1, s3__listen=f"127.0.0.1:{s3}", gateway__listen=f"127.0.0.1:{console}",
                 gateway__anonymous="read") as cluster:
        yield Site(cluster, s3, console)


def test_requests_are_counted_under_our_own_names(site: Site) -> None:
    for size in (10, 20_000_000):
        site.s3("PUT", "/photos/a", bytes(size))
        site.s3("GET", "/photos/a")
    site.s3("HEAD", "/photos/invented")
    site.s3("PATCH", "/invented", query={"x-id": "invented"})
    send(site.s3_port, "POST", "/", b"Action=invented", {"Content-Type": "application/x-www-form-urlencoded"})
    send(site.s3_port, "GET", "/minio/health/live")
    wait_until(lambda: sum(site.series("s3_requests_total").values()) == 9, 30, "the gateway has reported")
    series = site.series("s3_", has_token=False)
    assert "invented" not in str(series)
    assert series['requests_total{operation="HealthCheck",status="200"}'] == 1
    assert series['seconds_count{operation="GetObject"}'] == 2
    assert series['received_bytes_total{operation="PutObject"}'] == 20_000_010
    assert series['sent_bytes_total{operation="GetObject"}'] == 20_000_010
    assert site.series("s3_errors_total") == {
        '{code="NoSuchKey",operation="HeadObject"}': 1, '{code="MethodNotAllowed",operation="Unknown"}': 1,
        '{code="InvalidAction",operation="STS"}': 1,
    }
    connection = http.client.HTTPConnection("127.0.0.1", site.s3_port, timeout=30)
    connection.request("GET", site.s3.signed_url("GET", "/photos/a")[1])
    connection.getresponse().close()
    connection.close()
    wait_until(lambda: site.series('s3_errors_total{code="CutOff",operation="GetObject"}'), 30, "it is counted")


def test_buckets_need_a_token_and_vanish(site: Site) -> None:
    versioning = b"<VersioningConfiguration><Status>Enabled</Status></VersioningConfiguration>"
    site.s3("PUT", "/photos", versioning, {"versioning": ""})
    site.node.cli("s3", "quota", "photos", "1KiB")
    for key in "aab":
        site.s3("PUT", f"/photos/{key}", bytes(128))
    (upload,) = site.s3("POST", "/photos/c", query={"uploads": ""}).texts("UploadId")
    site.s3("PUT", "/photos/c", bytes(128), {"uploadId": upload, "partNumber": "1"})
    site.s3("PUT", "/brief")
    assert site.series("bucket_objects")['{bucket="brief"}'] == 0
    site.s3("DELETE", "/brief")
    expected = {"bytes": 512, "objects": 2, "versions": 1, "quota_bytes": 1024}
    assert site.series("bucket_") == {f'{name}{{bucket="photos"}}': value for name, value in expected.items()}
    public = site.series("", has_token=False)
    assert "photos" not in str(public) and public["fullest_quota_ratio"] == 0.5


@pytest.mark.trouble
def test_further_buckets_are_summed(site: Site) -> None:
    site.node.cli("s3", "quota", "photos", "1KiB")
    site.s3("PUT", "/photos/a", bytes(1000))
    for number in range(NAMED_BUCKETS + 1):
        site.s3("PUT", f"/bucket-{number}")
        site.s3("PUT", f"/bucket-{number}/a", bytes(2000 + number))
    wait_until(lambda: site.series("bucket_bytes").get('{bucket="(other)"}') == 2000 + 2001, 60, "two are summed")
    sizes = site.series("bucket_bytes")
    assert len(sizes) == NAMED_BUCKETS + 1 and sizes['{bucket="photos"}'] == 1000
