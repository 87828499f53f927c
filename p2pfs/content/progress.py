"""Support for long-running requests: shared error state for their greenlets, and progress reports.

Progress is sent as a PART every half second, which also detects a client that has disconnected.
"""

import contextlib
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager

from p2pfs import errors, green
from p2pfs.net.pacing.hold_timeout import coalesced
from p2pfs.net.server import Session
from p2pfs.protocol import wire
from p2pfs.protocol.verbs import Tick

PROGRESS_S = 0.5
PAUSED_PROGRESS_S = 7.0
"""The interval while a slow client is waited for. A blocked sender may give up on a node that is silent for 10 s."""
UNCHANGED_PROGRESS_S = 25.0
"""The same for a local client while there is nothing new. Unlike one on a slow line, it is not blocked then."""
FINAL_PART_TIMEOUT_S = 10.0


class Work:
    """A task shared by several greenlets. The first error in any of them ends it."""

    def __init__(self) -> None:
        self._error: BaseException | None = None

    def fail(self, name: str, error: BaseException) -> None:
        """Remember the first error; the next `check` raises it."""
        self._error = self._error or error

    def check(self) -> None:
        """Raise the first recorded error, if any."""
        if self._error is not None:
            raise self._error


@contextlib.contextmanager
def report_progress(
    session: Session, snapshot: Callable[[], object], on_disconnect: Callable[[str, BaseException], None],
    messages: Callable[[], Iterable[object]] | None = None,
) -> Iterator[None]:
    """Send the result of `snapshot` periodically during a `with` block, which must not send anything itself.

    `on_disconnect` is called once if sending to the client fails. `messages` returns what is sent, if the client gets
    more than the snapshot, which TRANSFERS shows too.
    """
    stop = green.Event()
    session.progress = snapshot

    def report() -> None:
        sent, due = None, 0.0
        try:
            while not stop.wait(coalesced(PAUSED_PROGRESS_S) if session.is_paused() else PROGRESS_S):
                is_idle = session.is_paused() and session.peer.kind == "local" and time.monotonic() < due
                for current in messages() if messages else [snapshot()]:
                    if current != sent or not is_idle:
                        session.part(wire.encode_body(current))
                        sent, due = current, time.monotonic() + UNCHANGED_PROGRESS_S
        except errors.P2pfsError as error:
            on_disconnect("progress", error)

    group = green.Group("progress", on_disconnect)
    reporter = group.spawn("progress", report)
    try:
        yield
    finally:
        stop.set()
        reporter.join(FINAL_PART_TIMEOUT_S)
        group.close()


def keeping_alive(session: Session) -> AbstractContextManager[None]:
    """Like `report_progress`, for work that has nothing to report, and goes on if the client leaves."""
    return report_progress(session, Tick, lambda name, error: None)
