"""Both transports for large bodies, on real TLS connections. `test_sanitizers.py` runs this file again."""

import contextlib
import ctypes
import functools
import gc
import importlib.util
import random
import socket
import ssl
import struct
import sys
from collections.abc import Callable, Iterator

import pytest

from p2pfs import errors, green
from p2pfs.net import bulk_tls, tls
from p2pfs.net.bulk_tls import BodyThreads, Transport
from p2pfs.net.framed_socket import THREAD_BYTES, Stream
from tests.sockets import issue_tls_files

BODY = random.Random(0).randbytes(THREAD_BYTES + 70_001)
LONG_S = 30.0


class Link:
    """A TLS socket, and a peer that encrypts in memory, so that a test decides which bytes arrive."""

    def __init__(self, contexts: tuple[ssl.SSLContext, ssl.SSLContext]) -> None:
        with socket.create_server(("127.0.0.1", 0)) as listener:
            self.wire = socket.create_connection(listener.getsockname(), LONG_S)
            self.sock = tls.prepare(listener.accept()[0], contexts[0])
        self.wire.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.group = green.Group("peer")
        self._incoming, self._outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        self.peer = contexts[1].wrap_bio(self._incoming, self._outgoing)
        accepted = self.group.spawn("accept", tls.accept, self.sock, "peer", LONG_S)
        self._retry(self.peer.do_handshake)
        self.wire.sendall(self._outgoing.read())
        accepted.get(timeout=LONG_S)

    def _retry(self, call: Callable[[], bytes | None]) -> bytes:
        while True:
            with contextlib.suppress(ssl.SSLWantReadError):
                return call() or b""
            self.wire.sendall(self._outgoing.read())
            data = self.wire.recv(2**20)
            assert data
            self._incoming.write(data)

    def records(self, data: bytes) -> list[bytes]:
        records = []
        for at in range(0, len(data), 16384):
            self.peer.write(data[at : at + 16384])
            records.append(self._outgoing.read())
        return records

    def close_notify(self) -> bytes:
        with contextlib.suppress(ssl.SSLWantReadError):
            self.peer.unwrap()
        return self._outgoing.read()

    def feed(self, records: list[bytes], then_ends: bool = False) -> green.Greenlet:
        def send() -> None:
            with contextlib.suppress(OSError):
                self.wire.sendall(b"".join(records))
                if then_ends:
                    self.wire.shutdown(socket.SHUT_WR)

        return self.group.spawn("feed", send)

    def read(self, size: int) -> bytes:
        data = bytearray()
        while len(data) < size:
            data += self._retry(functools.partial(self.peer.read, size - len(data)))
        return bytes(data)

    def close(self) -> None:
        self.group.close()
        self.wire.close()
        self.sock.close()


class Threads(BodyThreads):
    """One thread with a chosen transport, which records the count of each job."""

    def __init__(self, pool: green.NativePool, transport: Callable[..., Transport]) -> None:
        super().__init__(self._record, 1)
        self.pool, self.transport = pool, transport
        self.counts: list[int] = []
        self.has_started, self.has_ended = green.Event(), green.Event()

    def _record(self, *call) -> int:
        self.has_started.set()
        self.counts.append(self.pool.run(*call))
        self.has_ended.set()
        return self.counts[-1]


@pytest.fixture(scope="module")
def connect(tmp_path_factory: pytest.TempPathFactory) -> Callable[[], contextlib.closing[Link]]:
    files = issue_tls_files(tmp_path_factory.mktemp("tls")).files
    contexts = tls.server_context(*files), tls.client_context(*files)
    return lambda: contextlib.closing(Link(contexts))


@pytest.fixture
def link(connect) -> Iterator[Link]:
    with connect() as link:
        yield link


@pytest.fixture(params=["native", "python"])
def threads(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Iterator[Threads]:
    if request.param == "native" and bulk_tls._bulk_tls is None:
        pytest.skip("the extension was not built")
    monkeypatch.setattr(bulk_tls, "MAX_JOB_S", LONG_S)
    with contextlib.closing(green.NativePool("tls", 1)) as pool:
        yield Threads(pool, getattr(bulk_tls, f"{request.param}_transport"))


def receive(stream: Stream) -> bytes | errors.P2pfsError:
    body = bytearray(len(BODY))
    try:
        stream.read_into(memoryview(body), is_alone=True)
    except errors.Unreachable as error:
        return error
    return bytes(body)


def assert_options_restored(link: Link) -> None:
    assert link.sock.getsockopt(socket.SOL_SOCKET, socket.SO_RCVLOWAT) == 1
    assert link.sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_CORK) == 0
    assert link.sock._sock.gettimeout() == 0


def test_an_extension_that_was_built_finds_the_connection(link):
    if importlib.util.find_spec("p2pfs.net._bulk_tls") is None:
        pytest.skip("the extension was not built")
    assert bulk_tls.native_transport(link.sock) is not None
    assert bulk_tls._bulk_tls.find(object()) is None
    assert bulk_tls._bulk_tls.find(link.peer._sslobj) is None, "it has no socket"


def test_a_thread_moves_a_whole_body_and_no_more(link, threads):
    stream = Stream(link.sock, "peer", threads=threads)
    link.feed(link.records(BODY + b"next\n"))
    assert receive(stream) == BODY
    assert stream.read_line(LONG_S) == b"next\n"
    stream.send(b"line\n", BODY[:9], b"", memoryview(BODY)[9:], is_alone=True)
    assert link.read(5 + len(BODY)) == b"line\n" + BODY
    assert threads.counts == [len(BODY), 5 + len(BODY)]
    assert_options_restored(link)


@pytest.mark.parametrize("early_bytes", [0, 3, 20_000])
def test_the_hub_receives_the_rest_from_a_slow_peer(link, threads, monkeypatch, early_bytes):
    monkeypatch.setattr(bulk_tls, "MAX_JOB_S", 0.01)
    sent = b"".join(link.records(BODY))
    link.wire.sendall(sent[:early_bytes])
    received = link.group.spawn("read", receive, Stream(link.sock, "peer", threads=threads))
    assert threads.has_ended.wait(LONG_S)
    assert threads.counts == [early_bytes // 16384 * 16384]
    assert_options_restored(link)
    link.feed([sent[early_bytes:]])
    assert received.get(timeout=LONG_S) == BODY


@pytest.mark.parametrize("piece_bytes", [1000, 30_001, len(BODY)])
def test_the_hub_sends_the_rest_to_a_slow_peer(link, threads, monkeypatch, piece_bytes):
    monkeypatch.setattr(bulk_tls, "MAX_JOB_S", 0.01)
    link.sock.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 65536)
    body = BODY * 6
    pieces = [body[at : at + piece_bytes] for at in range(0, len(body), piece_bytes)]
    stream = Stream(link.sock, "peer", threads=threads)
    link.group.spawn("send", functools.partial(stream.send, b"line\n", *pieces, is_alone=True))
    assert threads.has_ended.wait(LONG_S)
    assert 0 < threads.counts[0] < len(body)
    assert_options_restored(link)
    assert link.read(5 + len(body)) == b"line\n" + body


def test_keys_change_in_the_middle_of_a_body(link, threads):
    if (extension := bulk_tls._bulk_tls) is None:
        pytest.skip("`ssl` cannot ask for new keys, and the extension was not built")
    pointer_of = ctypes.PYFUNCTYPE(ctypes.c_void_p, ctypes.py_object, ctypes.c_char_p)(
        ("PyCapsule_GetPointer", ctypes.pythonapi)
    )
    pointer = ctypes.c_void_p(pointer_of(extension.find(link.sock._sslobj), b"SSL"))
    stream, records = Stream(link.sock, "peer", threads=threads), link.records(BODY[:50_000])
    assert ctypes.CDLL(extension.__file__).SSL_key_update(pointer, 1)  # the peer must change its key, too
    stream.send(b"", BODY, is_alone=True)
    assert link.read(len(BODY)) == BODY
    link.feed(records + link.records(BODY[50_000:]))
    assert receive(stream) == BODY
    assert threads.counts == [len(BODY)] * 2


def damage(link: Link, records: list[bytes], rng: random.Random) -> list[bytes]:
    index = rng.randrange(len(BODY) // 16384)
    one, other = records[index : index + 2]
    at = rng.choice([0, 3, 4, rng.randrange(5, len(one))])  # TLS 1.3 ignores the version in a header
    damaged = rng.choice([
        lambda: [one[:at], bytes([one[at] ^ 1 << rng.randrange(8)]), one[at + 1 :], other],
        lambda: [one[:at], other],
        lambda: [one[:at], rng.randbytes(rng.randrange(1, 40_000)), one[at:], other],
        lambda: [one, one, other],
        lambda: [other, one],
        lambda: [one, link.close_notify(), other],
    ])()
    return [*records[:index], *damaged, *records[index + 2 :]]


@pytest.mark.trouble
@pytest.mark.parametrize("job_s", [0.0, LONG_S])
def test_damaged_ciphertext_breaks_the_connection(connect, threads, monkeypatch, job_s):
    monkeypatch.setattr(bulk_tls, "MAX_JOB_S", job_s)
    for seed in range(30):
        with connect() as link:
            # More follows the body, which could fill it if a damaged record were skipped.
            link.feed(damage(link, link.records(BODY + BODY[:40_000]), random.Random(seed)), then_ends=True)
            assert isinstance(receive(Stream(link.sock, "peer", threads=threads)), errors.Unreachable), seed


def test_a_broken_connection_is_closed_with_the_reason(link, threads):
    link.feed(link.records(BODY)[1:])
    reason = str(receive(Stream(link.sock, "peer", threads=threads)))
    assert "record" in reason.partition(" broke: ")[2], "OpenSSL's words differ with its version"
    assert link.sock.fileno() == -1


def test_a_broken_pipe_breaks_no_other_connection_of_the_hub(connect):
    with connect() as broken, connect() as other:
        socket.socket.shutdown(broken.sock, socket.SHUT_WR)
        with pytest.raises(OSError, match=r"Broken pipe|EOF"):
            broken.sock.send(b"x")
        with pytest.raises(ssl.SSLWantReadError):
            other.sock.recv(1)


def test_a_broken_pipe_breaks_no_other_connection_of_a_thread(connect, threads):
    with connect() as broken, connect() as other:
        socket.socket.shutdown(broken.sock, socket.SHUT_WR)
        with pytest.raises(ConnectionError):
            threads.pool.run(threads.transport(broken.sock).send, [BODY], LONG_S)
        assert threads.pool.run(threads.transport(other.sock).receive, memoryview(bytearray(1)), 0.0) == 0


def test_a_peer_that_the_kernel_gives_up_on_breaks_no_other_connection(connect, threads):
    with connect() as vanished, connect() as other:
        vanished.sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, 100)
        with pytest.raises(ConnectionError, match="timed out"):  # on the hub, as for a short body
            threads.transport(vanished.sock).send([BODY] * 100, LONG_S)
        with pytest.raises(ssl.SSLWantReadError):
            other.sock.recv(1)


@pytest.mark.parametrize("read", [Stream.read_into, Stream.read_arrived])
def test_a_reset_within_a_body_breaks_no_other_connection(connect, read):
    with connect() as broken, connect() as other:
        broken.wire.sendall(broken.records(b"start")[0])
        broken.wire.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        broken.wire.close()
        green.sleep(0.01)
        with pytest.raises(errors.Unreachable):
            read(Stream(broken.sock, "peer"), memoryview(bytearray(100)))
        with pytest.raises(ssl.SSLWantReadError):
            other.sock.recv(1)


@pytest.mark.parametrize("ending", ["between records", "within a record", "close_notify"])
def test_a_peer_that_closes_in_the_middle_of_a_body(link, threads, ending):
    sent = b"".join(link.records(BODY[:50_000]))
    sent += link.close_notify() if ending == "close_notify" else b""
    link.feed([sent[:-9] if ending == "within a record" else sent], then_ends=True)
    assert isinstance(receive(Stream(link.sock, "peer", threads=threads)), errors.Unreachable)


def test_a_send_to_a_peer_that_has_closed(link, threads):
    link.wire.close()
    with pytest.raises(errors.Unreachable):
        Stream(link.sock, "peer", threads=threads).send(b"line\n", *[BODY] * 30, is_alone=True)


@pytest.mark.parametrize("closes_socket", [False, True])
def test_the_descriptor_stays_open_until_the_job_has_ended(link, threads, closes_socket):
    stream, fd = Stream(link.sock, "peer", threads=threads), link.sock.fileno()
    received = link.group.spawn("read", receive, stream)
    assert threads.has_started.wait(LONG_S)
    stream.close()
    if closes_socket:  # as the server does, whose connection may have been lent to another greenlet
        link.sock.close()
    assert link.sock.fileno() == fd
    assert isinstance(received.get(timeout=LONG_S), errors.Unreachable)
    assert link.sock.fileno() == -1
    threads.has_started.clear()
    assert isinstance(receive(stream), errors.Unreachable)
    assert not threads.has_started.is_set()


def test_a_killed_greenlet_keeps_its_buffer_and_thread_until_the_job_has_ended(link, threads):
    reader = link.group.spawn("read", receive, Stream(link.sock, "peer", threads=threads))
    assert threads.has_started.wait(LONG_S)
    reader.kill(block=False)
    green.sleep(0)
    assert not reader.dead
    assert threads.try_run(lambda seconds: 1) == 0
    link.feed(link.records(BODY))
    reader.join(LONG_S)
    assert threads.try_run(lambda seconds: 1) == 1
    assert_options_restored(link)


def test_the_hub_does_the_work_while_all_threads_are_busy(connect, link, threads):
    with connect() as silent, contextlib.closing(Stream(silent.sock, "silent", threads=threads)) as stalled:
        silent.group.spawn("read", receive, stalled)
        assert threads.has_started.wait(LONG_S)
        link.feed(link.records(BODY))
        assert receive(Stream(link.sock, "peer", threads=threads)) == BODY
        assert threads.counts == []


def test_nothing_keeps_a_connection_or_a_buffer(link, threads):
    wrapper, buffer = link.sock._sslobj, bytearray(10)
    gc.collect()
    before = sys.getrefcount(wrapper)
    transport = threads.transport(link.sock)
    assert sys.getrefcount(wrapper) == before + 1
    assert (transport.send([buffer], LONG_S), transport.receive(memoryview(buffer), 0.0)) == (10, 0)
    with pytest.raises(TypeError):
        transport.send([buffer, "text"], LONG_S)
    del transport
    assert sys.getrefcount(wrapper) == before
    buffer.clear()  # raises BufferError while it is exported


@pytest.mark.parametrize("early_bytes", [100, 20_000, 40_000, 70_000])
def test_several_views_are_filled_in_order_wherever_the_thread_stops(link, threads, monkeypatch, early_bytes):
    monkeypatch.setattr(bulk_tls, "MAX_JOB_S", 0.01)
    stream = Stream(link.sock, "peer", threads=threads)
    link.feed(link.records(b"line\nahead"))
    assert stream.read_line(LONG_S) == b"line\n"
    sent = b"".join(link.records(BODY))
    link.wire.sendall(sent[:early_bytes])
    views = [memoryview(bytearray(it)) for it in (2, 0, 16_387, 30_000, len(BODY) - 46_384)]
    received = link.group.spawn("read", stream.read_all, views, True)
    assert threads.has_ended.wait(LONG_S)
    link.feed([sent[early_bytes:]])
    received.get(timeout=LONG_S)
    assert b"".join(views) == b"ahead" + BODY
