"""Helpers for S3 tests and benchmarks: a cluster that serves S3, and a client that signs with AWS SigV4."""

import contextlib
import hashlib
import hmac
import http.client
import itertools
import re
import time
from collections.abc import Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from http.client import HTTPMessage
from pathlib import Path
from typing import NamedTuple
from urllib.parse import quote, urlencode
from xml.etree import ElementTree

from devtools.harness.all_verbs import send_raw
from devtools.harness.cluster import Cluster, free_port
from p2pfs import errors
from p2pfs.gateway.common.node_client import NodeClient
from p2pfs.gateway.s3.signing import UNSIGNED_PAYLOAD

ACCESS, SECRET = "tests", "the/secret+of=tests"
_BLANKS = "[ \t]+"


@contextlib.contextmanager
def serving(folder: Path, **options: str) -> Iterator[tuple[Cluster, list[int]]]:
    """Yield a three-node cluster with two replicas and an admin access key, and the nodes' S3 ports."""
    cluster = Cluster(folder, 3, cluster__replicas="2", cluster__write_quorum="2", **options)
    ports = [free_port() for _ in cluster]
    for node, port in zip(cluster, ports, strict=True):
        node.options["s3.listen"] = f"127.0.0.1:{port}"
    with cluster:
        make_key(cluster[0].control)
        with ThreadPoolExecutor(len(ports)) as threads:  # a node's first request starts its gateway process
            list(threads.map(lambda port: send(port, "GET", "/"), ports))
        yield cluster, ports


def make_key(control: Path, access: str = ACCESS, role: str = "admin", bucket: str = "") -> None:
    """Create an access key, by default the one that `S3Client` signs with."""
    key = {"role": role, "access_key": access, "secret_key": SECRET, "bucket": bucket}
    with NodeClient(str(control)) as client:
        try:
            send_raw(client, "KEYS", body={"do": "create-restricted", **key})
        except (errors.ProtocolError, errors.UsageError):  # the early releases in tests/released
            send_raw(client, "KEYS", body={"do": "new", **key})


class S3Response(NamedTuple):
    """An HTTP response."""

    status: int
    headers: HTTPMessage
    body: bytes

    def texts(self, name: str) -> list[str]:
        """Return the text of all XML elements whose tag ends with `name`."""
        return [item.text or "" for item in ElementTree.fromstring(self.body).iter() if item.tag.endswith(name)]

    @property
    def outcome(self) -> tuple[int, str]:
        """The status and the S3 error code, if any."""
        return self.status, next(iter(self.texts("Code")), "") if self.body.startswith(b"<?xml") else ""


class S3Client:
    """An S3 client that sends its requests to several nodes in round-robin order."""

    def __init__(self, ports: list[int], secret: str = SECRET, access: str = ACCESS, timeout_s: float = 30) -> None:
        self._timeout_s = timeout_s
        self._ports = itertools.cycle(ports)
        self._secret = secret
        self._access = access

    def __call__(self, method: str, path: str, body: bytes = b"", query: Mapping[str, str] = {},
                 headers: Mapping[str, str] = {}) -> S3Response:
        """Send a signed request. `path` is not yet percent-encoded."""
        port = next(self._ports)
        fields = self.sign(port, method, path, hashlib.sha256(body).hexdigest(), query, headers)
        return send(port, method, f"{quote(path)}?{_encode(query)}", body, fields, self._timeout_s)

    def sign(self, port: int, method: str, path: str, payload: str = UNSIGNED_PAYLOAD, query: Mapping[str, str] = {},
             headers: Mapping[str, str] = {}) -> dict[str, str]:
        """Return the headers of a signed request. `payload` is the body's SHA-256."""
        now = time.strftime("%Y%m%dT%H%M%SZ", time.gmtime())
        fields = {"host": f"127.0.0.1:{port}", "x-amz-content-sha256": payload, "x-amz-date": now,
                  **{name.lower(): value for name, value in headers.items()}}
        names = ";".join(sorted(fields))
        signature = self._sign(method, path, query, fields, fields["x-amz-content-sha256"])
        fields["authorization"] = (
            f"AWS4-HMAC-SHA256 Credential={self._access}/{_scope(now)},SignedHeaders={names},Signature={signature}")
        return fields

    def signed_url(self, method: str, path: str, expires_s: int = 60, query: Mapping[str, str] = {}) -> tuple[int, str]:
        """Return the port and target of a presigned request."""
        now, port = time.strftime("%Y%m%dT%H%M%SZ", time.gmtime()), next(self._ports)
        query = {"X-Amz-Algorithm": "AWS4-HMAC-SHA256", "X-Amz-Credential": f"{self._access}/{_scope(now)}",
                 "X-Amz-Date": now, "X-Amz-Expires": str(expires_s), "X-Amz-SignedHeaders": "host", **query}
        signature = self._sign(method, path, query, {"host": f"127.0.0.1:{port}"}, UNSIGNED_PAYLOAD)
        return port, f"{quote(path)}?{_encode({**query, 'X-Amz-Signature': signature})}"

    def _sign(self, method: str, path: str, query: Mapping[str, str], fields: Mapping[str, str], payload: str) -> str:
        now = fields.get("x-amz-date") or query["X-Amz-Date"]
        lines = [f"{name}:{re.sub(_BLANKS, ' ', fields[name]).strip(' ')}" for name in sorted(fields)]
        request = "\n".join([method, quote(path), _encode(query), *lines, "", ";".join(sorted(fields)), payload])
        digest = hashlib.sha256(request.encode("latin-1")).hexdigest()
        key = b"AWS4" + self._secret.encode()
        for part in (*_scope(now).split("/"),
                     f"AWS4-HMAC-SHA256\n{now}\n{_scope(now)}\n{digest}"):
            key = hmac.digest(key, part.encode(), "sha256")
        return key.hex()


def send(
    port: int, method: str, target: str, body: bytes = b"", headers: Mapping[str, str] = {}, timeout_s: float = 30
) -> S3Response:
    """Send one request to a node, without signing or encoding it."""
    with contextlib.closing(http.client.HTTPConnection("127.0.0.1", port, timeout=timeout_s)) as connection:
        connection.request(method, target, body, dict(headers))
        response = connection.getresponse()
        return S3Response(response.status, response.headers, response.read())


def post_form(port: int, target: str, fields: Mapping[str, str], content: bytes = b"content",
              headers: Mapping[str, str] = {}) -> S3Response:
    """Upload with a multipart form POST, as a browser does."""
    parts = [(name, value.encode(errors="surrogateescape")) for name, value in fields.items()] + [("file", content)]
    body = b"".join(
        b'--BOUNDARY\r\nContent-Disposition: form-data; name="%b"\r\n\r\n%b\r\n' % (name.encode(), value)
        for name, value in parts
    )
    headers = {"Content-Type": "multipart/form-data; boundary=BOUNDARY", **headers}
    return send(port, "POST", target, body + b"--BOUNDARY--\r\n", headers)


def _scope(now: str) -> str:
    return f"{now[:8]}/p2pfs/s3/aws4_request"


def _encode(query: Mapping[str, str]) -> str:
    return urlencode(sorted(query.items()), quote_via=quote, safe="")
