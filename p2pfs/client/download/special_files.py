"""What is there under a name and is no file that could be replaced: a pipe, a device, what /dev/stdout stands for.

It is written to, and stays what it is.
"""

from __future__ import annotations

import contextlib
import errno
import itertools
import os
import stat
import time
from collections.abc import Iterable, Iterator
from typing import IO

from p2pfs import errors
from p2pfs.client.answers import OnProgress, Progress
from p2pfs.client.local_files import local_errors
from p2pfs.client.rpc.deadline import Deadline

MAX_LINKS = 40
"""In a row, as Linux follows them."""
READER_PAUSE_S = 0.05


def own_descriptor(path: str) -> int | None:
    """The descriptor of this process that a path stands for: of /dev/stdout, /dev/fd/3, or a link to one of them.

    Opened by its path a file would be written from its start, whatever `>>` said.
    """
    for _ in range(MAX_LINKS):
        try:
            folder, name = os.path.realpath(os.path.dirname(path)), os.path.basename(path)
        except OSError:  # there is no current folder any more
            return None
        if folder == f"/proc/{os.getpid()}/fd" and name.isdecimal():
            return int(name)
        if not os.path.islink(path):
            return None
        path = os.path.join(folder, os.readlink(path))
    return None


def is_special(path: str) -> bool:
    """True for what is written to, and not replaced."""
    try:
        mode = os.stat(path).st_mode
    except (OSError, ValueError):
        return False
    return not stat.S_ISDIR(mode) and (not stat.S_ISREG(mode) or own_descriptor(path) is not None)


def write(
    path: str, pieces: Iterator[bytes], force: bool, deadline: Deadline, progress: OnProgress | None
) -> None:
    """Write what comes into it."""
    first = next(pieces, b"")  # what cannot be had is told before anything is opened
    done = 0
    with opened(path, force, deadline) as file:
        for piece in itertools.chain([first], pieces):
            write_all(file, [piece])
            done += len(piece)
            if progress is not None:
                progress(Progress(done, None))


@contextlib.contextmanager
def opened(path: str, force: bool, deadline: Deadline) -> Iterator[IO[bytes]]:
    """What `is_special`, open for writing. Raises Refused for a disk without `force`: all that is on it would be gone.

    Of a FIFO a reader is awaited.
    """
    with local_errors(path):
        if stat.S_ISBLK(os.stat(path).st_mode) and not force:
            raise errors.Refused(f"{path} is a block device; --force overwrites what is on it")
        own = own_descriptor(path)
        fd = _open(path, deadline) if own is None else os.dup(own)
        with open(fd, "wb", buffering=0) as file:
            yield file


def _open(path: str, deadline: Deadline) -> int:
    while True:
        try:
            fd = os.open(path, os.O_WRONLY | os.O_NONBLOCK | os.O_NOCTTY | os.O_CLOEXEC)
        except OSError as error:
            if error.errno != errno.ENXIO or not stat.S_ISFIFO(os.stat(path).st_mode):
                raise
            time.sleep(min(READER_PAUSE_S, deadline.wait_s()))
        else:
            os.set_blocking(fd, True)
            return fd


def write_all(file: IO[bytes], pieces: Iterable[bytes]) -> None:
    """Bytes into an unbuffered file, which may take only some of them at once."""
    for piece in pieces:
        view = memoryview(piece)
        while view:
            view = view[file.write(view) :]
