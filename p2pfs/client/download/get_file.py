"""Downloads a stored file into an open descriptor, on its own or as part of a directory."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator

from p2pfs import errors
from p2pfs.base.sparse import is_hole, is_zero
from p2pfs.client.answers import FetchEnd, OnProgress, Progress, ReadEnd, Stat
from p2pfs.client.rpc.calls import Calls
from p2pfs.client.rpc.deadline import Deadline
from p2pfs.formats.ipld.cid import CID
from p2pfs.formats.json_records import decode
from p2pfs.protocol import wire


class ByteCounter:
    """Counts the bytes of a file that are in place, and reports them. It raises once the deadline has passed."""

    def __init__(self, size: int | None, deadline: Deadline, progress: OnProgress | None) -> None:
        self.done = 0
        self._size, self._deadline, self._progress = size, deadline, progress

    def advance(self, count: int) -> None:
        """Add bytes."""
        self._deadline.wait_s()
        self.done += count
        if self._progress is not None:
            self._progress(Progress(self.done, self._size))


def fetch_into(
    calls: Calls, fd: int, cid: CID, target: str, deadline: Deadline, progress: OnProgress | None
) -> None:
    """Have the local node write a stored file to `fd`, keeping existing data that is already correct.

    After a failure, calling it again resumes the download. `target` names the file in a NoSpace error.
    """
    parts = calls.parts(deadline, FetchEnd, "FETCH", str(cid), fds=(fd,))
    try:
        for part in parts:
            row = wire.parse_json(part, dict)
            if progress is not None:
                progress(decode(Progress, row))
    except errors.NoSpace as error:  # the node does not know the file's name
        raise errors.NoSpace(f"{target}: {error}") from None
    check_cid(parts.end.cid, cid)
    size = os.fstat(fd).st_size
    if size != parts.end.size:
        raise errors.Refused(f"{cid}: the file has {size} bytes now, not {parts.end.size}; another process writes it")


def read_into(
    calls: Calls, fd: int, cid: CID, size: int | None, deadline: Deadline, progress: OnProgress | None
) -> None:
    """Like `fetch_into`, but for a remote node: verify existing data locally and request the rest."""
    counter = ByteCounter(size, deadline, progress)
    try:
        for start, stop in _missing_ranges(calls, fd, cid, size, deadline, counter.advance):
            parts = calls.parts(deadline, ReadEnd, "READ", str(cid), start, None if stop is None else stop - start)
            offset = start
            for part in parts:
                write_at(fd, memoryview(part), offset)
                offset += len(part)
                counter.advance(len(part))
            check_cid(parts.end.cid, cid)
            if offset != (parts.end.size if stop is None else stop):
                raise errors.ProtocolError(f"{cid}: {parts.end.size} bytes were announced, {offset} arrived")
        os.ftruncate(fd, counter.done)
    except BaseException:
        if cid.is_leaf:  # a partial block cannot be verified
            os.ftruncate(fd, 0)
        raise


def _missing_ranges(
    calls: Calls, fd: int, cid: CID, size: int | None, deadline: Deadline, on_valid: Callable[[int], None]
) -> Iterator[tuple[int, int | None]]:
    """Yield the (start, stop) ranges to fetch. A stop of None means the end of the file."""
    if size is not None and os.fstat(fd).st_size:
        from p2pfs.client.download import matching_ranges  # only needed to resume

        parts = matching_ranges.block_ranges(matching_ranges.loader(calls, deadline), cid, size)
        for start, stop in matching_ranges.missing_ranges(fd, parts, on_valid):
            # The size of a single-block file is unverified, so read to the end.
            yield start, None if cid.is_leaf else stop
        return
    os.ftruncate(fd, 0)
    yield 0, None


def write_at(fd: int, data: memoryview, offset: int) -> None:
    """Write at an offset, but skip zeros in a hole or past the end. The caller must set the final length."""
    if is_zero(data) and (offset >= os.fstat(fd).st_size or is_hole(fd, offset, len(data))):
        return
    while data:
        count = os.pwrite(fd, data, offset)
        data = data[count:]
        offset += count


def check_cid(sent: CID, expected: CID) -> None:
    """Raise ProtocolError if the node sent a different CID than requested."""
    if sent != expected:
        raise errors.ProtocolError(f"the node sent {sent} for {expected}")


def symlink_target(info: Stat) -> str:
    """Return a symbolic link's target. Raises Malformed if it is empty or contains a NUL."""
    if not info.target or "\0" in info.target:
        raise errors.Malformed(f"{info.cid}: a symbolic link to {info.target!r} cannot exist")
    return info.target
