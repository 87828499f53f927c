"""A handler's view of a connection: the caller's identity, the request's body and records, and the response."""

from __future__ import annotations

import os
import stat
from collections.abc import Callable
from typing import Any

from p2pfs import errors, metrics
from p2pfs.core.auth.rights import Right
from p2pfs.core.protocol import wire
from p2pfs.core.protocol.wire import Line
from p2pfs.net import connection_limits
from p2pfs.net.framed_socket import Stream
from p2pfs.net.tls import PeerIdentity


class Session:
    """The server-side state of one connection and its current request."""

    def __init__(self, stream: Stream, peer: PeerIdentity) -> None:
        self._stream = stream
        self.peer = peer
        self.unread_bytes = 0
        """The unread length of the request body."""
        self.has_replied = False
        self.is_busy = False
        """Whether a request is being handled."""
        self.is_reversed = False
        """The peer reverse-dialled this connection for our use (see LEND), so shutdown need not wait for it."""
        self.sent_bytes = 0
        """The response bytes sent so far."""
        self.title = ""
        """A description of the request, if its request line does not give one."""
        self.progress: Callable[[], dict[str, Any]] | None = None
        """Returns the request's progress: `bytes`, and `size` if known. If None, `sent_bytes` is used."""
        self.traffic = metrics.RequestStats()
        """The traffic counters for this request."""

    @property
    def quota_key(self) -> str | None:
        """The key for the caller's share of the node's buffers. None for the control socket, which is unlimited."""
        return None if self.peer.kind == "local" else connection_limits.quota_key(self.peer)

    def begin(self) -> None:
        """Reset the per-request state. The server calls this before each request."""
        self.unread_bytes = 0
        self.has_replied = self.is_reversed = False
        self.sent_bytes = 0
        self.title, self.progress = "", None
        self.traffic = metrics.RequestStats()  # discards the counts until a request is parsed

    def body(self) -> bytes:
        """Read the request body."""
        length, self.unread_bytes = self.unread_bytes, 0
        self.traffic.received_bytes += length
        return self._stream.read_body(length)

    def body_into(self, view: memoryview) -> None:
        """Read the request body into a buffer of exactly its length. No other greenlet may use the session."""
        self.unread_bytes -= len(view)
        self.traffic.received_bytes += len(view)
        self._stream.read_into(view, is_alone=True)

    def next_record(self) -> Line:
        """Read the next record of a streaming request. Read its body with `record_into` or `record_body`."""
        line = self._stream.read_line(self._stream.limits.record_s)
        if not line:
            raise errors.Unreachable(f"{self._stream.peer_name} disconnected in the middle of a request")
        return wire.parse_record(line)

    def record_into(self, view: memoryview) -> None:
        """Fill the view from the current record's body."""
        self.traffic.received_bytes += len(view)
        self._stream.read_into(view)

    def record_body(self, record: Line) -> bytes:
        """Read the current record's whole body."""
        self.traffic.received_bytes += record.length
        return self._stream.read_body(record.length)

    def take_descriptor(
        self, accepts_mode: Callable[[int], bool] = stat.S_ISREG, expected: str = "a regular file"
    ) -> int:
        """Return the descriptor that was passed with the line. The caller closes it. Raises Refused, ProtocolError.

        `accepts_mode` checks the file's mode.
        """
        if Right.LOCAL not in self.peer.rights:
            raise errors.ProtocolError("descriptors can only be passed over the control socket")
        fd = self._stream.take_descriptor()
        if not accepts_mode(os.fstat(fd).st_mode):
            os.close(fd)
            raise errors.Refused(f"the passed descriptor is not {expected}; send its bytes instead")
        return fd

    def part(self, *pieces: bytes | memoryview) -> None:
        """Send one PART made of these pieces."""
        size = sum(map(len, pieces))
        self.sent_bytes += size
        self.traffic.sent_bytes += size
        self._stream.send(wire.format_part(size), *pieces)

    def reverse(self) -> Stream:
        """Reverse the roles: return the stream, on which we now send requests and the peer responds."""
        self.is_busy = False
        return self._stream

    def reply(self, data: bytes | memoryview = b"") -> None:
        """Send the final OK line of a successful request."""
        # Set this before sending, so that a partly sent response is never followed by an ERR line.
        self.has_replied = True
        self.sent_bytes += len(data)
        self.traffic.sent_bytes += len(data)
        self._stream.send(wire.format_ok(len(data)), data, is_alone=True)
