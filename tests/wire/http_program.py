"""Runs the gateway's HTTP server with a small application, as a subprocess of test_http.py."""

import p2pfs.patched  # noqa: F401, I001 - before all else

import hashlib
import resource
import signal
import socket
import tempfile
from collections.abc import Iterator
from typing import Any

from p2pfs import errors, green
from p2pfs.gateway.http import parser, streaming, server
from p2pfs.net.pacing import receiving, sending
from p2pfs.gateway.http.threads_and_buffers import SPOOL

MIB = 1024 * 1024
BLOCK = bytes(range(256)) * 4096


def content(start: int, length: int) -> Iterator[bytes]:
    """Yield a range of an endless file, at most 1 MiB at a time."""
    end = start + length
    while start < end:
        stop = min(end, (start // MIB + 1) * MIB)
        yield BLOCK[start % MIB : stop - start + start % MIB]
        start = stop


def failing(start: int, length: int) -> Iterator[bytes]:
    yield from content(start, length // 2)
    raise errors.NotFound("the rest is gone")


def application(environ: dict[str, Any], start_response: Any) -> Any:
    action, _, number = environ["PATH_INFO"][1:].partition("/")
    if action == "refuse":
        start_response("403 Forbidden", [("Content-Length", "2")])
        return [b"no"]
    if action == "headers":
        start_response("200 OK", [
            ("Content-Length", "0"), ("A", "a\r\nB: b\0c\rd"), ("C", "Łódź \udcff"), ("D", "\xe9\tx"), ("ł\r\n:", "e"),
        ])
        return []
    if action == "host":
        text = f"{environ['HTTP_HOST']} {environ['RAW_URI']}".encode()
    elif action == "memory":
        text = str(resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * 1024).encode()
    elif action == "document":
        text = BLOCK + number.encode()
    elif action == "small":
        text = str(small.getsockname()[1]).encode()
    elif action == "limit":
        name, _, value = number.partition("/")
        module, _, name = name.partition(".")
        module = {"server": server, "sending": sending, "receiving": receiving}[module]
        text = str(getattr(module, name)).encode()
        setattr(module, name, float(value))
    elif action in ("pour", "fail"):
        start_response("200 OK", [("Content-Length", number)])
        return streaming.RangeBody(content if action == "pour" else failing, 0, int(number))
    elif action == "stream":
        start_response("200 OK", [])
        return (failing if number == "fail" else content)(0, 3 * MIB)
    else:
        digest = hashlib.sha256()
        while piece := environ["wsgi.input"].read(65536):
            digest.update(piece)
        text = digest.hexdigest().encode()
    start_response("200 OK", [("Content-Length", str(len(text)))])
    return [text]


parser.HEAD_S = 1.0
SPOOL.limits = SPOOL.limits._replace(memory=8 * MIB, directory=tempfile.gettempdir(), disk=1024 * MIB)
listener = socket.create_server(("127.0.0.1", 0), backlog=1024)
http_server = server.HttpServer(listener, application)
http_server.start()
server.MAX_CONNECTIONS = 2
small = socket.create_server(("127.0.0.1", 0))
server.HttpServer(small, application).start()
print(listener.getsockname()[1], flush=True)
stopped = green.Event()
green.on_signal(signal.SIGTERM, stopped.set)
stopped.wait()
http_server.drain()
