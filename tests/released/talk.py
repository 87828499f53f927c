"""Sends requests to a node by CLI, control socket, HTTP, S3 and as a member, and converts the responses to JSON.

It implements the wire protocol itself, so that recorded requests are always replayed with the same bytes.
"""

import contextlib
import hashlib
import http.client
import json
import os
import shlex
import socket
import ssl
import subprocess
import tempfile
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any
from urllib.parse import parse_qsl, quote
from xml.etree import ElementTree

from devtools.harness.cluster import Node
from devtools.harness.s3 import S3Client, send

Command = Callable[..., "subprocess.CompletedProcess[str]"]
"""Runs `p2pfs-cli` with these arguments."""
WAIT_S = 60.0
WITH_FILE = (b"FD ", b"FETCH ")
"""Request lines that are sent with a file descriptor."""
ME = "m" * 32
"""Placeholder for the member's id in a request."""
READER = "reader"
"""An access key that may read one bucket."""
CONTENT_PATHS = ("/api/v1/", "/ipfs/", "/pins/")
"""Paths whose responses programs parse. For other paths, HTML and error texts, only status and media type are kept."""
HTTP_HEADERS = ("accept-ranges", "allow", "content-disposition", "content-type", "etag", "location", "x-ipfs-path")
PROGRESS = (b'{"bytes":', b'{"phase":')
"""Prefixes of progress reports, which depend on timing."""
MAX_TEXT_BYTES = 4096
VOLATILE_HEADERS = frozenset({"connection", "content-length", "date", "server", "x-amz-id-2", "x-amz-request-id"})
"""Headers that differ between responses."""
VOLATILE_FIELDS = frozenset({
    "Message", "RequestId", "address", "addresses", "advice", "applied", "audit", "buffers_in_use", "created",
    "expires", "free", "free_bytes", "health", "held_up", "id", "incarnation", "instance", "is_current", "is_done_once",
    "last_seen", "live_blocks", "live_bytes", "memory_bytes", "message", "next", "oldest_scrub_s", "reasons", "release",
    "rows", "rtt_ms", "scrub", "seconds", "time_ms", "token", "until", "uptime_s", "used", "used_bytes", "verdict",
    "version", "workers", "zone",
})
"""Fields that depend on the time, the version or the machine. Only their type is compared."""
RETIRED_FIELDS = frozenset({"batches_any_size"})
"""Fields that the last release sends, but does not read."""


class NodeSession:
    """Connections to one node, for each kind of caller."""

    def __init__(
        self, command: Command, node: Node, context: ssl.SSLContext, id: str, s3_port: int, http_port: int
    ) -> None:
        """`context` and `id` are those of a member."""
        self._command = command
        self._s3_port, self._http_port = s3_port, http_port
        self._token = node.folder / "token"
        self._id = id
        local = socket.socket(socket.AF_UNIX)
        local.connect(str(node.control))
        host, _, port = node.address.rpartition(":")
        member = context.wrap_socket(socket.create_connection((host, int(port))))
        self._sockets = {"client": local, "member": member}
        for sock in self._sockets.values():
            sock.settimeout(WAIT_S)

    def close(self) -> None:
        """Close the connections."""
        for sock in self._sockets.values():
            sock.close()

    def request(self, caller: str, text: str) -> list[Any]:
        """Send a request as "command", "client", "member", "s3" or "http", and return the response. A second word in
        `caller` selects the credentials.
        """
        if caller == "command":
            done = self._command(*shlex.split(text))
            # the errors that --json prints
            failures = [line for line in done.stderr.splitlines() if line.startswith("{")]
            return [done.returncode, *(normalize(line.encode()) for line in [*done.stdout.splitlines(), *failures])]
        if caller.startswith("s3"):
            return self._request_s3(caller, text)
        if caller.startswith("http"):
            return self._request_http(caller, text)
        with tempfile.TemporaryFile() as file:
            file.write(b"passed along")
            file.seek(0)
            for line in text.replace(ME, self._id).encode("latin-1").splitlines(keepends=True):
                if line.startswith(WITH_FILE):
                    socket.send_fds(self._sockets[caller], [line], [file.fileno()])
                else:
                    self._sockets[caller].sendall(line)
            response = self._read_response(self._sockets[caller])
            if text.startswith("FETCH"):
                response.append(normalize(os.pread(file.fileno(), MAX_TEXT_BYTES, 0)))
        return response

    def _request_http(self, caller: str, text: str) -> list[Any]:
        """Return status, headers and body. The request body follows the first line of `text`."""
        line, _, body = text.partition("\n")
        method, target = line.split()
        headers = {"Authorization": f"Bearer {self._token.read_text()}"} if caller == "http" else {}
        with contextlib.closing(http.client.HTTPConnection("127.0.0.1", self._http_port, timeout=WAIT_S)) as connection:
            connection.request(method, target, body.encode(), headers)
            response = connection.getresponse()
            kind = response.headers.get_content_type()
            is_prose = kind == "text/html" or (kind == "text/plain" and response.status >= 400)
            is_progress = response.status == 202
            if not target.startswith(CONTENT_PATHS) or is_prose or is_progress or target.endswith("openapi.json"):
                return [response.status, kind]
            stable_headers = {name: response.headers[name] for name in HTTP_HEADERS if name in response.headers}
            content = response.read()
        return [
            response.status, stable_headers, json.loads(content) if kind == "application/json" else normalize(content)
        ]

    def _request_s3(self, caller: str, text: str) -> list[Any]:
        """Return status, headers and body."""
        method, _, target = text.partition(" ")
        path, _, query = target.partition("?")
        if caller == "s3 anonymous":
            response = send(self._s3_port, method, f"{quote(path)}?{query}")
        else:
            client = S3Client([self._s3_port], access=READER) if caller == "s3 reader" else S3Client([self._s3_port])
            response = client(method, path, query=dict(parse_qsl(query, keep_blank_values=True)))
        headers = {name.lower(): value for name, value in response.headers.items()}
        stable_headers = {name: value for name, value in headers.items() if name not in VOLATILE_HEADERS}
        if response.body.startswith(b"<?xml"):
            return [response.status, stable_headers, xml_to_json(ElementTree.fromstring(response.body))]
        return [response.status, stable_headers, normalize(response.body)]

    @staticmethod
    def _read_response(sock: socket.socket) -> list[Any]:
        """Return the concatenated parts and the final body, or the error token."""
        parts = b""
        with sock.makefile("rb") as stream:
            while True:
                kind, _, rest = stream.readline().decode().strip().partition(" ")
                assert kind in ("PART", "OK", "ERR"), f"no reply: {kind} {rest}"
                if kind == "ERR":
                    return [f"ERR {rest.split()[0]}"]
                body = stream.read(int(rest))
                if kind == "OK":
                    return [normalize(parts), normalize(body)]
                if not body.startswith(PROGRESS):
                    parts += body


def normalize(body: bytes) -> Any:
    """Return parsed JSON, short text unchanged, or the hash of anything else."""
    try:
        text = body.decode("ascii")
        if text.startswith(("{", "[")):
            rows = [json.loads(line) for line in text.splitlines()]
            return rows[0] if len(rows) == 1 else rows
        if len(text) <= MAX_TEXT_BYTES:
            return text
    except ValueError:
        pass
    return f"sha256:{hashlib.sha256(body).hexdigest()}"


def xml_to_json(element: ElementTree.Element) -> Any:
    """Return an XML element's text, or its children grouped by name."""
    children: dict[str, list[Any]] = {}
    for child in element:
        children.setdefault(child.tag.rpartition("}")[2], []).append(xml_to_json(child))
    return children or element.text


def differences(before: Any, now: Any, where: str = "") -> Iterator[str]:
    """Yield the differences that would break a reader of `before`. Objects may gain fields."""
    if where.rpartition(".")[2] in VOLATILE_FIELDS:
        if before is not None and type(before) is not type(now):
            yield f"{where}: {before!r} was {type(before).__name__}, {now!r} is not"
    elif isinstance(before, dict) and isinstance(now, dict):
        for name, value in before.items():
            if name in now:
                yield from differences(value, now[name], f"{where}.{name}")
            elif name not in RETIRED_FIELDS:
                yield f"{where}.{name} is gone"
    elif isinstance(before, list) and isinstance(now, list) and len(before) == len(now):
        for number, pair in enumerate(zip(before, now, strict=True)):
            yield from differences(*pair, f"{where}[{number}]")
    elif before != now:
        yield f"{where}: was {before!r}, is {now!r}"


def content(path: Path, *, is_preserved: bool = False) -> str:
    """Hash a tree's names, bytes and link targets, and also its modes and times if `is_preserved`."""
    digest = hashlib.sha256()
    for entry in [path, *sorted(path.rglob("*"))]:
        data = os.readlink(entry).encode() if entry.is_symlink() else b"" if entry.is_dir() else entry.read_bytes()
        digest.update(f"{entry.relative_to(path)} {entry.is_symlink()} {entry.is_dir()} {len(data)} ".encode() + data)
        if is_preserved:
            digest.update(f"{entry.lstat().st_mode:o} {entry.lstat().st_mtime_ns} ".encode())
    return digest.hexdigest()
