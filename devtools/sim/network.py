"""Stream sockets in memory, with delays and partitions. They behave as TCP does towards a program.

A partition loses nothing: the data arrives once it heals, as it would by retransmission. A paused process still
acknowledges what it is sent. Sends never block.
"""

import array
import collections
import errno
import io
import itertools
import os
import select
import socket
import ssl
import struct
import termios
from collections.abc import Callable
from typing import Any

from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding

from devtools.sim.delays import DELAYS
from devtools.sim.loop import LOOP, Host, Signal, wait_for

FIRST_FD = 100_000
RETRANSMIT_S = 1.0
_EOF = b""


class Network:
    """The hosts, their listeners, and the links that are cut."""

    def __init__(self) -> None:
        self.hosts: dict[str, Host] = {}
        self.listeners: dict[object, Socket] = {}
        self.sockets: dict[int, Socket] = {}
        self.cut: set[frozenset[str]] = set()
        """Pairs of hosts, by name, between which no packet passes."""
        self.lost_requests: set[tuple[str, str]] = set()
        self.lost_answers: set[tuple[str, str]] = set()
        """These two cut one direction of the connections that the first host opens to the second."""
        self.numbers = itertools.count(FIRST_FD)

    def add_host(self, name: str) -> Host:
        """Return a new host. Its address is from a range for documentation, and no packet ever leaves this process."""
        host = Host(name, f"192.0.2.{len(self.hosts) + 1}")
        self.hosts[host.ip] = host
        return host

    def is_cut(self, source: Host, target: Host, is_answer: bool = False) -> bool:
        """Return whether packets are lost now. An answer comes from the host that has accepted the connection."""
        link = source.name, target.name
        is_lost = link[::-1] in self.lost_answers if is_answer else link in self.lost_requests
        return is_lost or (bool(self.cut) and frozenset(link) in self.cut)


NETWORK = Network()


def _error(code: int) -> OSError:
    return OSError(code, os.strerror(code))


class Socket:
    """`socket.socket`, for TCP and Unix streams."""

    certificate = b""
    _is_accepted = False

    def __init__(self, family: int = socket.AF_INET, type: int = socket.SOCK_STREAM, proto: int = 0) -> None:
        self.family, self.host, self.changed = family, LOOP.process.host, Signal()
        self._fd = next(NETWORK.numbers)
        self._timeout: float | None = None
        self._name: Any = (self.host.ip, 20_000 + self._fd % 40_000)
        self._peer: Socket | None = None
        self._backlog: collections.deque[Socket] | None = None
        self._received = bytearray()
        self._in_flight: collections.deque[bytes] = collections.deque()
        self._passed: list[tuple[int, int, bytes]] = []
        self._acked_bytes = self._files = 0
        self._low_water = 1
        self._is_at_end = self._is_shut = self._is_reset = self._is_closed = False
        self._process = LOOP.process
        self.hand_to_current_process()
        NETWORK.sockets[self._fd] = self

    def __hash__(self) -> int:
        return self._fd

    def hand_to_current_process(self) -> None:
        """Have it closed when the current process dies."""
        self._process.on_exit.pop(self, None)
        self._process = LOOP.process
        self._process.on_exit[self] = self._release

    # --- options -------------------------------------------------------------------------------------

    def fileno(self) -> int:
        """Return a number that only `Poll` and `queued_bytes` understand."""
        return -1 if self._is_closed else self._fd

    def settimeout(self, seconds: float | None) -> None:
        """Set the timeout of each wait."""
        self._timeout = seconds

    def gettimeout(self) -> float | None:
        """Return the timeout."""
        return self._timeout

    def setblocking(self, is_blocking: bool) -> None:
        """Set the timeout to none or zero."""
        self._timeout = None if is_blocking else 0.0

    def setsockopt(self, level: int, option: int, value: Any) -> None:
        """Ignore all but the least amount that makes it readable."""
        if (level, option) == (socket.SOL_SOCKET, socket.SO_RCVLOWAT):
            self._low_water = value

    def getsockopt(self, level: int, option: int, size: int = 0) -> Any:
        """Return the peer's credentials, the acknowledged bytes, or else the size of a large buffer."""
        if (level, option) == (socket.SOL_SOCKET, socket.SO_PEERCRED):
            return struct.pack("iII", 1, os.geteuid(), os.getegid())
        return struct.pack("=120xQ", self._acked_bytes) if size else 1 << 30

    def getsockname(self) -> Any:
        """Return its address."""
        return self._name

    def getpeername(self) -> Any:
        """Return the address of the other end."""
        if self._peer is None or self._is_reset:
            raise _error(errno.ENOTCONN)
        return self._peer._name

    # --- connecting ----------------------------------------------------------------------------------

    def bind(self, address: Any) -> None:
        """Take an address. A Unix socket leaves a file, as a real one does."""
        if self.family == socket.AF_UNIX:
            open(address, "x").close()
        self._name = address if self.family == socket.AF_UNIX else (self.host.ip, address[1])

    def listen(self, backlog: int = 0) -> None:
        """Accept connections."""
        if NETWORK.listeners.setdefault(self._name, self) is not self:
            raise _error(errno.EADDRINUSE)
        self._backlog = collections.deque()

    def accept(self) -> tuple[Socket, Any]:
        """Wait for a connection."""
        self._await(lambda: self._backlog or self._is_at_end)
        if not self._backlog:
            raise _error(errno.EINVAL)
        sock = self._backlog.popleft()
        sock.hand_to_current_process()
        return sock, sock._peer._name

    def connect(self, address: Any) -> None:
        """Connect to a listener. The loopback address is that of the current host."""
        host = self.host
        if self.family != socket.AF_UNIX:
            host = host if address[0] == "127.0.0.1" else NETWORK.hosts[address[0]]
            address = host.ip, address[1]
        LOOP.call_later(self._delay(host), LOOP.kernel, self._knock, host, address)
        self._await(lambda: self._peer or self._is_reset)
        if self._peer is None:
            raise _error(errno.ECONNREFUSED)

    def _knock(self, host: Host, address: Any) -> None:
        if self._is_closed:
            return
        if NETWORK.is_cut(self.host, host):
            LOOP.call_later(RETRANSMIT_S, LOOP.kernel, self._knock, host, address)
        elif (listener := NETWORK.listeners.get(address)) is None:
            self._is_reset = True
        else:
            self._peer = peer = Socket(self.family)
            peer._peer, peer.host, peer._name, peer._is_accepted = self, host, address, True
            listener._backlog.append(peer)
            listener.changed.notify()
        self.changed.notify()

    # --- data ----------------------------------------------------------------------------------------

    def _delay(self, host: Host) -> float:
        return 0.0 if host is self.host else DELAYS.draw(f"link {self.host.name} {host.name}")

    def send(self, data: bytes | memoryview, flags: int = 0) -> int:
        """Send everything."""
        if self._is_closed or self._is_shut or self._is_reset:
            raise _error(errno.EBADF if self._is_closed else errno.EPIPE)
        if size := len(data):
            self._transmit(bytes(data))
        return size

    sendall = send

    def sendmsg(self, pieces: list[bytes], ancillary: list[tuple[int, int, array.array[int]]]) -> int:
        """Send everything, and pass descriptors."""
        size = self.send(b"".join(pieces))
        for level, kind, fds in ancillary:
            self._peer._passed.append((level, kind, array.array("i", map(os.dup, fds)).tobytes()))
        return size

    def _transmit(self, data: bytes) -> None:
        self._in_flight.append(data)
        if len(self._in_flight) == 1:
            LOOP.call_later(self._delay(self._peer.host), LOOP.kernel, self._deliver)

    def _deliver(self) -> None:
        peer = self._peer
        if NETWORK.is_cut(self.host, peer.host, self._is_accepted):
            if not (self._is_closed and peer._is_closed):
                LOOP.call_later(RETRANSMIT_S, LOOP.kernel, self._deliver)
            return
        while self._in_flight:
            if (data := self._in_flight.popleft()) is _EOF:
                peer._is_at_end = True
            elif peer._is_closed:
                self._is_reset = True
                self.changed.notify()
            else:
                peer._received += data
                self._acked_bytes += len(data)
        peer.changed.notify()

    def is_readable(self) -> bool:
        """Return whether a read or an accept would not wait."""
        has_ended = self._is_at_end or self._is_reset or self._is_closed
        return has_ended or len(self._received) >= self._low_water or bool(self._backlog)

    def _await(self, condition: Callable[[], object]) -> None:
        if not wait_for([self.changed], lambda: condition() or self._is_closed, self._timeout):
            raise _error(errno.EAGAIN) if self._timeout == 0 else TimeoutError("timed out")
        if self._is_closed:
            raise _error(errno.EBADF)

    def recv(self, size: int, flags: int = 0) -> bytes:
        """Return what has arrived, or wait for something."""
        if not self._received or self._is_closed:
            self._await(lambda: self._received or self._is_at_end or self._is_reset)
            if self._is_reset and not self._received and not self._is_at_end:
                raise _error(errno.ECONNRESET)
        data = bytes(memoryview(self._received)[:size])
        if not flags or not flags & socket.MSG_PEEK:
            del self._received[:size]
        return data

    def recv_into(self, view: memoryview) -> int:
        """See `recv`."""
        data = self.recv(len(view))
        view[: len(data)] = data
        return len(data)

    def recvmsg(self, size: int, *ancillary: int) -> tuple[bytes, list[Any], int, None]:
        """See `recv`."""
        return self.recv(size), self._take_passed(), 0, None

    def recvmsg_into(self, views: list[memoryview], *ancillary: int) -> tuple[int, list[Any], int, None]:
        """See `recv`."""
        return self.recv_into(views[0]), self._take_passed(), 0, None

    def _take_passed(self) -> list[tuple[int, int, bytes]]:
        passed, self._passed = self._passed, []
        return passed

    def makefile(self, mode: str, buffering: int = -1) -> Any:
        """Return a reader, which keeps the socket open."""
        self._files += 1
        raw = socket.SocketIO(self, "rb")
        return raw if buffering == 0 else io.BufferedReader(raw)

    # --- closing -------------------------------------------------------------------------------------

    def shutdown(self, how: int) -> None:
        """End the sending, or both directions."""
        if self._peer is not None and not self._is_shut:
            self._is_shut = True
            self._transmit(_EOF)
        if how == socket.SHUT_RDWR:
            self._is_at_end = True
            self.changed.notify()

    def _decref_socketios(self) -> None:
        self._files -= 1
        if not self._files and self not in self._process.on_exit:
            self._release()

    def close(self, *exception: object) -> None:
        """Close it, once its readers are closed."""
        self._process.on_exit.pop(self, None)
        if not self._files:
            self._release()

    def _release(self) -> None:
        if not self._is_closed:
            self._is_closed = True
            del NETWORK.sockets[self._fd]
            self.shutdown(socket.SHUT_RDWR)
            if self._backlog is not None:
                del NETWORK.listeners[self._name]
                for sock in self._backlog:
                    sock.close()

    def __enter__(self) -> Socket:
        return self

    __exit__ = close


class TlsSocket(Socket):
    """A socket that shows its peer a certificate. It encrypts and verifies nothing."""

    _sslobj = None
    context: TlsContext
    is_server = has_greeted = False

    def do_handshake(self) -> None:
        """Exchange a byte, which a paused process does not do."""
        if not self.is_server and not self.has_greeted:
            self.has_greeted = bool(self.send(b"?"))
        if not self.is_readable():
            raise ssl.SSLWantReadError
        if not self.recv(1):
            raise _error(errno.ECONNRESET)
        if self.is_server:
            self.send(b"!")

    def version(self) -> str:
        """Return the version of the protocol."""
        return "TLSv1.3"

    def getpeercert(self, binary_form: bool = False) -> Any:
        """Return the peer's certificate."""
        return self._peer.certificate if binary_form else {"subject": ()}


class TlsContext:
    """`ssl.SSLContext`."""

    def __init__(self, certificate_path: str = "") -> None:
        self._certificate = b""
        if certificate_path:
            with open(certificate_path, "rb") as file:
                self._certificate = x509.load_pem_x509_certificate(file.read()).public_bytes(Encoding.DER)

    def wrap_socket(self, sock: Any, server_side: bool, **options: object) -> TlsSocket:
        """Turn the socket itself into a `TlsSocket`."""
        sock.__class__, sock.context, sock.certificate, sock.is_server = TlsSocket, self, self._certificate, server_side
        return sock


class Poll:
    """`select.poll`."""

    def __init__(self) -> None:
        self._events: dict[Socket, int] = {}

    def register(self, sock: Socket | int, events: int) -> None:
        """Add a socket or its number."""
        self._events[_find(sock) if isinstance(sock, int) else sock] = events

    def poll(self, timeout_ms: float | None = None) -> list[tuple[int, int]]:
        """Wait until some of the sockets are ready."""
        return wait_for([it.changed for it in self._events], lambda: [
            (it.fileno(), events) for it, events in self._events.items() if events & select.POLLOUT or it.is_readable()
        ], None if timeout_ms is None else timeout_ms / 1000)


def _find(fd: int) -> Socket:
    if fd not in NETWORK.sockets:
        raise _error(errno.EBADF)
    return NETWORK.sockets[fd]


def await_readable(fd: int, seconds: float) -> bool:
    """`green.await_readable`."""
    return wait_for([(sock := _find(fd)).changed], sock.is_readable, seconds)


def queued_bytes(sock: Socket, request: int) -> int:
    """`timeouts.queued_bytes`."""
    if request == termios.FIONREAD:
        return len(sock._received)
    return sum(map(len, sock._in_flight)) if request == termios.TIOCOUTQ else 0


def write(fd: int, data: memoryview) -> int:
    """`socket_sink._write`."""
    return _find(fd).send(data)
