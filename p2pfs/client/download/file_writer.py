"""What a node sends, put into an open file: for a single file and for those of a directory."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Callable, Iterator

from p2pfs import errors
from p2pfs.client.answers import FetchEnd, OnProgress, Progress, ReadEnd, Stat
from p2pfs.client.parsing import parse
from p2pfs.client.rpc.calls import Calls
from p2pfs.client.rpc.deadline import Deadline
from p2pfs.core.ipld.cid import CID
from p2pfs.core.protocol import wire
from p2pfs.sparse import is_hole, is_zero


def fetch_into(
    calls: Calls, fd: int, cid: CID, target: str, deadline: Deadline, progress: OnProgress | None
) -> None:
    """Have the local node make a descriptor's file equal to a stored one; it keeps what is there and right.

    After a failure, calling again completes the file. `target`: what to call it when there is no room for it.
    """
    parts = calls.parts(deadline, FetchEnd, "FETCH", str(cid), fds=(fd,))
    try:
        for part in parts:
            row = wire.parse_json(part, dict)
            if progress is not None:
                progress(parse(Progress, row))
    except errors.NoSpace as error:  # of the node, which knows no name
        raise errors.NoSpace(f"{target}: {error}") from None
    check_cid(parts.end.cid, cid)
    size = os.fstat(fd).st_size
    if size != parts.end.size:
        raise errors.Refused(f"{cid}: the file has {size} bytes now, not {parts.end.size}; somebody else writes to it")


def read_into(
    calls: Calls, fd: int, cid: CID, size: int | None, deadline: Deadline, progress: OnProgress | None
) -> None:
    """As `fetch_into`, for a node that is elsewhere: what is there already is compared here, and the rest is sent."""
    done = 0

    def advance(count: int) -> None:
        nonlocal done
        deadline.wait_s()
        done += count
        if progress is not None:
            progress(Progress(done, size))

    try:
        for start, stop in _missing(calls, fd, cid, size, deadline, advance):
            parts = calls.parts(deadline, ReadEnd, "READ", str(cid), start, None if stop is None else stop - start)
            at = start
            for part in parts:
                write_at(fd, memoryview(part), at)
                at += len(part)
                advance(len(part))
            check_cid(parts.end.cid, cid)
            if at != (parts.end.size if stop is None else stop):
                raise errors.ProtocolError(f"{cid}: {parts.end.size} bytes were announced, {at} came")
        os.ftruncate(fd, done)
    except BaseException:
        if cid.is_leaf:  # half a block can be compared with nothing
            os.ftruncate(fd, 0)
        raise


def _missing(
    calls: Calls, fd: int, cid: CID, size: int | None, deadline: Deadline, right: Callable[[int], None]
) -> Iterator[tuple[int, int | None]]:
    """What has to come; None is the end, wherever that is."""
    if size is not None and os.fstat(fd).st_size:
        from p2pfs.client.download import resume  # only who goes on needs it

        with contextlib.suppress(errors.UnknownVerb):  # of an older node, at the root: nothing came yet
            parts = resume.parts(resume.loader(calls, deadline), cid, size)
            for start, stop in resume.missing(fd, parts, right):
                # Of a single block the size is a claim: what comes is the file.
                yield start, None if cid.is_leaf else stop
            return
    os.ftruncate(fd, 0)
    yield 0, None


def write_at(fd: int, data: memoryview, offset: int) -> None:
    """Write into a file; zeros stay a hole, or become one at its end: who ends with some sets the length."""
    if is_zero(data) and (offset >= os.fstat(fd).st_size or is_hole(fd, offset, len(data))):
        return
    while data:
        count = os.pwrite(fd, data, offset)
        data = data[count:]
        offset += count


def check_cid(sent: CID, wanted: CID) -> None:
    """Raises ProtocolError when a node sent something else than what it was asked for."""
    if sent != wanted:
        raise errors.ProtocolError(f"the node sent {sent} for {wanted}")


def link_text(found: Stat) -> str:
    """Where a symbolic link points. Raises Malformed for what no link can hold."""
    if not found.target or "\0" in found.target:
        raise errors.Malformed(f"{found.cid}: a symbolic link to {found.target!r} cannot exist")
    return found.target
