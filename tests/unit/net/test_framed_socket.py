"""Lines, bodies, descriptors and deadlines of one connection."""

import contextlib
import os
import random
import socket
import struct
import tempfile
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from p2pfs import errors
from p2pfs.net import framed_socket as stream_module
from p2pfs.net.framed_socket import MAX_DESCRIPTORS, Stream
from p2pfs.net.timeouts import TimeLimits
from p2pfs.protocol import wire
from tests.sockets import IS_GREEN, SHORT, ScriptedSocket, Task, stream_pair

KINDS = ["tcp", "unix", "tls"]
SLOW = TimeLimits(send_stall_s=0.2)
WAIT_S = 60.0


@pytest.fixture(params=KINDS)
def pair(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[tuple[Stream, Stream]]:
    with stream_pair(request.param, tmp_path) as streams:
        yield streams


@pytest.fixture(params=KINDS)
def short_pair(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[tuple[Stream, Stream]]:
    with stream_pair(request.param, tmp_path, SHORT) as streams:
        yield streams


@contextlib.contextmanager
def raw_pair(limits: TimeLimits | None = None) -> Iterator[tuple[socket.socket, Stream]]:
    """Yield a raw socket and the stream at its other end."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        raw = socket.create_connection(listener.getsockname(), timeout=WAIT_S)
        sock, _ = listener.accept()
    with raw, contextlib.closing(Stream(sock, "the other", limits)) as stream:
        yield raw, stream


# --- delivery ----------------------------------------------------------------------------------------

def test_lines_and_bodies_arrive_in_order(pair: tuple[Stream, Stream]) -> None:
    left, right = pair
    small, large, records = b"s" * 1000, random.Random(1).randbytes(wire.MAX_BLOCK), b"R\r\n" * 30_000

    def send() -> None:
        left.send(b"A 1000\r\n", small)
        left.send(b"B\r\n")
        left.send(b"C\r\n", memoryview(large), small)
        left.send(records)

    task = Task(send)
    assert right.read_line(WAIT_S) == b"A 1000\r\n"
    assert right.read_body(1000) == small
    assert right.read_line(WAIT_S) == b"B\r\n"
    assert right.read_line(WAIT_S) == b"C\r\n"
    body = bytearray(len(large))
    right.read_into(memoryview(body))
    assert body == large
    right.skip(900)
    assert right.read_body(100) == small[:100]
    assert right.read_body(len(records)) == records
    task.result()
    assert left.read_body(0) == b""


LINES = st.binary(max_size=40).map(lambda raw: raw.replace(b"\n", b""))


@given(
    messages=st.lists(st.tuples(LINES, st.binary(max_size=300)), max_size=8),
    cuts=st.lists(st.integers(1, 97), min_size=1, max_size=20),
)
def test_result_is_independent_of_read_boundaries(messages: list[tuple[bytes, bytes]], cuts: list[int]) -> None:
    data = b"".join(line + b"\n" + body for line, body in messages)
    stream = Stream(ScriptedSocket(data, cuts), "script")  # type: ignore[arg-type]
    for line, body in messages:
        assert stream.read_line(WAIT_S) == line + b"\n"
        assert stream.read_body(len(body)) == body
    assert stream.read_line(WAIT_S) == b""


@pytest.mark.skipif(not IS_GREEN, reason="native threads may not share a TLS stream")
def test_both_directions_at_once_by_tls(tmp_path: Path) -> None:
    data = random.Random(2).randbytes(4 * wire.MAX_BLOCK)
    with stream_pair("tls", tmp_path) as (left, right):
        tasks = [Task(stream.send, b"", data) for stream in (left, right)]
        reads = [Task(stream.read_body, len(data)) for stream in (left, right)]
        assert [read.result() == data for read in reads] == [True, True]
        for task in tasks:
            task.result()


# --- errors ------------------------------------------------------------------------------------------

def test_eof_between_lines_is_no_error(pair: tuple[Stream, Stream]) -> None:
    left, right = pair
    left.send(b"A\r\n")
    left.close()
    left.close()
    assert right.read_line(WAIT_S) == b"A\r\n"
    assert right.read_line(WAIT_S) == b""


@pytest.mark.parametrize(("read", "what"), [
    (lambda stream: stream.read_line(WAIT_S), "in the middle of a line"),
    (lambda stream: stream.read_body(9), "6 bytes early"),
])
def test_eof_within_line_or_body_is_an_error(read: Callable[[Stream], bytes], what: str) -> None:
    with raw_pair() as (raw, stream):
        raw.sendall(b"abc")
        raw.shutdown(socket.SHUT_WR)
        with pytest.raises(errors.Unreachable, match=f"the other closed the connection {what}"):
            read(stream)
        assert stream.is_gone


def test_a_reset_is_unreachable() -> None:
    with raw_pair() as (raw, stream):
        raw.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        raw.close()
        with pytest.raises(errors.Unreachable, match="the connection to the other broke"):
            stream.read_line(WAIT_S)
        with pytest.raises(errors.Unreachable, match="the connection to the other broke"):
            stream.send(b"A\r\n")


def test_a_line_has_its_limit() -> None:
    longest = b"x" * (wire.MAX_LINE - 2) + b"\r\n"
    with raw_pair() as (raw, stream):
        raw.sendall(longest + b"y" + longest)
        assert stream.read_line(WAIT_S) == longest
        with pytest.raises(errors.TooLong, match="8192"):
            stream.read_line(WAIT_S)


def test_unterminated_line_is_bounded() -> None:
    with raw_pair() as (raw, stream):
        raw.sendall(b"x" * (wire.MAX_LINE + 1))
        with pytest.raises(errors.TooLong):
            stream.read_line(WAIT_S)


# --- deadlines ---------------------------------------------------------------------------------------

@pytest.mark.trouble
def test_silent_peer_times_out(short_pair: tuple[Stream, Stream]) -> None:
    left, right = short_pair
    with pytest.raises(errors.DeadlinePassed, match=r"right did not send a line within 0\.01 s"):
        Stream.read_line(_renamed(left), 0.01)
    right.send(b"half a")
    with pytest.raises(errors.DeadlinePassed, match=r"a line within 0\.2 s"):
        left.read_line(1000.0)
    right.send(b" line\n abc")
    assert left.read_line(WAIT_S) == b"half a line\n"
    # The bytes after the previous line have already started this one.
    with pytest.raises(errors.DeadlinePassed, match=r"a line within 0\.2 s"):
        left.read_line(1000.0)
    with pytest.raises(errors.DeadlinePassed, match="body of 5 bytes"):
        left.read_body(5)


def _renamed(stream: Stream) -> Stream:
    stream.peer_name = "right"
    return stream


def test_trickling_body_hits_total_deadline() -> None:
    limits = TimeLimits(progress_s=WAIT_S, body_s=0.2, bytes_per_s=1e12)
    with raw_pair(limits) as (raw, stream):
        def trickle() -> None:
            with contextlib.suppress(OSError):
                while True:
                    raw.send(b"x")
                    time.sleep(0.001)

        task = Task(trickle)
        with pytest.raises(errors.DeadlinePassed, match="in time"):
            stream.read_into(memoryview(bytearray(64 * 1024 * 1024)))
        stream.close()
        task.result()


@pytest.mark.trouble
def test_send_times_out_if_peer_does_not_read(short_pair: tuple[Stream, Stream]) -> None:
    left, _ = short_pair
    with pytest.raises(errors.DeadlinePassed, match="did not read"):
        left.send(b"A\r\n", bytes(64 * 1024 * 1024))
    assert left.is_gone


@pytest.mark.trouble
def test_send_waits_for_slow_reader(pair: tuple[Stream, Stream]) -> None:
    left, right = pair
    left.limits = SLOW
    for stream, option in ((left, socket.SO_SNDBUF), (right, socket.SO_RCVBUF)):
        stream._sock.setsockopt(socket.SOL_SOCKET, option, 32 * 1024)
    body = random.Random(3).randbytes(wire.MAX_PART)
    started = time.monotonic()
    task = Task(left.send, b"PART\r\n", body)
    assert right.read_line(WAIT_S) == b"PART\r\n"
    pieces = []
    for _ in range(16):
        time.sleep(SLOW.send_stall_s / 4)
        pieces.append(right.read_body(len(body) // 16))
    task.result()
    assert b"".join(pieces) == body
    assert time.monotonic() - started > 2 * SLOW.send_stall_s


@pytest.mark.trouble
def test_send_waits_while_peer_sends_messages(pair: tuple[Stream, Stream]) -> None:
    left, right = pair
    left.limits = SLOW._replace(send_stall_s=1.0)
    messages, body = iter(range(5)), bytes(16 * 1024 * 1024)

    def poll() -> bool:
        has_message = next(messages, None) is not None
        if not has_message:
            task.append(Task(right.skip, 3 + len(body)))
        return has_message

    task: list[Task] = []
    left.send(b"A\r\n", body, poll_peer=poll)
    task[0].result()


@pytest.mark.trouble
def test_response_timeout_starts_after_ack(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(stream_module, "PROGRESS_CHECK_S", 0.1)
    with raw_pair(SHORT._replace(send_stall_s=WAIT_S)) as (raw, stream):
        raw.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 16 * 1024)
        stream._sock.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 1024 * 1024)
        stream.send(b"A\r\n", bytes(512 * 1024))  # stays in the kernel's send buffer
        started = time.monotonic()

        def respond() -> None:
            for _ in range(16):
                time.sleep(0.05)
                raw.recv(32 * 1024, socket.MSG_WAITALL)
            raw.sendall(b"OK\r\n")

        task = Task(respond)
        assert stream.read_line(0.3, is_response=True) == b"OK\r\n"
        assert time.monotonic() - started > 0.6
        task.result()


def test_await_ack_detects_unacknowledged_data() -> None:
    with raw_pair() as (raw, stream):
        raw.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
        stream.send(b"A\r\n")
        stream.await_ack(0.01)  # unread, but acknowledged by TCP
        stream._sock.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 1024 * 1024)
        stream.send(bytes(256 * 1024))  # exceeds the receive buffer, so the rest is unacknowledged
        with pytest.raises(errors.DeadlinePassed):
            stream.await_ack(0.01)
        raw.sendall(b"OK\r\n")
        stream.await_ack(WAIT_S)


@pytest.mark.trouble
def test_peer_that_reads_but_never_responds_times_out() -> None:
    with raw_pair() as (raw, stream):
        def talk() -> None:
            with contextlib.suppress(errors.P2pfsError):
                while True:
                    stream.send(b"PART 0\r\n")
                    raw.recv(100)
                    time.sleep(0.01)  # greenlets switch only when they wait

        task = Task(talk)
        started = time.monotonic()
        with pytest.raises(errors.DeadlinePassed):
            stream.read_line(1.2)
        assert time.monotonic() - started < 3
        stream.close()
        task.result()


def test_body_timeout_allows_slow_links() -> None:
    assert TimeLimits().whole_body_s(0) == 10
    assert TimeLimits().whole_body_s(wire.MAX_PART) > wire.MAX_PART / 2000


def test_close_wakes_blocked_reader(pair: tuple[Stream, Stream]) -> None:
    left, right = pair
    task = Task(left.read_line, WAIT_S)
    right.send(b"half")
    end = time.monotonic() + WAIT_S
    while not left._buffer and time.monotonic() < end:
        time.sleep(0.001)
    left.close()
    with pytest.raises(errors.Unreachable):
        task.result()


def test_linger_delivers_error_despite_unread_bytes() -> None:
    with raw_pair(SHORT) as (raw, stream):
        raw.sendall(b"x" * 100_000)
        stream.send(b"ERR\r\n")
        task = Task(stream.linger)
        with raw.makefile("rb") as file:
            assert file.read() == b"ERR\r\n"
        raw.shutdown(socket.SHUT_WR)
        task.result()


# --- descriptors -------------------------------------------------------------------------------------

def test_descriptors_come_in_order_and_close_on_exec(tmp_path: Path) -> None:
    with stream_pair("unix", tmp_path) as (left, right), contextlib.ExitStack() as stack:
        files = [stack.enter_context(tempfile.TemporaryFile()) for _ in range(4)]
        for number, file in enumerate(files):
            file.write(b"%d" % number)
            file.flush()
        left.send_with_descriptors(b"FD a\r\n", [files[0].fileno()])
        left.send_with_descriptors(b"FD b\r\n", [file.fileno() for file in files[1:3]])
        left.send(b"PART 3\r\n", b"abc")
        left.send_with_descriptors(b"FD c\r\n", [files[3].fileno()])
        assert [right.read_line(WAIT_S) for _ in range(3)] == [b"FD a\r\n", b"FD b\r\n", b"PART 3\r\n"]
        assert right.read_body(3) == b"abc"
        assert right.read_line(WAIT_S) == b"FD c\r\n"
        for number in range(4):
            fd = right.take_descriptor()
            assert os.pread(fd, 9, 0) == b"%d" % number and not os.get_inheritable(fd)
            os.close(fd)
        with pytest.raises(errors.ProtocolError, match="no descriptor came"):
            right.take_descriptor()


def test_unclaimed_descriptors_are_closed(tmp_path: Path) -> None:
    before = len(os.listdir("/proc/self/fd"))
    with stream_pair("unix", tmp_path) as (left, right), tempfile.TemporaryFile() as file:
        left.send_with_descriptors(b"A\r\n", [file.fileno()] * 100)
        right.read_line(WAIT_S)
        assert len(os.listdir("/proc/self/fd")) > before + 100
    assert len(os.listdir("/proc/self/fd")) == before


def test_too_many_descriptors_are_an_error(tmp_path: Path) -> None:
    with stream_pair("unix", tmp_path) as (left, right), tempfile.TemporaryFile() as file:
        left.send_with_descriptors(b"A\r\n", [file.fileno()] * MAX_DESCRIPTORS)
        left.send_with_descriptors(b"B\r\n", [file.fileno()])
        assert right.read_line(WAIT_S) == b"A\r\n"
        with pytest.raises(errors.ProtocolError, match="more descriptors"):
            right.read_line(WAIT_S)
    with stream_pair("unix", tmp_path) as (left, right), tempfile.TemporaryFile() as file:
        left.send_with_descriptors(b"A\r\n", [file.fileno()] * (MAX_DESCRIPTORS + 1))
        with pytest.raises(errors.ProtocolError, match="more descriptors"):
            right.read_line(WAIT_S)
