"""Reads and writes lines and bodies on a blocking socket, with a deadline on every wait. It does not interpret verbs.

Bodies are read from the socket directly into the caller's buffer. One greenlet may read while another writes, but two
may not read or write at once. Native threads must not share a TLS stream, because OpenSSL's object has no lock. So a
body is given to a thread (`bulk_tls.py`) only without TLS, or if the caller says that it `is_alone` on the connection.
"""

import _socket
import array
import collections
import contextlib
import functools
import os
import select
import socket
import time
from collections.abc import Callable, Sequence
from typing import Any

from p2pfs import errors
from p2pfs.net.socket_sink import SocketSink, limit_unsent
from p2pfs.net.timeouts import AckTracker, PollPeer, SendTimer, TimeLimits, has_unacked_data, no_poll
from p2pfs.protocol import wire
lazy from p2pfs.net.bulk_tls import BodyThreads, Transport

__all__ = ["Stream", "TimeLimits"]


READ_BYTES = 64 * 1024
"""The size of a socket read when looking for a line."""
COALESCE_BYTES = 64 * 1024
"""A line and its body are sent in one call if they total at most this many bytes."""
THREAD_BYTES = 128 * 1024
"""A smaller body takes less time than its handover to a thread."""
PLAIN_THREAD_BYTES = 640 * 1024
"""The same without TLS."""
RECORD_BYTES = 16 * 1024
"""The largest payload of a TLS record."""
PROGRESS_CHECK_S = 1.0
"""How often a blocked sender checks whether the peer is making progress."""
MAX_DESCRIPTORS = 200
"""The limit on received descriptors that are waiting for their lines. Exceeding it ends the connection."""
_FD_BYTES = array.array("i").itemsize
_ANCILLARY_BYTES = socket.CMSG_SPACE(MAX_DESCRIPTORS * _FD_BYTES)
_TRUNCATED = int(socket.MSG_CTRUNC)  # arithmetic with an enum takes microseconds
_SKIP_BYTES = 256 * 1024


class Stream:
    """A connected socket, plain or TLS."""

    def __init__(
        self, sock: socket.socket, peer_name: str, limits: TimeLimits | None = None, takes_descriptors: bool = False,
        threads: BodyThreads | None = None,
    ) -> None:
        """`threads` requires one of gevent's sockets."""
        self._sock = sock
        self._threads = threads
        self._bulk = threads.transport(sock) if threads else None
        self._buffer = bytearray()
        self._descriptors: collections.deque[int] = collections.deque()
        self._takes_descriptors = takes_descriptors
        self._is_nonblocking_tls = hasattr(sock, "_sslobj") and not isinstance(sock, _socket.socket)
        """True for gevent's TLS socket, whose underlying object never blocks. The standard library's does."""
        self.limits = limits or TimeLimits()
        self.peer_name = peer_name
        """A description of the peer, for error messages."""
        self.is_gone = False
        """The peer has disconnected, so nothing that is sent can arrive."""
        if sock.family != socket.AF_UNIX:
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)

    def fileno(self) -> int:
        """Return the descriptor for `poll`, or -1 if the stream is closed."""
        return self._sock.fileno()

    def can_read(self) -> bool:
        """Return whether unread data or end of file is waiting."""
        if self._buffer or (hasattr(self._sock, "pending") and self._sock.pending()):
            return True
        # Avoid poll: gevent's version runs all other greenlets first, while the peer is waiting for work.
        seconds = self._sock.gettimeout()
        with contextlib.suppress(OSError):  # the next read will report it
            self._sock.settimeout(0)
            try:
                socket.socket.recv(self._sock, 1, socket.MSG_PEEK)  # bypasses TLS
            except BlockingIOError:
                return False
            finally:
                self._sock.settimeout(seconds)
        return True

    def await_data(self, seconds: float) -> bool:
        """Wait until the socket is readable, and return False on timeout. What is buffered does not count."""
        if self.fileno() < 0:
            return True  # the next read will report it
        poll = select.poll()
        poll.register(self.fileno(), select.POLLIN)
        return bool(poll.poll(1000 * seconds))

    def await_ack(self, seconds: float) -> None:
        """Wait up to `seconds` for the first byte of a response.

        Raises DeadlinePassed if none arrives and the peer's TCP stack has not acknowledged everything that we sent.
        """
        if not self.await_data(seconds) and has_unacked_data(self._sock):
            raise errors.DeadlinePassed(f"{self.peer_name} did not read what was sent to it within {seconds:g} s")

    # --- reading -------------------------------------------------------------------------------------

    def read_line(self, first_byte_s: float, is_response: bool = False) -> bytes:
        """Return the next line with its terminator, or b"" if the peer closed the connection between lines.

        With `is_response`, the timeout starts once the peer has received what we sent, since it cannot respond earlier.
        Raises TooLong, DeadlinePassed, and Unreachable if the connection closes within a line.
        """
        buffer = self._buffer
        seconds = self.limits.line_s if buffer else first_byte_s
        deadline = time.monotonic() + seconds
        searched = 0
        while (newline := buffer.find(b"\n", searched, wire.MAX_LINE)) < 0:
            searched = len(buffer)
            if searched >= wire.MAX_LINE:
                raise errors.TooLong(f"{self.peer_name} sent a line over {wire.MAX_LINE} bytes")
            try:
                data = self._receive_response(seconds) if is_response and not searched else self._receive_by(deadline)
            except (OSError, ValueError) as error:
                raise self._translate_error(error, f"did not send a line within {seconds:g} s") from None
            if not data:
                if not searched:
                    return b""
                self.is_gone = True
                raise errors.Unreachable(f"{self.peer_name} closed the connection in the middle of a line")
            if not searched:
                seconds = self.limits.line_s
                deadline = time.monotonic() + seconds
            buffer += data
        line = bytes(buffer[: newline + 1])
        del buffer[: newline + 1]
        return line

    def _receive_response(self, seconds: float) -> bytes:
        acks = AckTracker(self._sock)
        deadline = time.monotonic() + seconds
        check_at = deadline - seconds + PROGRESS_CHECK_S
        while True:
            with contextlib.suppress(TimeoutError):
                return self._receive_by(min(check_at, deadline))
            now = time.monotonic()
            if acks.has_advanced():
                deadline, check_at = now + seconds, now + PROGRESS_CHECK_S
            elif now >= deadline:
                raise TimeoutError
            else:
                check_at = deadline

    def _receive_by(self, deadline: float) -> bytes:
        self._sock.settimeout(_time_left_s(deadline))
        return self._receive()

    def _receive(self) -> bytes:
        if not self._takes_descriptors:
            return self._sock.recv(READ_BYTES)
        data, ancillary, flags, _ = self._sock.recvmsg(READ_BYTES, _ANCILLARY_BYTES, socket.MSG_CMSG_CLOEXEC)
        self._queue_descriptors(ancillary, flags)
        return data

    def read_into(self, view: memoryview, is_alone: bool = False) -> None:
        """Fill the view. Raises DeadlinePassed, Unreachable."""
        self.read_all([view], is_alone)

    def read_all(self, views: Sequence[memoryview], is_alone: bool = False) -> None:
        """Like `read_into` for each view, but they share a thread's job."""
        filled = [self._take_buffered(it) for it in views]
        arrived = 0
        if bulk := self._bulk_for(sum(map(len, views)) - sum(filled), is_alone):
            arrived = self._in_thread(bulk.receive_all, [it[done:] for it, done in zip(views, filled, strict=True)])
        for index, (view, done) in enumerate(zip(views, filled, strict=True)):
            if done + arrived < len(view):
                self._read_rest(view, done + arrived)
                self.read_all(views[index + 1 :], is_alone)
                return
            arrived -= len(view) - done

    def _take_buffered(self, view: memoryview) -> int:
        if done := min(len(view), len(self._buffer)):
            view[:done] = self._buffer[:done]
            del self._buffer[:done]
        return done

    def _read_rest(self, view: memoryview, done: int) -> None:
        limits, size = self.limits, len(view)
        deadline = time.monotonic() + limits.whole_body_s(size)
        try:
            progress_s = limits.progress_s
            self._sock.settimeout(progress_s)
            while (done := done + self._read_ready(view[done:])) < size:
                count = self._read(view[done:])
                if not count:
                    self.is_gone = True
                    raise errors.Unreachable(f"{self.peer_name} closed the connection {size - done} bytes early")
                done += count
                left_s = deadline - time.monotonic()
                if left_s < progress_s:
                    if left_s <= 0:
                        raise TimeoutError
                    self._sock.settimeout(left_s)
        except (OSError, ValueError) as error:
            raise self._translate_error(error, f"did not send a body of {size} bytes in time") from None

    def _read_ready(self, view: memoryview) -> int:
        """Read the TLS data that has already arrived, without blocking, and return its length.

        TLS returns at most 16 KiB per call, or 64 calls for a 1 MiB block, so these calls go
        directly to OpenSSL. Anything other than data (would block, end of file, an error) is left to the ordinary read
        that follows.
        """
        tls = self._sock._sslobj if self._is_nonblocking_tls else None  # type: ignore[attr-defined]
        done, size = 0, len(view)
        if tls is not None:
            with contextlib.suppress(OSError):
                while done < size and (count := tls.read(size - done, view[done:])):
                    done += count
        return done

    def _read(self, view: memoryview) -> int:
        if not self._takes_descriptors:
            return self._sock.recv_into(view)
        count, ancillary, flags, _ = self._sock.recvmsg_into([view], _ANCILLARY_BYTES, socket.MSG_CMSG_CLOEXEC)
        self._queue_descriptors(ancillary, flags)
        return count

    def has_line(self) -> bool:
        """Receive what has arrived, and return whether `read_line` would end without waiting. Raises Unreachable."""
        while b"\n" not in self._buffer and len(self._buffer) < wire.MAX_LINE:
            data = self._without_waiting(self._receive)
            if not data:
                return data is not None
            self._buffer += data
        return True

    def read_arrived(self, view: memoryview) -> int:
        """Read what arrives of a body within a few ms, and return its length. Raises Unreachable."""
        done = self._take_buffered(view)
        if bulk := self._bulk_for(len(view) - done):
            done += self._in_thread(bulk.receive, view[done:], is_brief=True)
        while (done := done + self._read_ready(view[done:])) < len(view):
            count = self._without_waiting(functools.partial(self._read, view[done:]))
            if count is None:
                break
            if not count:
                self.is_gone = True
                raise errors.Unreachable(f"{self.peer_name} closed the connection in the middle of a body")
            done += count
        return done

    def _without_waiting[T](self, receive: Callable[[], T]) -> T | None:
        try:
            self._sock.settimeout(0)
            return receive()
        except (OSError, ValueError) as error:
            if isinstance(error, BlockingIOError) or type(error).__name__ == "SSLWantReadError":  # without loading ssl
                return None
            raise self._translate_error(error, "sent nothing") from None

    def read_body(self, length: int) -> bytes:
        """Read and return a body of this length."""
        body = bytearray(length)
        self.read_into(memoryview(body))
        return bytes(body)

    def skip(self, length: int) -> None:
        """Read and discard a body."""
        scratch = memoryview(bytearray(min(length, _SKIP_BYTES)))
        while length:
            count = min(length, len(scratch))
            self.read_into(scratch[:count])
            length -= count

    # --- descriptors ---------------------------------------------------------------------------------

    def _queue_descriptors(self, ancillary: Sequence[tuple[int, int, bytes]], flags: int) -> None:
        for level, kind, data in ancillary:
            if level == socket.SOL_SOCKET and kind == socket.SCM_RIGHTS:
                fds = array.array("i")
                fds.frombytes(data[: len(data) - len(data) % _FD_BYTES])
                self._descriptors.extend(fds)
        if len(self._descriptors) > MAX_DESCRIPTORS or flags & _TRUNCATED:
            raise errors.ProtocolError(
                f"{self.peer_name} sent more descriptors than may wait ({MAX_DESCRIPTORS}), or than this process may "
                "open (LimitNOFILE)"
            )

    def take_descriptor(self) -> int:
        """Return the oldest unclaimed descriptor. The caller closes it. Raises ProtocolError."""
        if not self._descriptors:
            raise errors.ProtocolError("no descriptor came with the request")
        return self._descriptors.popleft()

    def close_descriptors(self) -> None:
        """Close those that were passed and not taken."""
        while self._descriptors:
            os.close(self._descriptors.popleft())

    # --- writing -------------------------------------------------------------------------------------

    def send(
        self, line: bytes, *bodies: bytes | memoryview, poll_peer: PollPeer = no_poll, is_alone: bool = False
    ) -> None:
        """Send a line and its body, copying little of a large body. Raises DeadlinePassed, Unreachable.

        `poll_peer` is called periodically while the send is blocked. A peer that sends us something counts as alive.
        """
        size = len(line) + sum(map(len, bodies))
        pieces = _pieces(line, bodies) if size > COALESCE_BYTES else [b"".join((line, *bodies))]
        done = 0
        if bulk := self._bulk_for(size, is_alone):
            done = self._in_thread(bulk.send, pieces)
            if done == size:
                return
        timer = SendTimer(self._sock, self.limits, size, poll_peer)
        for piece in pieces:
            with memoryview(piece) as view:
                while done < len(view):
                    done += self._send_some(functools.partial(self._sock.send, view[done:] if done else view), timer)
                done -= len(view)

    def offer(self, data: memoryview) -> int:
        """Send what the peer takes within a few ms, and return that count. Raises DeadlinePassed, Unreachable."""
        if (bulk := self._bulk_for(len(data))) and (count := self._in_thread(bulk.send, [data], is_brief=True)):
            return count
        try:
            return self._sink.offer(data)
        except (OSError, ValueError) as error:
            raise self._send_error(error) from None

    def await_room(self, seconds: float) -> bool:
        """Wait until `offer` would send something, and return False on timeout. Raises Unreachable."""
        try:
            return self._sink.await_room(seconds)
        except (OSError, ValueError) as error:
            raise self._send_error(error) from None

    @functools.cached_property
    def _sink(self) -> SocketSink:
        limit_unsent(self._sock)
        return SocketSink(self._sock)

    def send_with_descriptors(self, line: bytes, fds: Sequence[int], poll_peer: PollPeer = no_poll) -> None:
        """Like `send`, but pass open files along with the line over a Unix socket."""
        timer = SendTimer(self._sock, self.limits, len(line), poll_peer)
        sent = self._send_some(lambda: socket.send_fds(self._sock, [line], list(fds)), timer)
        if sent < len(line):
            self.send(line[sent:], poll_peer=poll_peer)

    def _send_some(self, send: Callable[[], int], timer: SendTimer) -> int:
        """Retry `send` until it sends something, and return its result."""
        timer.renew()
        try:
            while True:
                self._sock.settimeout(min(PROGRESS_CHECK_S, self.limits.send_stall_s))
                with contextlib.suppress(TimeoutError):
                    return send()  # TLS needs the same bytes on a retry, and resumes where it stopped
                timer.check()
        except (OSError, ValueError) as error:
            raise self._send_error(error) from None
        except AttributeError:
            # After a wait, gevent's TLS socket resumes writing without checking whether another greenlet closed it.
            if self.fileno() >= 0:
                raise
            raise self._send_error(ValueError("it was closed")) from None

    def _send_error(self, error: OSError | ValueError) -> errors.P2pfsError:
        self.is_gone = True
        return self._translate_error(error, "did not read what was sent to it in time")

    def _bulk_for(self, size: int, is_alone: bool = False) -> Transport | None:
        is_worthwhile = is_alone and size >= THREAD_BYTES if self._is_nonblocking_tls else size >= PLAIN_THREAD_BYTES
        return self._bulk if is_worthwhile else None

    def _in_thread(self, call: Callable[[Any, float], int], data: object, is_brief: bool = False) -> int:
        if self._threads is None or self.fileno() < 0:  # the transport's descriptor may belong to another file by now
            return 0
        try:
            with self._sock.makefile("rb", buffering=0):  # whoever closes the socket meanwhile, its descriptor stays
                return self._threads.try_run(call, data, is_brief=is_brief)
        except ConnectionError as error:
            self.is_gone = True
            if self._is_nonblocking_tls:  # without TLS, the peer's last words can still be read
                self.close()
            raise errors.Unreachable(f"a body ended early: the connection to {self.peer_name} broke: {error}") from None

    # --- errors and closing --------------------------------------------------------------------------

    def _translate_error(self, error: OSError | ValueError, timeout_text: str) -> errors.P2pfsError:
        if isinstance(error, TimeoutError):
            return errors.DeadlinePassed(f"{self.peer_name} {timeout_text}")
        self.is_gone = True
        reason = getattr(error, "reason", None)
        if isinstance(reason, str) and "ALERT" in reason:
            # In TLS 1.3 a client learns only after its handshake that the server refused its certificate.
            return errors.IdentityRefused(
                f"{self.peer_name} does not accept our certificate ({reason.replace('_', ' ').lower()}); "
                "is it another cluster's secret, an old certificate, one without clientAuth, or a wrong clock?"
            )
        # `ssl` raises ValueError for a socket that another task has closed.
        text = error.strerror if isinstance(error, OSError) and error.strerror else str(error)
        return errors.Unreachable(f"the connection to {self.peer_name} broke: {text}")

    def is_reset(self) -> bool:
        """Return whether the peer is known to be gone. What it had sent before may still be readable."""
        self.is_gone = self.is_gone or bool(self._sock.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR))
        return self.is_gone

    def linger(self) -> None:
        """Give the peer time to read our last message before `close`.

        Closing a socket with unread data makes the kernel send a reset, which can overtake that message.
        """
        deadline = time.monotonic() + self.limits.linger_s
        with contextlib.suppress(OSError, ValueError, errors.ProtocolError):
            self._shut(socket.SHUT_WR)
            self._sock.settimeout(_time_left_s(deadline))
            while time.monotonic() < deadline and self._receive():
                self._sock.settimeout(_time_left_s(deadline))

    def close(self) -> None:
        """Close the socket and all unclaimed descriptors, waking any task that is blocked in a read or send."""
        self.is_gone = True
        self.close_descriptors()
        with contextlib.suppress(OSError):
            self._shut(socket.SHUT_RDWR)
        self._sock.close()

    def shutdown(self) -> None:
        """Shut the connection down, waking any thread that is reading or sending. That thread closes it."""
        self.is_gone = True
        with contextlib.suppress(OSError):
            self._shut(socket.SHUT_RDWR)

    def drop(self) -> None:
        """Close only our descriptor, leaving the connection open for another process that shares it."""
        self._sock.close()

    def _shut(self, how: int) -> None:
        # Use the plain socket's method: SSLSocket.shutdown drops TLS, so later sends would be unencrypted.
        socket.socket.shutdown(self._sock, how)


def _pieces(line: bytes, bodies: Sequence[bytes | memoryview]) -> list[bytes | memoryview]:
    """Split a large send so that the line shares its TLS record with the start of the body."""
    if not bodies:
        return [line]
    first, *others = [memoryview(body) for body in bodies]
    fill = max(0, RECORD_BYTES - len(line))
    return [b"".join((line, first[:fill])), first[fill:], *others]


def _time_left_s(deadline: float) -> float:
    # A timeout of zero would make the socket non-blocking.
    return max(0.001, deadline - time.monotonic())
