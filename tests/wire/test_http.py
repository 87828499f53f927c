"""Tests the gateway's HTTP server: request validation, response framing, and the cost of slow clients."""

import contextlib
import hashlib
import http.client
import select
import socket
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from devtools.harness.cluster import wait_until
from devtools.harness.slow_clients import Transfer

MIB = 1024 * 1024
BLOCK = bytes(range(256)) * 4096
NEXT = b"GET /echo HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n"
FIN_WAIT1 = "04"
EMPTY_SHA256 = hashlib.sha256().hexdigest().encode()


@pytest.fixture(scope="module")
def port() -> Iterator[int]:
    command = [sys.executable, str(Path(__file__).with_name("http_program.py"))]
    root = str(Path(__file__).parents[2])
    with subprocess.Popen(command, stdout=subprocess.PIPE, env={"PYTHONPATH": root}) as process:
        assert process.stdout is not None
        yield int(process.stdout.readline())
        process.terminate()
        assert process.wait(20) == 0


def exchange(port: int, *chunks: bytes) -> bytes:
    """Send the data and return all that is received until EOF, followed by b"reset" if the connection was reset."""
    with socket.create_connection(("127.0.0.1", port), 20) as sock:
        for chunk in chunks:
            sock.sendall(chunk)
        response = bytearray()
        try:
            while piece := sock.recv(65536):
                response += piece
        except ConnectionResetError:
            response += b"reset"
        return bytes(response)


def post(*fields: bytes, body: bytes = b"") -> bytes:
    return b"\r\n".join([b"POST /echo HTTP/1.1", b"Host: x", *fields, b"", body])


@pytest.mark.parametrize(("fields", "why"), [
    ([b"Content-Length: 3", b"Content-Length: 3"], b"Duplicate"),
    ([b"Content-Length: 3", b"Transfer-Encoding: chunked"], b"can't be present"),
    ([b"Transfer-Encoding: gzip, chunked"], b"chunked"),
    ([b"Content-Length: +3"], b"Invalid"),
    ([b"X-%d: y" % number for number in range(10_000)], b"too long"),
    ([b"X: " + b"y" * 100_000], b""),
])
def test_oversized_or_ambiguous_head_is_rejected(port: int, fields: list[bytes], why: bytes) -> None:
    response = exchange(port, post(*fields, body=b"abc"), NEXT)
    assert response.startswith(b"HTTP/1.1 400") and why in response
    assert response.count(b"HTTP/1.1") == 1, "what follows must not be taken for a request"


@pytest.mark.parametrize("head", [
    b"GET /echo HTTP/1.1", b"GET /echo HTTP/1.1\r\nHost: x\r\nHost: x", b"GET /echo HTTP/1.0\r\nHost: x\r\nHost:",
    b"GET /echo HTTP/1.1\r\nHost: x/y", b"GET /echo HTTP/1.1\r\nHost: a@x", b"GET /echo HTTP/1.1\r\nHost: x:y",
    b"GET /echo HTTP/1.1\r\nHost : x", b"GET /echo HTTP/1.1\nHost: x", b"GET /echo HTTP/1.1\r\nHost: x\nA: b",
    b"GET /echo HTTP/1.1\r\nHost: x\r\nA: b\r\n c", b"GET /echo HTTP/1.1\r\nHost: x\r\nA: b\rc",
    b"GET /echo HTTP/1.1\r\nHost: x\r\nA: b\0", b"GET * HTTP/1.1\r\nHost: x", b"GET ftp://x/echo HTTP/1.1\r\nHost: x",
    b"GET http://a@x/echo HTTP/1.1\r\nHost: x", b"POST /echo HTTP/1.0\r\nTransfer-Encoding: chunked",
])
def test_a_head_against_rfc_9112_is_refused(port: int, head: bytes) -> None:
    response = exchange(port, head + b"\r\n\r\n", NEXT)
    assert response.startswith(b"HTTP/1.1 400") and response.count(b"\r\n\r\n") == 1


@pytest.mark.parametrize(("head", "seen"), [
    (b"GET /host HTTP/1.1\r\nHost: [::1]:80 \t", b"[::1]:80 /host"),
    (b"GET /host HTTP/1.1\r\nHost: a_b.example", b"a_b.example /host"),
    (b"GET http://y:81/host?a=/b HTTP/1.1\r\nHost: x", b"y:81 /host?a=/b"),
    (b"GET http://x:80/host HTTP/1.1\r\nHost: x", b"x /host"),
])
def test_the_host_of_a_request(port: int, head: bytes, seen: bytes) -> None:
    assert exchange(port, head + b"\r\nConnection: close\r\n\r\n").endswith(b"\r\n\r\n" + seen)


@pytest.mark.parametrize("body", [
    b"3\nabc\r\n0\r\n\r\n", b"3\r\nabc\n0\r\n\r\n", b"3\r\nabc\r\n0\n\r\n", b"3\r\nabc\r\n0\r\n\n",
    b"3;a\rb\r\nabc\r\n0\r\n\r\n", b"3\r\nabc\r\n0\r\nA: b\n\r\n", b"3\r\nabc\r\n0\r\nGET / HTTP/1.1\r\n\r\n",
    b"3;" + b"a" * 2000 + b"\r\nabc\r\n0\r\n\r\n",
])
def test_malformed_chunked_body_is_rejected(port: int, body: bytes) -> None:
    response = exchange(port, post(b"Transfer-Encoding: chunked", body=body), NEXT)
    assert b"200 OK" not in response and response.count(b"HTTP/1.1") == 1


def test_chunk_extensions_and_trailers_are_skipped(port: int) -> None:
    body = b"00000000000000003 ; a=b\r\nabc\r\n0\r\nA: b\r\n\r\n"
    response = exchange(port, post(b"Transfer-Encoding: chunked", body=body), NEXT)
    assert hashlib.sha256(b"abc").hexdigest().encode() in response and response.endswith(EMPTY_SHA256)


def test_any_header_of_the_application_is_sent_on_one_line(port: int) -> None:
    lines = exchange(port, NEXT.replace(b"/echo", b"/headers")).split(b"\r\n")
    assert lines[:6] == [
        b"HTTP/1.1 200 OK", b"Content-Length: 0", b"A: a  B: b c d", "C: Łódź ?".encode(), b"D: \xe9\tx",
        b"%C5%82%0D%0A%3A: e",
    ]


def test_100_continue_is_sent_for_an_empty_body_but_not_to_http_1_0(port: int) -> None:
    response = exchange(port, post(b"Content-Length: 0", b"Expect: 100-continue"), NEXT)
    assert response.startswith(b"HTTP/1.1 100 Continue\r\n\r\nHTTP/1.1 200") and response.count(b"Continue") == 1
    old = post(b"Content-Length: 3", b"Expect: 100-continue", body=b"abc").replace(b"1.1", b"1.0")
    assert exchange(port, old).startswith(b"HTTP/1.1 200")


@pytest.mark.trouble
def test_incomplete_head_times_out(port: int) -> None:
    began = time.monotonic()
    assert exchange(port, b"GET /echo HTTP/1.1\r\nHost: ") == b""
    assert 0.9 < time.monotonic() - began < 15
    with socket.create_connection(("127.0.0.1", port), 20) as sock, contextlib.suppress(ConnectionError):
        while time.monotonic() - began < 30:
            sock.sendall(b"\r\n" * 1000)  # some clients send one between requests
    assert time.monotonic() - began < 30


@pytest.mark.parametrize(("limit", "request_bytes"), [
    ("server.IDLE_S", b""), ("receiving.STALL_S", post(b"Content-Length: 9", body=b"abc")),
    ("sending.STALL_S", b"GET /pour/1000000000 HTTP/1.1\r\nHost: x\r\n\r\n"),
])
def test_inactive_client_is_disconnected(port: int, limit: str, request_bytes: bytes) -> None:
    def set_limit(value: str) -> str:
        return exchange(port, NEXT.replace(b"/echo", f"/limit/{limit}/{value}".encode())).split(b"\r\n\r\n")[1].decode()

    before = set_limit("0.2")
    try:
        with socket.create_connection(("127.0.0.1", port), 20) as sock:
            sock.sendall(request_bytes)
            end = select.poll()
            end.register(sock, select.POLLRDHUP)
            assert end.poll(20_000), "the server closes"
    finally:
        set_limit(before)


def test_a_connection_stays_open_while_the_end_of_its_response_is_unsent(port: int) -> None:
    """The kernel would soon give up on a closed socket whose reader pauses."""
    def server_inode(client_port: int) -> list[str]:
        rows = [line.split() for line in Path("/proc/net/tcp").read_text().splitlines()[1:]]
        return [it[9] for it in rows if it[1:4] == [f"0100007F:{port:04X}", f"0100007F:{client_port:04X}", FIN_WAIT1]]

    with socket.socket() as sock:
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
        sock.connect(("127.0.0.1", port))
        sock.sendall(NEXT.replace(b"/echo", b"/pour/40000"))
        assert wait_until(lambda: server_inode(sock.getsockname()[1]), 20, "the response has ended") != ["0"]
        with sock.makefile("rb") as response:
            assert response.read().endswith(BLOCK[:40000])


def test_an_excess_connection_replaces_the_oldest_idle_one(port: int) -> None:
    small = int(exchange(port, NEXT.replace(b"/echo", b"/small")).split(b"\r\n\r\n")[1])
    with contextlib.ExitStack() as stack:
        socks = [stack.enter_context(socket.create_connection(("127.0.0.1", small), 20)) for _ in range(2)]
        socks[0].sendall(post(b"Content-Length: 3", b"Expect: 100-continue"))
        assert socks[0].recv(100).startswith(b"HTTP/1.1 100 ")
        assert exchange(small, NEXT).startswith(b"HTTP/1.1 200")
        assert socks[1].recv(100) == b""
        socks[0].sendall(b"abc")
        assert socks[0].recv(100).startswith(b"HTTP/1.1 200")


def test_a_refused_body_is_not_the_next_request(port: int) -> None:
    short = b"PUT /refuse HTTP/1.1\r\nHost: x\r\nContent-Length: 50\r\n\r\n" + NEXT
    assert len(NEXT) == 50
    assert exchange(port, short, NEXT).endswith(b"\r\n\r\n" + EMPTY_SHA256), "a short one is read away"
    long = b"PUT /refuse HTTP/1.1\r\nHost: x\r\nContent-Length: 9000000\r\n\r\n" + NEXT
    response = exchange(port, long, NEXT, bytes(3 * MIB))
    assert b"Connection: close" in response and response.endswith(b"\r\n\r\nno") and response.count(b"HTTP/1.1") == 1


@pytest.mark.parametrize("expect", [b"100-continue", b"100-Continue"])
def test_expect_continue_is_answered_at_once(port: int, expect: bytes) -> None:
    with socket.create_connection(("127.0.0.1", port), 20) as sock:
        sock.sendall(post(b"Content-Length: 3", b"Expect: " + expect))
        assert sock.recv(100).startswith(b"HTTP/1.1 100 ")
        sock.sendall(b"abc")
        assert hashlib.sha256(b"abc").hexdigest().encode() in sock.recv(1000)
    refused = exchange(port, b"PUT /refuse HTTP/1.1\r\nHost: x\r\nContent-Length: 3\r\nExpect: " + expect + b"\r\n\r\n")
    assert refused.startswith(b"HTTP/1.1 403") and b"Connection: close" in refused


def test_bodies_come_whole_with_and_without_a_length(port: int) -> None:
    client = http.client.HTTPConnection("127.0.0.1", port, timeout=20)
    for options in ({"body": BLOCK}, {"body": iter([BLOCK]), "encode_chunked": True,
                                      "headers": {"Transfer-Encoding": "chunked"}}):
        client.request("POST", "/echo", **options)  # type: ignore[arg-type]
        assert client.getresponse().read().decode() == hashlib.sha256(BLOCK).hexdigest()
    client.request("HEAD", "/pour/5000000")
    response = client.getresponse()
    assert response.getheader("Content-Length") == "5000000" and not response.read()
    client.request("GET", "/pour/5000001")
    assert client.getresponse().read() == BLOCK * 4 + BLOCK[: 5000001 - 4 * MIB]


@pytest.mark.parametrize("request_line", [
    b"GET /fail/4194304 HTTP/1.1", b"GET /stream/fail HTTP/1.1", b"GET /stream/fail HTTP/1.0",
])
def test_failed_response_resets_connection(port: int, request_line: bytes) -> None:
    response = exchange(port, request_line + b"\r\nHost: x\r\n\r\n")
    assert response.startswith(b"HTTP/1.1 200") and not response.endswith(b"\r\n0\r\n\r\n")
    assert response.endswith(b"reset"), "in HTTP/1.0 the end of the connection is the end of the file"


@pytest.mark.trouble
def test_slow_clients_cost_no_memory_and_hold_up_nobody(port: int) -> None:
    before = int(exchange(port, NEXT.replace(b"/echo", b"/memory")).split(b"\r\n\r\n")[1])
    request = b"GET /pour/1000000000 HTTP/1.1\r\nHost: x\r\n\r\n"
    slow = [socket.create_connection(("127.0.0.1", port), 20) for _ in range(200)]
    try:
        for sock in slow:
            sock.sendall(request)
        began = time.monotonic()
        assert exchange(port, NEXT.replace(b"/echo", b"/pour/3000000")).endswith(BLOCK[: 3000000 - 2 * MIB])
        assert time.monotonic() - began < 20, "all turns are taken by clients that take nothing"
        after = int(exchange(port, NEXT.replace(b"/echo", b"/memory")).split(b"\r\n\r\n")[1])
        assert after - before < 64 * MIB
    finally:
        for sock in slow:
            sock.close()


@pytest.mark.trouble
def test_documents_for_slow_clients_wait_in_the_spool(port: int) -> None:
    before = int(exchange(port, NEXT.replace(b"/echo", b"/memory")).split(b"\r\n\r\n")[1])
    with contextlib.ExitStack() as stack:
        transfers = []
        for number in range(150):
            transfer = Transfer(port, "GET", f"/document/{number}", {}, BLOCK + b"%d" % number)
            transfers.append(stack.enter_context(contextlib.closing(transfer)))
            transfer.move(1)
        assert int(exchange(port, NEXT.replace(b"/echo", b"/memory")).split(b"\r\n\r\n")[1]) - before < 48 * MIB
        for transfer in transfers:
            transfer.finish()
