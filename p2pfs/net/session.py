"""What a verb's handler sees of a connection: who asks, the request's body and records, and how to answer."""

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
from p2pfs.net.stream import Stream
from p2pfs.net.tls import Party


class Session:
    """One connection from somebody: what a handler sees of it."""

    def __init__(self, stream: Stream, party: Party) -> None:
        self._stream = stream
        self.party = party
        self.unread_bytes = 0
        """Of the request's body."""
        self.has_replied = False
        self.is_busy = False
        """A request is being answered."""
        self.is_lent = False
        """The other end lends us this connection, see LEND: nobody has to wait for its end to stop."""
        self.sent_bytes = 0
        """Of the answer, so far."""
        self.title = ""
        """What the request is about, where its line does not say so."""
        self.progress: Callable[[], dict[str, Any]] | None = None
        """How far it is: `bytes`, and `size` where that is known. None: `sent_bytes` tells."""
        self.traffic = metrics.Traffic()
        """Where this request's bytes are counted."""

    @property
    def whose(self) -> str | None:
        """Whom its share of the node's room counts for; None: who may open the control socket has no limit."""
        return None if self.party.kind == "local" else connection_limits.who(self.party)

    def begin(self) -> None:
        """Before the next request; for the server."""
        self.unread_bytes = 0
        self.has_replied = self.is_lent = False
        self.sent_bytes = 0
        self.title, self.progress = "", None
        self.traffic = metrics.Traffic()  # of what is no request nobody needs to know

    def body(self) -> bytes:
        """The request's message body."""
        length, self.unread_bytes = self.unread_bytes, 0
        self.traffic.received_bytes += length
        return self._stream.read_body(length)

    def body_into(self, view: memoryview) -> None:
        """The request's body into a buffer of just its length."""
        self.unread_bytes -= len(view)
        self.traffic.received_bytes += len(view)
        self._stream.read_into(view)

    def next_record(self) -> Line:
        """The next record of a streaming request; read its body with `record_into` or `record_body`."""
        line = self._stream.read_line(self._stream.limits.record_s)
        if not line:
            raise errors.Unreachable(f"{self._stream.peer_name} went away in the middle of a request")
        return wire.parse_record(line)

    def record_into(self, view: memoryview) -> None:
        """Bytes of the last record's body."""
        self.traffic.received_bytes += len(view)
        self._stream.read_into(view)

    def record_body(self, record: Line) -> bytes:
        """The last record's whole body."""
        self.traffic.received_bytes += record.length
        return self._stream.read_body(record.length)

    def take_descriptor(self, is_wanted: Callable[[int], bool] = stat.S_ISREG, what: str = "a regular file") -> int:
        """The open file that came with the line; the caller closes it. Raises Refused, ProtocolError.

        `is_wanted` looks at its mode.
        """
        if Right.LOCAL not in self.party.rights:
            raise errors.ProtocolError("descriptors can only be passed over the control socket")
        fd = self._stream.take_descriptor()
        if not is_wanted(os.fstat(fd).st_mode):
            os.close(fd)
            raise errors.Refused(f"the descriptor that came is not one of {what}; send its bytes instead")
        return fd

    def part(self, *pieces: bytes | memoryview) -> None:
        """Send one PART made of these pieces."""
        size = sum(map(len, pieces))
        self.sent_bytes += size
        self.traffic.sent_bytes += size
        self._stream.send(wire.format_part(size), *pieces)

    def turn(self) -> Stream:
        """From now on we ask on this connection, and the other end answers."""
        self.is_busy = False
        return self._stream

    def reply(self, data: bytes | memoryview = b"") -> None:
        """Send the last line: the request was done."""
        # Before the sending: a failure in the middle must not be followed by an ERR line.
        self.has_replied = True
        self.sent_bytes += len(data)
        self.traffic.sent_bytes += len(data)
        self._stream.send(wire.format_ok(len(data)), data)
