"""Types and helpers for directory downloads: the tree being created and the files still to be fetched."""

from __future__ import annotations

import contextlib
import os
from typing import TYPE_CHECKING, NamedTuple, Protocol

from p2pfs.client.download.modes_and_times import NO_ATTRS, FileAttrs
from p2pfs.core.ipld.cid import CID, RAW
from p2pfs.core.protocol import wire

if TYPE_CHECKING:
    from p2pfs.client.download.update.atomic_replace import Destination
    from p2pfs.crypt.directory_index import IndexRow
    from p2pfs.crypt.encrypted_content import EncryptedContent


class TreeBuilder(Protocol):
    """Creates local entries as a directory listing is walked."""

    @property
    def names(self) -> tuple[bytes, ...]:
        """The path components from the target to the current directory."""

    def enter(self, name: bytes, attrs: FileAttrs = NO_ATTRS) -> None:
        """Enter a directory, creating it if necessary."""

    def leave(self) -> None:
        """Return to the parent directory."""

    def symlink(self, name: bytes, target: bytes, attrs: FileAttrs = NO_ATTRS) -> None:
        """Create a symbolic link."""

    def sync(self) -> None:
        """Signal that all entries of the current directory have been created."""


class FileJob(NamedTuple):
    """A file that is still to be fetched."""

    fd: int
    cid: CID
    size: int | None
    """The size according to the directory."""
    row: IndexRow | None = None
    """The file's index row, if the directory is encrypted."""
    attrs: FileAttrs = NO_ATTRS
    dest: Destination | None = None
    """The destination in an update. `fd` is then opened only if the file differs."""
    encrypted: EncryptedContent | None = None
    """Set for an encrypted object. `size` is then that of the plaintext."""
    names: tuple[bytes, ...] = ()
    """The path components from the target to the file."""

    @property
    def is_small(self) -> bool:
        """Whether the file is a single leaf that is small enough to fetch in a batch."""
        return self.cid.codec == RAW and self.size is not None and self.size <= wire.MAX_SMALL


Batch = list[FileJob]
"""Several small files, or a single file of any size."""


def write_small(fd: int, data: memoryview) -> None:
    """Write a small file's content, unless the file already has it."""
    size = os.fstat(fd).st_size
    if size:
        if os.pread(fd, len(data) + 1, 0) == data:
            return
        os.ftruncate(fd, 0)
    done = 0
    while done < len(data):
        done += os.pwrite(fd, data[done:], done)
    # Start writeback now, together with the rest of the batch, instead of at the sync.
    with contextlib.suppress(OSError):
        os.posix_fadvise(fd, 0, 0, os.POSIX_FADV_DONTNEED)


def close_batch(batch: Batch) -> None:
    """Close the open descriptors of a batch."""
    for job in batch:
        if job.fd >= 0:
            os.close(job.fd)
