"""Tests the access log of a real node."""

import contextlib
import json
import os
import socket
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from devtools.harness import s3
from devtools.harness.cluster import Cluster, free_port, wait_until

BIG = 24 * 1024 * 1024


class Site:
    """A node with an access log and the bucket "logged"."""

    def __init__(self, folder: Path) -> None:
        self.path, self.port, self.http_port = folder / "access.log", free_port(), free_port()
        self.website_port = free_port()
        self.cluster = Cluster(
            folder, 1, s3__listen=f"127.0.0.1:{self.port}", gateway__listen=f"127.0.0.1:{self.http_port}",
            log__access=str(self.path), gateway__trusted_proxies="127.0.0.1",
            s3__website_listen=f"127.0.0.1:{self.website_port}",
        )
        self.client = s3.S3Client([self.port])

    def line(self, **fields: Any) -> dict[str, Any]:
        def find() -> dict[str, Any] | None:
            lines = self.path.read_text().split("\n")[:-1] if self.path.exists() else []
            return next((it for it in map(json.loads, lines) if fields.items() <= it.items()), None)

        found: dict[str, Any] = wait_until(find, 30, f"a line with {fields}")
        return found

    def begin(self, method: str, path: str, **headers: str) -> socket.socket:
        """Send the head of a signed request."""
        fields = self.client.sign(self.port, method, path, "UNSIGNED-PAYLOAD", {}, headers)
        sock = socket.create_connection(("127.0.0.1", self.port), 30)
        sock.sendall("\r\n".join([f"{method} {path} HTTP/1.1", *map(": ".join, fields.items()), "\r\n"]).encode())
        return sock


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    site = Site(tmp_path_factory.mktemp("access"))
    with site.cluster:
        s3.make_key(site.cluster[0].control)
        assert site.client("PUT", "/logged").status == 200
        yield site


def test_objects_copies_and_bulk_deletes(site: Site) -> None:
    key = 'a\n"ü'
    response = site.client("PUT", f"/logged/{key}", b"12345", headers={"x-forwarded-for": "192.0.2.7"})
    site.line(
        request_id=response.headers["x-amz-request-id"], operation="PutObject", access_key=s3.ACCESS, bucket="logged",
        object=key, client="192.0.2.7", status=200, bytes_in=5, bytes_out=0, port=site.port,
    )
    site.client("PUT", "/logged/copy", headers={"x-amz-copy-source": "logged/a%0A%22%C3%BC"})
    site.line(operation="CopyObject", object="copy", source_bucket="logged", source_object=key)
    body = "<Delete><Quiet>true</Quiet><Object><Key>copy</Key></Object><Object><Key>{}</Key></Object></Delete>"
    site.client("POST", "/logged", body.format("x" * 1025).encode(), {"delete": ""})
    assert "error" not in site.line(operation="DeleteObjects.Object", object="copy")
    site.line(operation="DeleteObjects.Object", error="KeyTooLongError")


def test_bodies_that_the_node_transfers_and_that_are_cut_off(site: Site) -> None:
    site.client("PUT", "/logged/big", bytes(BIG))
    site.client("GET", "/logged/big")
    site.line(operation="PutObject", object="big", bytes_in=BIG)
    assert "aborted" not in site.line(operation="GetObject", object="big", bytes_out=BIG)
    with site.begin("GET", "/logged/big") as sock, sock.makefile("rb") as stream:
        stream.read(100_000)
    assert 90_000 < site.line(object="big", aborted=True)["bytes_out"] < BIG
    with site.begin("PUT", "/logged/cut", **{"content-length": str(BIG)}) as sock:
        sock.sendall(bytes(1000))
    assert site.line(object="cut", access_key=s3.ACCESS)["status"] == 400


def test_refused_requests_show_no_secret(site: Site) -> None:
    s3.S3Client([site.port], secret="wrong")("GET", "/logged/wrong")
    assert "access_key" not in site.line(object="wrong", claimed_key=s3.ACCESS, error="SignatureDoesNotMatch")
    s3.S3Client([site.port], access="hunter22")("GET", "/logged/swapped")
    site.line(object="swapped", claimed_key="(hidden)")
    s3.send(site.port, "GET", "/logged/anonymous?a=hunter22", b"", {"Cookie": "hunter22"})
    assert not {"access_key", "claimed_key"} & site.line(object="anonymous", status=403).keys()
    s3.send(site.port, "GET", "/logged/escaped%3FX-Amz-Signature=hunter22")
    site.line(object="escaped?X-Amz-Signature=...")
    s3.send(site.port, "GET", "/logged/twice%253FX-Amz-Signature%253Dhunter22")
    site.line(object="twice%3FX-Amz-Signature%3D...")
    s3.send(site.port, "GET", "/logged/a?versionId=1%26X-Amz-Signature%3Dhunter22")
    site.line(version="1&X-Amz-Signature=...")
    site.client("PUT", "/logged/a", headers={"x-amz-copy-source": "logged/b?versionId=1%26Signature%3Dhunter22"})
    site.line(source_version="1&Signature=...")
    s3.send(site.http_port, "GET", "/api/v1/stat/a?version=1%26token%3Dhunter22")
    site.line(version="1&token=...")
    for data in (b"hunter22\r\n\r\n", b"GET /hunter22"):
        with socket.create_connection(("127.0.0.1", site.port), 30) as sock:
            sock.sendall(data)
    site.line(error="MalformedRequest", status=400)
    token = site.cluster[0].cli("token", "--role=read").stdout.strip()
    s3.send(site.http_port, "GET", "/api/v1/stat/nothing", b"", {"Authorization": f"Bearer {token}"})
    assert {"token_id", "error"} <= site.line(path="/api/v1/stat/nothing", operation="api", status=404).keys()
    s3.send(site.http_port, "GET", f"/share/{'A1' * 16}hunter22/file")
    site.line(path=f"/share/{'A1' * 16}.../file")
    assert not any(secret in site.path.read_text() for secret in ("hunter22", token, s3.SECRET))


def test_forms(site: Site) -> None:
    s3.post_form(site.port, "/logged", {"key": "from-a-form"})
    site.line(operation="PostObject", object="from-a-form", status=403)


def test_websites(site: Site) -> None:
    response = s3.send(site.website_port, "GET", "/page?a=b", b"", {"Host": "site.example"})
    site.line(
        request_id=response.headers["x-amz-request-id"], operation="Website", bucket="site.example", path="/page",
        error="NoSuchBucket", client="127.0.0.1", port=site.website_port,
    )


def test_rotation_and_a_log_that_cannot_be_written(site: Site) -> None:
    site.client("GET", "/logged/before")
    site.line(object="before")
    site.path.rename(site.path.with_suffix(".1"))
    site.path.symlink_to("/dev/full")
    assert site.client("PUT", "/logged/lost", b"x").status == 200
    wait_until(lambda: "dropped 1 lines of the access log" in site.cluster[0].log(), 30, "a warning")
    site.path.unlink()
    site.client("GET", "/logged/after")
    site.line(object="after")
    site.line(dropped=1)


@pytest.mark.slow
def test_a_stalled_log_delays_no_request(site: Site) -> None:
    site.client("GET", "/logged/before-the-stall")
    site.line(object="before-the-stall")
    site.path.unlink()
    os.mkfifo(site.path)
    objects = "".join(f"<Object><Key>{number}{'ü' * 400}</Key></Object>" for number in range(1000))
    for _ in range(5):
        assert site.client("POST", "/logged", f"<Delete>{objects}</Delete>".encode(), {"delete": ""}).status == 200
    count = dropped = 0
    with site.path.open() as pipe, contextlib.suppress(StopIteration):
        while count + dropped < 5005:
            line = json.loads(next(pipe))
            count, dropped = count + ("dropped" not in line), dropped + line.get("dropped", 0)
    site.path.unlink()
    assert dropped and count + dropped == 5005
