"""Reads what a client uploads, and holds nothing scarce while it waits for that client."""

from __future__ import annotations

import contextlib
import functools
import time
from collections.abc import Iterator
from typing import Protocol

from p2pfs.node.transfer.buffers import Buffers
from p2pfs.node.transfer.ingest import Ingest
from p2pfs.pacing.hold_timeout import CHECK_S, HoldTimeout, coalesced
from p2pfs.pacing.spool import Backlog, Spool

SCRATCH_BYTES = 256 * 1024


class Source(Protocol):
    """A stream from a client."""

    @property
    def is_eof(self) -> bool:
        """Whether all of it was read."""

    def read_arrived(self, view: memoryview) -> int:
        """Read what has arrived, without waiting for the client, and return its length."""

    def wait(self, size: int, seconds: float) -> bool:
        """Wait until more has arrived, ideally `size` bytes. Return False after `seconds`. Raises after a stall."""


class BytesSource:
    """A stream that has arrived completely."""

    def __init__(self, data: bytes) -> None:
        self._rest = memoryview(data)
        self.is_eof = False

    def read_arrived(self, view: memoryview) -> int:
        """See `Source.read_arrived`."""
        count = min(len(view), len(self._rest))
        view[:count], self._rest = self._rest[:count], self._rest[count:]
        self.is_eof = not self._rest
        return count

    def wait(self, size: int, seconds: float) -> bool:
        """See `Source.wait`."""
        return True


class Intake:
    """The reading side of one upload. Its methods raise the errors of the source and the ingest, and Busy."""

    def __init__(self, buffers: Buffers, spool: Spool, ingest: Ingest | None = None) -> None:
        self.buffers = buffers
        self.ingest = ingest
        """Is parked while the client pauses."""
        self.is_waiting = False
        self._spool = spool
        self._hold_timeout = HoldTimeout()

    @contextlib.contextmanager
    def backlog(self) -> Iterator[Backlog]:
        """Provide a place for the start of a leaf, whose rest has not arrived."""
        with contextlib.closing(Backlog(self._spool)) as backlog:
            yield backlog

    def fill(self, source: Source, view: memoryview) -> int:
        """Read into a buffer for as long as the client keeps up, and return the count."""
        done = 0
        self._hold_timeout.renew()
        while (done := done + source.read_arrived(view[done:])) < len(view) and not source.is_eof:
            await_rest = functools.partial(source.wait, len(view) - done)
            if not self._hold_timeout.wait(await_rest, self.buffers.is_contended):
                break
        return done

    def wait(self, source: Source, size: int) -> None:
        """Wait until more has arrived, ideally `size` bytes. The caller must hold no buffer."""
        start, self.is_waiting = time.monotonic(), True
        try:
            while not source.wait(size, (self.ingest and self.ingest.park(self._spool)) or coalesced(CHECK_S)):
                if self.ingest is not None:
                    self.ingest.check()
        finally:
            self.is_waiting = False
        self._hold_timeout.record_wait(time.monotonic() - start)

    def read(self, source: Source, size: int) -> bytes:
        """Read up to a block's size. The result is shorter than `size` only at the end."""
        with self.backlog() as arrived:
            while wanted := min(size - len(arrived), SCRATCH_BYTES):
                scratch = memoryview(bytearray(wanted))
                count = source.read_arrived(scratch)
                arrived.append(scratch[:count])
                del scratch
                if source.is_eof:
                    break
                if count < wanted:
                    self.wait(source, wanted - count)
            return arrived.take(size)
