"""What a directory that is got consists of: names that are made, and files that are still to be fetched."""

from __future__ import annotations

import contextlib
import os
from typing import TYPE_CHECKING, NamedTuple, Protocol

from p2pfs.client.download.attributes import NOTHING, Preserved
from p2pfs.core.ipld.cid import CID, RAW
from p2pfs.core.protocol import wire

if TYPE_CHECKING:
    from p2pfs.client.download.atomic_replace import Destination
    from p2pfs.crypt.index import Row


class Tree(Protocol):
    """What is made as the listing says."""

    def enter(self, name: bytes, preserved: Preserved = NOTHING) -> None:
        """Go into a directory, made if need be."""

    def leave(self) -> None:
        """Go back to the one above."""

    def symlink(self, name: bytes, target: bytes, preserved: Preserved = NOTHING) -> None:
        """Make a symbolic link."""

    def sync(self) -> None:
        """The directory has all its names."""


class Job(NamedTuple):
    """A file that is still to be fetched."""

    fd: int
    cid: CID
    size: int | None
    """As the directory says."""
    row: Row | None = None
    """What the index of an encrypted directory says of it."""
    kept: Preserved = NOTHING
    place: Destination | None = None
    """Of an update: what it is for; its descriptor is opened when it turns out to differ."""

    @property
    def is_small(self) -> bool:
        """It is one leaf that travels with others."""
        return self.cid.codec == RAW and self.size is not None and self.size <= wire.MAX_SMALL


Batch = list[Job]
"""Small files, or a single one of any size."""


def fill(fd: int, data: memoryview) -> None:
    """Make a small file hold just these bytes; what is there already, and right, stays."""
    size = os.fstat(fd).st_size
    if size:
        if os.pread(fd, len(data) + 1, 0) == data:
            return
        os.ftruncate(fd, 0)
    done = 0
    while done < len(data):
        done += os.pwrite(fd, data[done:], done)
    # The kernel begins to write it now, with all others of the batch, and not only when it is synced.
    with contextlib.suppress(OSError):
        os.posix_fadvise(fd, 0, 0, os.POSIX_FADV_DONTNEED)


def close(batch: Batch) -> None:
    """Close what is open of it."""
    for job in batch:
        if job.fd >= 0:
            os.close(job.fd)
