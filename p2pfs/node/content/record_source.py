"""Reads the records of a streaming request as they arrive."""

from __future__ import annotations

import time

from p2pfs import errors
from p2pfs.core.protocol.wire import Line
from p2pfs.net.server import Session
from p2pfs.node.transfer.intake import Intake


class PartReader:
    """A file's PART records, up to its END, as a `Source`."""

    def __init__(self, session: Session) -> None:
        self._session = session
        self._remaining = 0
        self._silent_s = 0.0
        self.is_eof = False
        self.is_dropped = False

    def read_arrived(self, view: memoryview) -> int:
        """See `Source.read_arrived`."""
        done = 0
        while done < len(view) and self._has_part():
            wanted = view[done : done + self._remaining]
            count = self._session.record_arrived(wanted)
            self._remaining -= count
            done += count
            if count < len(wanted):
                break
        return done

    def _has_part(self) -> bool:
        while not self.is_eof and not self._remaining and self._session.has_record():
            record = self._session.next_record()
            if record.verb.name in ("END", "DROP"):
                self.is_eof = True
                self.is_dropped = record.verb.name == "DROP"
            elif record.verb.name == "PART":
                self._remaining = record.length
            else:
                raise errors.ProtocolError(f"{record.verb.name} is not allowed inside a file")
        return bool(self._remaining)

    def wait(self, size: int, seconds: float) -> bool:
        """See `Source.wait`. Raises DeadlinePassed, Unreachable."""
        stream, start = self._session.stream, time.monotonic()
        limit_s = stream.limits.record_s
        if stream.can_read() if self._remaining else stream.has_line():
            is_ready = True
        else:
            is_ready = stream.await_data(min(seconds, limit_s))
        self._silent_s = 0.0 if is_ready else self._silent_s + time.monotonic() - start
        if self._silent_s >= limit_s:
            raise errors.DeadlinePassed(f"{stream.peer_name} sent nothing for {limit_s:g} s")
        return is_ready


def next_record(session: Session, intake: Intake) -> Line:
    """Like `Session.next_record`, but the intake waits for the client."""
    if not session.has_record():
        intake.wait(PartReader(session), 1)
    return session.next_record()
