"""Uploads over a connection that the test controls."""

import base64
import contextlib
import http.client
import os
import socket
import ssl
from collections.abc import Mapping
from pathlib import Path

from devtools.harness.cluster import Node, wait_until
from devtools.harness.s3 import S3Client, S3Response
from p2pfs.formats.checksums import HASHES


def port_of(node: Node) -> int:
    return int(node.options["s3.listen"].rpartition(":")[2])


class Uploader:
    """One connection, on which a test sends requests in pieces."""

    def __init__(self, node: Node, context: ssl.SSLContext | None = None) -> None:
        self._port = port_of(node)
        self.sock = socket.create_connection(("127.0.0.1", self._port), 30)
        if context:
            self.sock = context.wrap_socket(self.sock, server_hostname="127.0.0.1")
        self._file = self.sock.makefile("rb")

    def head(
        self, method: str, key: str, size: int = 0, headers: Mapping[str, str] = {}, query: Mapping[str, str] = {}
    ) -> bytes:
        fields = S3Client([]).sign(self._port, method, f"/bucket/{key}", query=query, headers=headers)
        target = f"/bucket/{key}?{'&'.join(map('='.join, query.items()))}"
        lines = [f"{method} {target} HTTP/1.1", f"content-length: {size}", *map(": ".join, fields.items()), "", ""]
        return "\r\n".join(lines).encode()

    def response(self) -> S3Response:
        status, headers = int(self._file.readline().split()[1]), http.client.parse_headers(self._file)
        return S3Response(status, headers, self._file.read(int(headers.get("content-length", 0))))

    def request(self, method: str, key: str, body: bytes = b"", headers: Mapping[str, str] = {}) -> S3Response:
        self.sock.sendall(self.head(method, key, len(body), headers) + body)
        return self.response()

    def is_held_by(self, node: Node) -> bool:
        """Return whether the node's own process has the other end of this connection."""
        assert node.process is not None
        ends = [f"0100007F:{port:04X}" for port in (self._port, self.sock.getsockname()[1])]
        rows = [line.split() for line in Path("/proc/net/tcp").read_text().splitlines()]
        wanted, links = {f"socket:[{row[9]}]" for row in rows if row[1:3] == ends}, set()
        for path in Path(f"/proc/{node.process.pid}/fd").iterdir():
            with contextlib.suppress(FileNotFoundError):
                links.add(os.readlink(path))
        return bool(wanted & links)

    def begin(self, node: Node, key: str, size: int, start: bytes) -> None:
        self.sock.sendall(self.head("PUT", key, size) + start)
        wait_until(lambda: self.is_held_by(node), 30, "the node has the connection")

    def close(self) -> None:
        self._file.close()
        self.sock.close()


def checksum(algorithm: str, data: bytes) -> str:
    hasher = HASHES[algorithm]()
    hasher.update(data)
    return base64.b64encode(hasher.digest()).decode()
