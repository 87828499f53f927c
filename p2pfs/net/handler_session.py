"""How a method becomes the handler of a verb, and what it sees of its connection: the caller, bodies and records."""

import functools
import inspect
import os
import stat
from collections.abc import Callable, Iterable
from typing import Any

from p2pfs import errors, metrics
from p2pfs.formats.ipld.cid import CID
from p2pfs.net import connection_limits
from p2pfs.net.framed_socket import Stream
from p2pfs.net.tls import PeerIdentity
from p2pfs.protocol import wire
from p2pfs.protocol.limits import UNLIMITED, Limit
from p2pfs.protocol.rights import ROLES, Right
from p2pfs.protocol.verbs import NOTHING, AnyVerb, Verb
from p2pfs.protocol.wire import Line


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
        """The peer reverse-dialled this connection for our use (REVERSE), so shutdown need not wait for it."""
        self.sent_bytes = 0
        """The response bytes sent so far."""
        self.title = ""
        """A description of the request, if its request line does not give one."""
        self.progress: Callable[[], object] = object
        """Returns what the request reports as its progress."""
        self.is_paused: Callable[[], bool] = bool
        """Returns whether the request is waiting for a slow client."""
        self.owed_bytes = 0
        """The unsent length of a body whose line was sent. Nothing else can be sent before it."""
        self._line = b""
        """What is unsent of that line."""
        self._last_root: CID | None = None
        self.traffic = metrics.RequestStats()
        """The traffic counters for this request."""

    @property
    def quota_key(self) -> str | None:
        """The key for the caller's share of the node's buffers. None for the control socket, which is unlimited."""
        return None if self.peer.kind == "local" else connection_limits.quota_key(self.peer)

    @property
    def member_id(self) -> str:
        """The caller's ID as authenticated by TLS, for a verb that only members may send."""
        assert self.peer.id is not None, "the rights were checked earlier"
        return self.peer.id

    @property
    def limit(self) -> Limit:
        """The names on which the caller may work."""
        return self.peer.limit or UNLIMITED

    def rights_as(self, role: str | None) -> Right:
        """Return the caller's rights to the names that it may write, within the role of the user for whom it acts."""
        return (ROLES["admin"] if self.peer.limit else self.peer.rights) & ROLES[role or "admin"]

    def name_root(self, root: CID) -> None:
        """Tell a limited caller the root of what it reads, unless other greenlets may be sending."""
        if root != self._last_root and self.progress is object and not (self.has_replied or self.owed_bytes):
            self._last_root = root
            self._stream.send(wire.format_root(root))

    def check_awaited(self) -> None:
        """Raise Interrupted if a remote client has reset the connection. Call it before a commit.

        While this node was frozen, the client may have gone on at another, and written a newer version since.
        """
        if self.peer.kind == "client" and self._stream.is_reset():
            raise errors.Interrupted("the client has given the request up")

    def begin(self) -> None:
        """Reset the per-request state. The server calls this before each request."""
        self.unread_bytes = 0
        self.has_replied = self.is_reversed = False
        self.sent_bytes = 0
        self.title, self.progress, self.is_paused = "", object, bool
        self.traffic = metrics.RequestStats()  # discards the counts until a request is parsed

    def body(self) -> bytes:
        """Read the request body."""
        length, self.unread_bytes = self.unread_bytes, 0
        self.traffic.received_bytes += length
        return self._stream.read_body(length)

    def body_into(self, *views: memoryview) -> None:
        """Fill views with the next bytes of the request body. No other greenlet may use the session."""
        size = sum(map(len, views))
        self.unread_bytes -= size
        self.traffic.received_bytes += size
        self._stream.read_all(views, is_alone=True)

    def skip_body(self) -> None:
        """Discard the rest of the request body."""
        length, self.unread_bytes = self.unread_bytes, 0
        self._stream.skip(length)

    def next_record(self) -> Line:
        """Read the next record of a streaming request. Read its body with `record_arrived` or `record_body`."""
        line = self._stream.read_line(self._stream.limits.record_s)
        if not line:
            raise errors.Unreachable(f"{self._stream.peer_name} disconnected in the middle of a request")
        return wire.parse_record(line)

    def has_record(self) -> bool:
        """Return whether `next_record` would end without waiting."""
        return self._stream.has_line()

    def record_arrived(self, view: memoryview) -> int:
        """Read what has arrived of the current record's body, without waiting, and return its length."""
        count = self._stream.read_arrived(view)
        self.traffic.received_bytes += count
        return count

    @property
    def stream(self) -> Stream:
        """The connection, for waiting on it."""
        return self._stream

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

    def offer(self, data: memoryview) -> int:
        """Send as much as takes no waiting, as the start of a PART unless a body is owed. Return that count.

        The caller must offer the rest later, and send nothing else meanwhile.
        """
        if not self.owed_bytes and data:
            self.owed_bytes = min(len(data), wire.MAX_PART)
            self._line = wire.format_part(self.owed_bytes)
        if self._line:
            self._line = self._line[self._stream.offer(memoryview(self._line)) :]
        count = 0 if self._line else self._stream.offer(data[: self.owed_bytes])
        self.owed_bytes -= count
        self.sent_bytes += count
        self.traffic.sent_bytes += count
        return count

    def await_room(self, seconds: float) -> bool:
        """Wait until `offer` would send something, and return False on timeout."""
        return self._stream.await_room(seconds)

    def begin_reply(self, length: int) -> None:
        """Like `reply`, for a body that follows through `offer`. It must not be empty."""
        self.has_replied, self.owed_bytes, self._line = True, length, wire.format_ok(length)

    def reverse(self) -> Stream:
        """Reverse the roles: return the stream, on which we now send requests and the peer responds."""
        self.is_busy = False
        return self._stream

    def reply(self, *pieces: bytes | memoryview) -> None:
        """Send the final OK line of a successful request, with a body made of these pieces."""
        # Set this before sending, so that a partly sent response is never followed by an ERR line.
        self.has_replied = True
        size = sum(map(len, pieces))
        self.sent_bytes += size
        self.traffic.sent_bytes += size
        self._stream.send(wire.format_ok(size), *pieces, is_alone=True)


Handler = Callable[[Session, Line], None]
"""Serves a request whose line has been read, and sends the response."""


class Replied:
    """What a method returns if it has sent the response itself, as from buffers that it must give back."""


REPLIED = Replied()
_Actions = dict[str, tuple[AnyVerb, Callable[[Session, Any], object]]]
"""The handlers of one verb. That of the action "" takes what no other does."""
type Method[Owner, Request, Response] = Callable[[Owner, Session, Request], Response | Replied]


def handles[Owner, Request, Response](
    *verbs: Verb[Request, Response], admits_limited: bool = False,
) -> Callable[[Method[Owner, Request, Response]], Method[Owner, Request, Response]]:
    """Mark a method as the handler of a verb, for `handlers_of`. It takes the request, and returns the response.

    One that `admits_limited` also serves limited callers, who lack the verb's rights. It must keep to `Session.limit`.
    """
    def mark(method: Method[Owner, Request, Response]) -> Method[Owner, Request, Response]:
        vars(method).update(verbs=verbs, admits_limited=admits_limited)
        return method

    return mark


def handlers_of(*owners: object) -> dict[str, Handler]:
    """Return the marked methods of these objects, by the name of their verb."""
    return _by_verb((method, getattr(owner, name)) for owner in owners for name, method in _methods(owner))


def limited_handlers_of(narrowed: Callable[[Any, Session, Limit], object], *owners: object) -> dict[str, Handler]:
    """Like `handlers_of`, for those that admit limited callers. Each runs on what `narrowed` makes of its owner."""
    def call(owner: object, name: str, session: Session, request: object) -> object:
        return getattr(narrowed(owner, session, session.limit), name)(session, request)

    return _by_verb(
        (method, functools.partial(call, owner, name))
        for owner in owners for name, method in _methods(owner) if vars(method).get("admits_limited")
    )


def _methods(owner: object) -> list[tuple[str, Any]]:
    return inspect.getmembers(type(owner), inspect.isfunction)


def _by_verb(methods: Iterable[tuple[object, Callable[[Session, Any], object]]]) -> dict[str, Handler]:
    actions: dict[str, _Actions] = {}
    for method, call in methods:
        for verb in vars(method).get("verbs", ()):
            actions.setdefault(verb.name, {})[verb.action] = verb, call
    return {name: functools.partial(_serve, it) for name, it in actions.items()}


def _serve(actions: _Actions, session: Session, line: Line) -> None:
    if not any(actions):
        verb, method = actions[""]
        body = b"" if verb.body_type is NOTHING else session.body()
    else:
        action, rest = wire.split_action(line, body := session.body())
        if isinstance(action, str) and action in filter(None, actions):
            (verb, method), body = actions[action], rest
        elif "" in actions:
            verb, method = actions[""]
        else:
            raise errors.UsageError(f"{line.verb.name} has no action {action!r:.40}; there are: {', '.join(actions)}")
    response = method(session, wire.decode_request(verb, line.args, body))
    if response is not REPLIED:
        session.reply(wire.encode_body(response))
