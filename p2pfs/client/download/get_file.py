"""Downloads a stored file into an open descriptor, on its own or as part of a directory."""

import os
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager
from typing import NamedTuple

from p2pfs import errors
from p2pfs.base.sparse import is_hole, is_zero
from p2pfs.base.thread_pool import ThreadPool
from p2pfs.client.rpc.calls import Calls, Ended
from p2pfs.client.rpc.deadline import Deadline
from p2pfs.client.tally import OnBytes
from p2pfs.formats.ipld.cid import CID
from p2pfs.formats.json_records import decode
from p2pfs.pins.verbs import FETCH, READ, ByRef, ReadEnd, ReadRange, Stat
from p2pfs.protocol import wire
from p2pfs.protocol.verbs import Progress
lazy from p2pfs.client.download import matching_ranges

FLUSH_BYTES = 32 << 20
"""A download is synced in the background at this interval, so the final sync has little left to do."""


class Gaps(NamedTuple):
    """An open part file, and the whole leaves of a stored file that it lacks."""

    fd: int
    cid: CID
    ranges: Sequence[tuple[int, int | None]]
    """A stop of None means the end of the file."""
    kept_bytes: int


def fetch_into(calls: Calls, fd: int, cid: CID, target: str, deadline: Deadline, on_bytes: OnBytes) -> None:
    """Have the local node write a stored file to `fd`, keeping existing data that is already correct.

    After a failure, calling it again resumes the download. `target` names the file in a NoSpace error.
    """
    parts, done = calls.stream(deadline, FETCH, ByRef(str(cid)), fds=(fd,)), 0
    try:
        for part in parts:
            before, done = done, decode(Progress, wire.parse_json(part, dict)).bytes
            on_bytes(done - before, False)
    except errors.NoSpace as error:  # the node does not know the file's name
        raise errors.NoSpace(f"{target}: {error}") from None
    check_cid(parts.end.cid, cid)
    size = os.fstat(fd).st_size
    if size != parts.end.size:
        raise errors.Refused(f"{cid}: the file has {size} bytes now, not {parts.end.size}; another process writes it")
    on_bytes(size - parts.end.kept_bytes - done, False)  # only now does the node say how much it has kept
    on_bytes(parts.end.kept_bytes, True)


def find_gaps(calls: Calls, fd: int, cid: CID, size: int | None, deadline: Deadline, on_bytes: OnBytes) -> Gaps:
    """Verify what an interrupted get has left in a part file."""
    if size is None or not os.fstat(fd).st_size:
        os.ftruncate(fd, 0)
        return Gaps(fd, cid, [(0, None)], 0)
    kept = 0

    def keep(count: int) -> None:
        nonlocal kept
        kept += count
        on_bytes(count, True)

    parts = matching_ranges.block_ranges(matching_ranges.loader(calls, deadline), cid, size)
    missing = list(matching_ranges.missing_ranges(fd, parts, keep))
    return Gaps(fd, cid, missing, kept)


def fill_gaps(calls: Calls, files: Sequence[Gaps], deadline: Deadline, on_bytes: OnBytes) -> Iterator[Gaps]:
    """Fetch the gaps of all files together, and yield each file once it is complete. An error concerns the next one."""
    # The size of a single-block file is unverified, so read to the end.
    files = [it._replace(ranges=[(0, None)]) if it.cid.is_leaf and it.ranges else it for it in files]
    requests = (
        ReadRange(str(it.cid), start, None if stop is None else stop - start)
        for it in files for start, stop in it.ranges
    )
    with closing(calls.pipeline(deadline, READ, requests)) as responses:
        for file in files:
            try:
                fetched = sum(_receive(file, start, stop, responses, on_bytes) for start, stop in file.ranges)
            except BaseException:
                if file.cid.is_leaf:  # a partial block cannot be verified
                    os.ftruncate(file.fd, 0)
                raise
            os.ftruncate(file.fd, file.kept_bytes + fetched)
            yield file
        next(responses, None)  # gives the connection back


def _receive(
    file: Gaps, start: int, stop: int | None, responses: Iterator[bytes | Ended[ReadEnd]], on_bytes: OnBytes
) -> int:
    offset = start
    with syncing_behind(file.fd) as on_written:
        while isinstance(part := next(responses), bytes):
            write_at(file.fd, memoryview(part), offset)
            offset += len(part)
            on_bytes(len(part), False)
            on_written(len(part))
    check_cid(part.result.cid, file.cid)
    if offset != (part.result.size if stop is None else stop):
        raise errors.ProtocolError(f"{file.cid}: {part.result.size} bytes were announced, {offset} arrived")
    return offset - start


@contextmanager
def syncing_behind(fd: int) -> Iterator[Callable[[int], None]]:
    """Yield a function to call with each number of bytes written, which lets the disk work while the caller goes on.

    Raises the error of such a sync. The kernel reports it only once, so the final sync would miss it.
    """
    unflushed, flush = 0, None

    def on_written(count: int) -> None:
        nonlocal unflushed, flush
        unflushed += count
        if unflushed >= FLUSH_BYTES and (flush is None or flush.done()):
            running.close()
            flush, unflushed = running.enter_context(ThreadPool(1, "flush")).submit(lambda: os.fdatasync(fd)), 0
            running.callback(flush.result)

    with ExitStack() as running:
        yield on_written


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
