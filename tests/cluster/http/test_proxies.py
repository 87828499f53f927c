"""The configurations in conf/ with the real nginx and Caddy. Clients differ by their address in 127.0.0.0/8."""

import contextlib
import gzip
import http.client
import io
import json
import os
import random
import shutil
import ssl
import subprocess
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any, NamedTuple
from urllib.parse import urlsplit

import pytest

from devtools.harness.cluster import Node, free_port, wait_until
from devtools.harness.s3 import ACCESS, SECRET, S3Response
from tests.cluster.buckets import boto, serving
from tests.cluster.http.proxy_servers import CONF, is_open, nginx

INSIDE, OUTSIDE = "127.0.0.2", "127.0.1.2"
LAN = {"aws:SourceIp": "127.0.0.0/24"}
"""This network includes the proxy's own address."""
PUBLIC = {"Effect": "Allow", "Principal": "*", "Action": "s3:GetObject"}
POLICIES = {
    "lan": [PUBLIC | {"Condition": {"IpAddress": LAN}}],
    "blocklist": [PUBLIC, PUBLIC | {"Effect": "Deny", "Condition": {"IpAddress": {"aws:SourceIp": OUTSIDE}}}],
    "tls": [PUBLIC, PUBLIC | {"Effect": "Deny", "Condition": {"Bool": {"aws:SecureTransport": "false"}}}],
}


class Proxy(NamedTuple):
    https: str
    http: str
    gateway: str
    website: str
    certificate: Path


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Node]:
    options = {"gateway__trusted_proxies": "127.0.0.1", "gateway__listen": f"127.0.0.1:{free_port()}"}
    options["s3__website_listen"] = f"127.0.0.1:{free_port()}"
    with serving(tmp_path_factory.mktemp("proxied"), 1, True, **options) as cluster:
        s3 = boto(cluster[0])
        s3.create_bucket(Bucket="private")
        for bucket, statements in POLICIES.items():
            s3.create_bucket(Bucket=bucket)
            s3.put_object(Bucket=bucket, Key="k", Body=b"x")
            s3.put_bucket_policy(Bucket=bucket, Policy=json.dumps({"Version": "2012-10-17", "Statement": [
                it | {"Resource": f"arn:aws:s3:::{bucket}/*"} for it in statements]}))
        yield cluster[0]


def caddy(text: str, folder: Path, https: int, plain: int, gateway: int, website: int) -> list[str]:
    tls = f"\n\ttls {folder}/fullchain.pem {folder}/privkey.pem"
    s3 = text.partition("\ns3.example.org {")[2].partition("}")[0]
    text = text.replace("\ns3.example.org {", f"\nhttps://127.0.0.1:{https} {{{tls}")
    text = text.replace("\nfiles.example.org {", f"\nhttps://127.0.0.1:{gateway} {{{tls}")
    text = text.replace("\nblog.sites.example.net {", f"\nhttps://:{website} {{{tls}")
    options = "{\n\tadmin off\n\tauto_https off\n\tocsp_stapling off\n\tdefault_bind 127.0.0.1\n}\n"
    (folder / "Caddyfile").write_text(f"{options}{text}\nhttp://127.0.0.1:{plain} {{{s3}}}\n")
    return ["caddy", "run", "--config", str(folder / "Caddyfile")]


@pytest.fixture(scope="module", params=[
    pytest.param(it, id=it[0].__name__, marks=pytest.mark.slow) for it in ((nginx, "nginx.conf"), (caddy, "Caddyfile"))
])
def proxy(node: Node, request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Proxy]:
    configure, name = request.param
    for program in (configure.__name__, "openssl"):
        if not shutil.which(program):
            pytest.skip(f"{program} is not installed")
    folder, ports = tmp_path_factory.mktemp(configure.__name__), [free_port() for _ in range(4)]
    subprocess.run([
        "openssl", "req", "-x509", "-newkey", "rsa:2048", "-nodes", "-subj", "/CN=127.0.0.1", "-addext",
        "subjectAltName=IP:127.0.0.1", "-keyout", "privkey.pem", "-out", "fullchain.pem",
    ], cwd=folder, check=True, capture_output=True)
    text = (CONF / name).read_text().replace("127.0.0.1:4881", node.options["s3.listen"])
    text = text.replace("127.0.0.1:4882", node.options["s3.website_listen"])
    command = configure(text.replace("127.0.0.1:4880", node.options["gateway.listen"]), folder, *ports)
    with subprocess.Popen(command, env={"PATH": os.environ["PATH"], "HOME": str(folder)}) as process:
        try:
            wait_until(lambda: process.poll() is not None or all(map(is_open, ports)), 60, "the proxy listens")
            assert process.poll() is None
            https, plain, gateway, website = (f"127.0.0.1:{port}" for port in ports)
            yield Proxy(
                f"https://{https}", f"http://{plain}", f"https://{gateway}", f"https://{website}",
                folder / "fullchain.pem",
            )
        finally:
            process.kill()


def fetch(
    url: str, source: str = INSIDE, headers: Mapping[str, str] = {}, body: bytes | None = None,
    certificate: Path | None = None,
) -> S3Response:
    """GET, or PUT of a body."""
    parts = urlsplit(url)
    connection = http.client.HTTPSConnection(
        parts.netloc, timeout=30, source_address=(source, 0), context=ssl.create_default_context(cafile=certificate)
    ) if parts.scheme == "https" else http.client.HTTPConnection(parts.netloc, timeout=30, source_address=(source, 0))
    with contextlib.closing(connection):
        connection.request("GET" if body is None else "PUT", url.partition(parts.netloc)[2], body, dict(headers))
        response = connection.getresponse()
        return S3Response(response.status, response.headers, response.read())


def client(proxy: Proxy, url: str, signature: str = "s3v4") -> Any:
    boto3, config = pytest.importorskip("boto3"), pytest.importorskip("botocore.config")
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("AWS_EC2_METADATA_DISABLED", "true")
        return boto3.client(
            "s3", endpoint_url=url, region_name="us-east-1", aws_access_key_id=ACCESS, aws_secret_access_key=SECRET,
            verify=str(proxy.certificate),
            config=config.Config(signature_version=signature, retries={"total_max_attempts": 1}),
        )


def test_forwarding_headers_need_a_trusted_proxy(node: Node) -> None:
    def status(bucket: str, source: str, forwarded_for: str | None = None) -> int:
        headers = {} if forwarded_for is None else {"X-Forwarded-For": forwarded_for, "X-Forwarded-Proto": "https"}
        return fetch(f"http://{node.options['s3.listen']}/{bucket}/k", source, headers).status

    assert (status("lan", INSIDE), status("lan", OUTSIDE)) == (200, 403)
    assert (status("lan", "127.0.0.1", INSIDE), status("lan", "127.0.0.1", f"{INSIDE}, {OUTSIDE}")) == (200, 403)
    assert (status("tls", "127.0.0.1", INSIDE), status("tls", INSIDE, INSIDE)) == (200, 403)
    assert status("lan", "127.0.0.1") == 403, "a trusted proxy that names no client"
    assert status("lan", OUTSIDE, INSIDE) == status("blocklist", OUTSIDE, INSIDE) == 403, "forged"


def test_clients_do_not_inherit_address_of_unlisted_proxy(node: Node) -> None:
    for bucket in ("lan", "blocklist"):
        url = f"http://{node.options['s3.listen']}/{bucket}/k"
        assert [fetch(url, INSIDE, {"X-Forwarded-For": it}).status for it in ("127.0.0.3", OUTSIDE)] == [200, 403]


def test_signed_requests(proxy: Proxy) -> None:
    metadata, packed = {"a_b.c": "d", "long": "x" * 2000}, gzip.compress(b"text")
    for url in (proxy.https, proxy.http):
        s3 = client(proxy, url)
        for key, body in (("empty", b""), ("a//b/../ü +%2F?.txt", packed)):
            s3.put_object(Bucket="private", Key=key, Body=body, Metadata=metadata, ContentEncoding="gzip")
            found = s3.get_object(Bucket="private", Key=key)
            assert found["Body"].read() == body
            assert {name.lower(): value for name, value in found["Metadata"].items()} == metadata
            assert key in [it["Key"] for it in s3.list_objects_v2(Bucket="private")["Contents"]]


@pytest.mark.parametrize("signature", ["s3", "s3v4"])
def test_presigned_urls(proxy: Proxy, signature: str) -> None:
    s3, name, packed = client(proxy, proxy.https, signature), {"Bucket": "private", "Key": "ü +"}, gzip.compress(b"x")
    put, get = (s3.generate_presigned_url(operation, name) for operation in ("put_object", "get_object"))
    assert fetch(put, headers={"Content-Encoding": "gzip"}, body=packed, certificate=proxy.certificate).status == 200
    assert fetch(get, certificate=proxy.certificate).body == packed


def test_large_uploads(proxy: Proxy) -> None:
    s3, data = client(proxy, proxy.https), random.Random(1).randbytes(40 * 1024 * 1024)
    s3.put_object(Bucket="private", Key="whole", Body=data)
    s3.upload_fileobj(io.BytesIO(data), "private", "parts")
    for key in ("whole", "parts"):
        assert s3.get_object(Bucket="private", Key=key)["Body"].read() == data


@pytest.mark.parametrize("forged", [{}, {
    "X-Forwarded-For": INSIDE, "X_Forwarded_For": INSIDE, "X-Real-IP": INSIDE, "X-Forwarded-Proto": "https",
}], ids=["honest", "forged"])
def test_policies_see_the_client(proxy: Proxy, forged: dict[str, str]) -> None:
    for bucket in ("lan", "blocklist"):
        assert [fetch(f"{proxy.http}/{bucket}/k", it, forged).status for it in (INSIDE, OUTSIDE)] == [200, 403]
    assert fetch(f"{proxy.https}/tls/k", INSIDE, forged, certificate=proxy.certificate).status == 200
    assert fetch(f"{proxy.http}/tls/k", INSIDE, forged).status == 403


def test_api_and_ipfs_gateway(proxy: Proxy, node: Node) -> None:
    token, data = {"Authorization": f"Bearer {node.cli('token', '--role=store').stdout.strip()}"}, bytes(3_000_000)
    stored = fetch(f"{proxy.gateway}/api/v1/files/zeros", INSIDE, token, data, proxy.certificate)
    url = f"{proxy.gateway}/ipfs/{json.loads(stored.body)['cid']}"
    assert fetch(url, INSIDE, token, certificate=proxy.certificate).body == data


def test_website(proxy: Proxy, node: Node) -> None:
    boto(node).put_bucket_website(Bucket="tls", WebsiteConfiguration={
        "IndexDocument": {"Suffix": "k"},
        "RoutingRules": [{"Condition": {"KeyPrefixEquals": "old"}, "Redirect": {"ReplaceKeyWith": "k"}}],
    })
    host = {"Host": "tls.localhost"}
    assert fetch(f"{proxy.website}/", INSIDE, host, certificate=proxy.certificate).body == b"x"
    moved = fetch(f"{proxy.website}/old", INSIDE, host, certificate=proxy.certificate)
    assert moved.headers["Location"] == "https://tls.localhost/k"
