"""Streams dashboard updates as server-sent events at GET /events. All listeners share one poller of the node."""

import contextlib
import json
import time
from collections.abc import Callable, Generator, Iterator
from typing import Any

from werkzeug.wrappers import Response

from p2pfs import errors, green
from p2pfs.client.parity_text import parity_text, stripes_text
from p2pfs.formats.json_records import encode
from p2pfs.gateway.common.node_client import NodeClient
from p2pfs.gateway.common.request_context import RequestContext
from p2pfs.health.console_verbs import CLUSTER_SHARDS, CLUSTER_TRAFFIC, STEP_S
from p2pfs.health.status_summary import digest
from p2pfs.pins.gateway_verbs import FILES_STAMP

MAX_LISTENERS = 256
HEARTBEAT_S = 15.0
"""A disconnected listener is detected only when something is sent to it."""
MAX_STREAM_S = 300.0
"""A stream ends after this long. The browser then reconnects."""
PAUSE_S = 1.0
"""The pause between polling rounds."""
RETRY_MS = 1000
BEAT = "beat"
"""The event that follows every response from the node. A page that gets none for 4 s marks its data as stale."""
OMITTED_FIELDS = {"uptime_s", "buffers_in_use", "memory_bytes"}
"""Status fields that change constantly and are not displayed."""


def _status(node: NodeClient) -> Any:
    fields = encode(status := node.status())
    return {key: value for key, value in fields.items() if key not in OMITTED_FIELDS} | {
        "stripes_text": stripes_text(status.stripes), "parity_text": status.parity and parity_text(status.parity),
        "digest": encode(digest(fields)),
    }


def _peers(node: NodeClient) -> Any:
    fields = ("name", "id", "state", "self", "zone", "used", "free", "version", "error")
    return [{key: row.get(key) for key in fields} for row in map(encode, node.peers())]


QUERIES: tuple[tuple[str, float, Callable[[NodeClient], Any]], ...] = (
    ("peers", 1.0, _peers),
    ("status", 1.0, _status),
    ("files", 1.0, lambda node: node.transport.call(FILES_STAMP, None)),
    ("shards", 3.0, lambda node: str(node.transport.call(CLUSTER_SHARDS, None))),
    ("traffic", float(STEP_S), lambda node: encode(node.transport.call(CLUSTER_TRAFFIC, None))),
)
"""Each event's name, polling interval in seconds, and query function."""


class Feed:
    """Broadcasts the latest result of each query to all listeners. The node is polled only while there is a listener.
    """

    def __init__(self) -> None:
        self._latest: dict[str, tuple[int, bytes]] = {}
        self._seq = 0
        self._changed = green.Event()
        self._listeners = 0
        self._group = green.Group("feed")
        self._due: dict[str, float] = {}
        self._is_closed = False

    def listen(self, node: NodeClient) -> Generator[bytes]:
        """Return a stream of the current state, followed by its changes. Raises Busy."""
        if self._listeners >= MAX_LISTENERS:
            raise errors.Busy(f"{MAX_LISTENERS} dashboards are open at this node; close some")
        return self._listen(node)

    def _listen(self, node: NodeClient) -> Generator[bytes]:
        self._listeners += 1
        if self._listeners == 1:
            self._latest.clear()
            self._due.clear()
            self._group.loop("poll", lambda: self._poll(node))
        try:
            yield b"retry: %d\n\n" % RETRY_MS
            seen, deadline = 0, time.monotonic() + MAX_STREAM_S
            # an earlier beat does not show that the node is responding now
            old_beat = self._latest.get(BEAT, (0, b""))[1]
            while not self._is_closed and time.monotonic() < deadline:
                changed = self._changed
                updates = [text for seq, text in sorted(self._latest.values()) if seq > seen and text != old_beat]
                seen = self._seq
                if updates:
                    yield b"".join(updates)
                elif not changed.wait(HEARTBEAT_S):
                    yield b":\n\n"
        finally:
            self._listeners -= 1
            if not self._listeners:
                # A new listener may arrive while the group is closing, and needs a worker that keeps running.
                group, self._group = self._group, green.Group("feed")
                group.close()

    def _poll(self, node: NodeClient) -> float:
        last_error = ""
        for name, every_s, query in QUERIES:
            if time.monotonic() < self._due.get(name, 0.0):
                continue
            try:
                self._publish(name, query(node))
            except errors.P2pfsError as error:
                last_error = str(error)
                break
            except Exception:
                self._publish("trouble", "internal error; see the node's log")
                raise
            self._publish(BEAT, self._seq)
            self._due[name] = time.monotonic() + every_s
        self._publish("trouble", last_error)
        return PAUSE_S

    def _publish(self, name: str, value: Any) -> None:
        text = f"event: {name}\ndata: {json.dumps(value, separators=(',', ':'))}\n\n".encode("ascii")
        if self._latest.get(name, (0, b""))[1] != text:
            self._seq += 1
            self._latest[name] = (self._seq, text)
            changed, self._changed = self._changed, green.Event()
            changed.set()

    def close(self) -> None:
        """End all streams, because the process is shutting down."""
        self._is_closed = True
        self._changed.set()


FEED = Feed()


def handle(ctx: RequestContext) -> Response:
    """Handle GET /events with an event stream."""
    if ctx.segments != ["events"]:
        raise errors.NotFound(f"there is nothing at {ctx.request.path[:200]}")
    headers = {"Cache-Control": "no-store", "X-Accel-Buffering": "no"}
    events = _while_admitted(ctx, FEED.listen(ctx.shared_node))
    return Response(events, headers=headers, content_type="text/event-stream")


def _while_admitted(ctx: RequestContext, events: Generator[bytes]) -> Iterator[bytes]:
    with contextlib.closing(events), contextlib.suppress(errors.IdentityRefused):
        for event in events:
            with contextlib.suppress(errors.Unreachable, errors.DeadlinePassed):  # this outage is what it reports
                ctx.confirm_caller()
            yield event
