"""Writes downloads to targets that cannot be replaced, such as pipes, devices and /dev/stdout.

These are written to in place.
"""

import contextlib
import errno
import itertools
import os
import stat
import time
from collections.abc import Iterable, Iterator
from typing import IO

from p2pfs import errors
from p2pfs.client.part_files import local_errors
from p2pfs.client.rpc.calls import OnProgress
from p2pfs.client.rpc.deadline import Deadline
from p2pfs.protocol.verbs import Progress

MAX_LINKS = 40
"""The longest chain of symbolic links that Linux follows."""
READER_POLL_S = 0.05


def own_descriptor(path: str) -> int | None:
    """Return the descriptor of this process that a path such as /dev/stdout or /dev/fd/3 resolves to, if any.

    Reopening the path would write from the start of the file, even after `>>`.
    """
    for _ in range(MAX_LINKS):
        try:
            folder, name = os.path.realpath(os.path.dirname(path)), os.path.basename(path)
        except OSError:  # the working directory was removed
            return None
        if folder == f"/proc/{os.getpid()}/fd" and name.isdecimal():
            return int(name)
        if not os.path.islink(path):
            return None
        path = os.path.join(folder, os.readlink(path))
    return None


def is_special(path: str) -> bool:
    """Return whether the path must be written in place instead of replaced."""
    try:
        mode = os.stat(path).st_mode
    except (OSError, ValueError):
        return False
    return not stat.S_ISDIR(mode) and (not stat.S_ISREG(mode) or own_descriptor(path) is not None)


def write(
    path: str, pieces: Iterator[bytes], force: bool, deadline: Deadline, progress: OnProgress | None
) -> None:
    """Write the chunks to a special file."""
    first = next(pieces, b"")  # report unavailable content before opening anything
    done = 0
    with open_special(path, force, deadline) as file:
        for piece in itertools.chain([first], pieces):
            write_all(file, [piece])
            done += len(piece)
            if progress is not None:
                progress(Progress(done, None))


@contextlib.contextmanager
def open_special(path: str, force: bool, deadline: Deadline) -> Iterator[IO[bytes]]:
    """Open a special file for writing. For a FIFO, wait for a reader.

    Raises Refused for a block device without `force`, because its contents would be destroyed.
    """
    with local_errors(path):
        if stat.S_ISBLK(os.stat(path).st_mode) and not force:
            raise errors.Refused(f"{path} is a block device; --force overwrites what is on it")
        own_fd = own_descriptor(path)
        fd = _open(path, deadline) if own_fd is None else os.dup(own_fd)
        with open(fd, "wb", buffering=0) as file:
            yield file


def _open(path: str, deadline: Deadline) -> int:
    while True:
        try:
            fd = os.open(path, os.O_WRONLY | os.O_NONBLOCK | os.O_NOCTTY | os.O_CLOEXEC)
        except OSError as error:
            if error.errno != errno.ENXIO or not stat.S_ISFIFO(os.stat(path).st_mode):
                raise
            time.sleep(min(READER_POLL_S, deadline.wait_s()))
        else:
            os.set_blocking(fd, True)
            return fd


def write_all(file: IO[bytes], pieces: Iterable[bytes]) -> None:
    """Write all chunks to an unbuffered file, handling short writes."""
    for piece in pieces:
        view = memoryview(piece)
        while view:
            view = view[file.write(view) :]
