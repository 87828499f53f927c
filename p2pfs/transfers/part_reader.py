"""Reads the content of one file in an upload: bytes as they are, compressed, or copied from stored files."""

import time
from collections.abc import Iterator

from p2pfs import errors
from p2pfs.formats.ipld.cid import CID
from p2pfs.formats.zstd_frames import Decompressor
from p2pfs.net.server import Session
from p2pfs.protocol.verbs import MAX_SMALL
from p2pfs.transfers.reuse import Reuse

_EMPTY = memoryview(b"")


class PartReader:
    """A file's PART, ZSTD and COPY records, up to its END, as a `Source`."""

    def __init__(self, session: Session, reuse: Reuse | None = None) -> None:
        self._session = session
        self._reuse = reuse
        self._remaining = 0
        """The bytes of the record's body that have not been read."""
        self._is_compressed = False
        self._decompressor: Decompressor | None = None
        self._pieces: Iterator[memoryview] = iter(())
        """The content that is at hand without another byte from the client."""
        self._piece = _EMPTY
        self._silent_s = 0.0
        self.is_eof = False
        self.is_dropped = False
        self.expected: CID | None = None
        """The CID that the client has computed. Of a stream, it knows that only at the end."""

    def read_arrived(self, view: memoryview) -> int:
        """See `Source.read_arrived`."""
        done = 0
        while done < len(view) and self._has_content():
            if self._piece:
                count = min(len(self._piece), len(view) - done)
                view[done : done + count], self._piece = self._piece[:count], self._piece[count:]
                done += count
            elif self._is_compressed:
                if not (count := self._receive(scratch := memoryview(bytearray(min(self._remaining, MAX_SMALL))))):
                    break
                self._decompressor = self._decompressor or Decompressor()
                self._pieces = map(memoryview, self._decompressor.add(scratch[:count]))
            else:
                done += (count := self._receive(wanted := view[done : done + self._remaining]))
                if count < len(wanted):
                    break
        return done

    def _receive(self, view: memoryview) -> int:
        self._remaining -= (count := self._session.record_arrived(view))
        return count

    def _has_content(self) -> bool:
        while not self._has_piece() and not self._remaining and not self.is_eof and self._session.has_record():
            kind = (record := self._session.next_record()).verb.name
            if kind in ("END", "DROP"):
                self.is_eof, self.is_dropped = True, kind == "DROP"
            elif kind in ("PART", "ZSTD"):
                self._remaining, self._is_compressed = record.length, kind == "ZSTD"
            elif kind == "COPY" and self._reuse is not None:
                self._pieces = self._reuse.copy(*record.args)
            elif kind == "EXPECT" and self._reuse is not None:
                self.expected = record.args[0]
            else:
                raise errors.ProtocolError(f"{kind} is not allowed inside a file")
        return bool(self._piece or self._remaining)

    def _has_piece(self) -> bool:
        self._piece = self._piece or next(self._pieces, _EMPTY)
        return bool(self._piece)

    def wait(self, size: int, seconds: float) -> bool:
        """See `Source.wait`. Raises DeadlinePassed, Unreachable."""
        stream, start = self._session.stream, time.monotonic()
        limit_s = stream.limits.record_s
        if self._has_piece() or (stream.can_read() if self._remaining else stream.has_line()):
            is_ready = True
        else:
            if self._reuse is not None:
                self._reuse.pause()
            is_ready = stream.await_data(min(seconds, limit_s))
        self._silent_s = 0.0 if is_ready else self._silent_s + time.monotonic() - start
        if self._silent_s >= limit_s:
            raise errors.DeadlinePassed(f"{stream.peer_name} sent nothing for {limit_s:g} s")
        return is_ready
