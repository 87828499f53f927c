"""Jobs for native threads that read, hash and write a block without returning to the event loop.

Each job does all the work for a block between two greenlet switches, with the GIL released nearly throughout. Buffers
belong to the caller.
"""

import contextlib
import functools
import os
from collections.abc import Callable, Sequence
from typing import NamedTuple, Protocol

from p2pfs import errors
from p2pfs.base.sparse import is_hole
from p2pfs.disks.blocks.store_interface import BlockStore
from p2pfs.formats.ipld.directory import quote_name
from p2pfs.formats.ipld.import_profile import Chunker
from p2pfs.formats.ipld.multihash import Multihash, hash_zeros, match_each, multihash, multihashes
from p2pfs.protocol.block_batch import weight
from p2pfs.protocol.wire import MAX_BLOCK, MAX_MESSAGE, MAX_SMALL

ZEROS = memoryview(bytes(MAX_BLOCK))


class LeafData(NamedTuple):
    """The memory of a leaf."""

    data: memoryview
    source: tuple[int, int] | None
    """The descriptor and offset from which it has yet to be read, if any."""


class IngestedLeaf(NamedTuple):
    """The hash of an ingested leaf, and whether it was stored on this disk."""

    block: Multihash
    is_local: bool
    """Whether the leaf is durable on this disk."""
    token: int | None
    """The age token, if the leaf is new here (see `BlockStore.put`)."""
    error: errors.NoSpace | None
    """The error, if the leaf belongs on this disk but could not be stored."""


class Put(Protocol):
    """`BlockStore.put`, or a node's wrapper around it."""

    def __call__(self, block: Multihash, data: memoryview, is_verified: bool = False) -> int | None:
        """See `BlockStore.put`."""


def read_range(fd: int, offset: int, view: memoryview) -> None:
    """Fill the view from a file. Raises Refused if the file has shrunk or cannot be read."""
    done = 0
    while done < len(view):
        try:
            count = os.preadv(fd, [view[done:]], offset + done)
        except OSError as error:
            raise errors.Refused(f"{_fd_path(fd)} cannot be read at byte {offset + done}: {error.strerror}") from error
        if not count:
            raise errors.Refused(
                f"{_fd_path(fd)} became shorter while it was read: nothing at byte {offset + done}; store it again"
            )
        done += count


def _fd_path(fd: int) -> str:
    """Return the path of an open file for error messages, since a client may have passed thousands of files."""
    return quote_name(os.readlink(b"/proc/self/fd/%d" % fd))


def write_range(fd: int, offset: int, view: memoryview) -> None:
    """Write the whole view into a file. Raises NoSpace."""
    done = 0
    try:
        while done < len(view):
            done += os.pwritev(fd, [view[done:]], offset + done)
    except OSError as error:
        raise errors.NoSpace(f"cannot write the output file: {error.strerror}") from error


def flush(fd: int, stays_cached: bool) -> None:
    """Flush a file's data to disk. Raises NoSpace, because the kernel reports a failed write only once."""
    try:
        os.fdatasync(fd)
        if not stays_cached:
            os.posix_fadvise(fd, 0, 0, os.POSIX_FADV_DONTNEED)
    except OSError as error:
        raise errors.NoSpace(f"cannot write the output file: {error.strerror}") from error


def export_block(store: BlockStore, block: Multihash, data: memoryview, fd: int, offset: int) -> bool:
    """Put a block that was just verified into a file. Return True if it was reflinked, not copied. Raises NoSpace."""
    is_reflinked = store.reflink_into(block, fd, offset)
    if not is_reflinked:
        write_range(fd, offset, data)
    return is_reflinked


def ingest_leaf(put: Put, view: memoryview, hash_code: int, is_owned: Callable[[Multihash], bool]) -> IngestedLeaf:
    """Hash a leaf, and store it durably if it belongs on this disk."""
    return _ingest(put, multihash(hash_code, view), view, is_owned)


def _ingest(put: Put, block: Multihash, view: memoryview, is_owned: Callable[[Multihash], bool]) -> IngestedLeaf:
    if not is_owned(block):
        return IngestedLeaf(block, False, None, None)
    try:
        return IngestedLeaf(block, True, put(block, view, is_verified=True), None)
    except errors.NoSpace as error:
        return IngestedLeaf(block, False, None, error)


def ingest_file_leaf(
    fd: int, offset: int, store: BlockStore, view: memoryview, hash_code: int, is_owned: Callable[[Multihash], bool]
) -> IngestedLeaf:
    """Read a leaf from a file and handle it like `ingest_leaf`. A leaf in a hole is neither read nor hashed."""
    if is_hole(fd, offset, len(view)):
        view[:] = ZEROS[: len(view)]
        return _ingest(store.put, hash_zeros(hash_code, len(view)), view, is_owned)
    clone = store.clone_range(fd, offset, len(view))
    if clone is None:
        read_range(fd, offset, view)
        return ingest_leaf(store.put, view, hash_code, is_owned)
    try:
        clone.read(view, read_range)
        return ingest_leaf(functools.partial(store.put, clone=clone), view, hash_code, is_owned)
    finally:
        clone.drop()


def hash_leaves(leaves: Sequence[LeafData], hash_code: int) -> list[IngestedLeaf]:
    """Read and hash leaves without storing them. Raises Refused."""
    for data, source in leaves:
        if source is not None:
            read_range(*source, data)
    return [IngestedLeaf(block, False, None, None) for block in multihashes(hash_code, [it.data for it in leaves])]


def read_cuts(fd: int, offset: int, view: memoryview, cutter: Chunker, is_end: bool) -> list[int]:
    """Fill the view from a file and return the lengths of the leaves that start in it (see `Chunker.cuts`)."""
    read_range(fd, offset, view)
    return cutter.split(view, is_end)


def read_small(
    store: BlockStore, blocks: Sequence[Multihash], scratch: memoryview
) -> list[bytes | errors.P2pfsError]:
    """Read and verify small blocks, and return the bytes or the error for each.

    The errors are NotFound, Corrupt, and TooBig for a block that is not small or no longer fits into one message.
    """
    results: list[bytes | errors.P2pfsError] = []
    remaining = MAX_MESSAGE
    store.prefetch(blocks, is_final=True)
    packed: dict[Multihash, bytes] = {}
    with contextlib.suppress(errors.P2pfsError):
        packed = store.read_packed(blocks) if len(blocks) > 1 else {}
    for block in blocks:
        try:
            length = len(packed[block]) if block in packed else store.read(block, scratch) if remaining > 0 else 0
            remaining -= weight(length)
            if remaining < 0 or length > MAX_SMALL:
                raise errors.TooBig("the block is too large for a batch, or the message is full")
            results.append(packed[block] if block in packed else bytes(scratch[:length]))
        except errors.P2pfsError as error:
            results.append(error)
    return results


def file_has_leaves(fd: int, leaves: Sequence[tuple[Multihash, int, memoryview]]) -> list[bool]:
    """Return whether the file already holds each leaf at its offset. The views are scratch space of their sizes."""
    found, read = [False] * len(leaves), {}
    for index, (block, offset, view) in enumerate(leaves):
        if is_hole(fd, offset, len(view)):
            found[index] = hash_zeros(block[0], len(view)) == block
            continue
        with contextlib.suppress(errors.Refused):
            read_range(fd, offset, view)
            read[index] = block, view
    for index, is_same in zip(read, match_each(list(read.values())), strict=True):
        found[index] = is_same
    return found
