"""Compares stored content with other stored content or with a local path, for `diff`."""

import os
import stat
from collections.abc import Callable, Iterable, Iterator
from typing import IO

from p2pfs import errors
from p2pfs.client.download import decrypt, matching_ranges
from p2pfs.client.download.dir_blocks import RecentBlocks
from p2pfs.client.download.matching_ranges import BlockRange
from p2pfs.client.download.remote_file import MAX_WINDOW_BYTES
from p2pfs.client.download.update_directory import DirUpdate
from p2pfs.client.rpc.calls import Calls
from p2pfs.client.rpc.deadline import Deadline
from p2pfs.client.tally import Tally
from p2pfs.formats.crypt.encrypted_content import EncryptedContent
from p2pfs.formats.ipld.cid import CID
from p2pfs.formats.ipld.tree_change import Change
from p2pfs.formats.ipld.tree_diff import TreeDiff
from p2pfs.local import tree_walk
from p2pfs.local.file_selection import FileSelection
from p2pfs.pins.verbs import Resolved


def compare_stored(calls: Calls, old: CID, new: CID, deadline: Deadline) -> Iterator[Change]:
    """Return the changes from one stored tree or file to another."""
    blocks = RecentBlocks(calls, deadline)
    return TreeDiff(blocks, blocks.prefetch).changes(old, new)


def compare_local(calls: Calls, root: Resolved, path: str, deadline: Deadline) -> list[Change]:
    """Return the changes that would make a local path equal to stored content."""
    check_same_type(root.type, path)
    if root.type == "directory":
        return DirUpdate(calls, deadline, Tally(deadline), None).compare(root.cid, path)
    load = matching_ranges.loader(calls, deadline)
    return compare_file(path, root.size, lambda size: matching_ranges.block_ranges(load, root.cid, size))


def compare_encrypted(calls: Calls, file: EncryptedContent, path: str, deadline: Deadline) -> list[Change]:
    """Like `compare_local`, for an encrypted file."""
    check_same_type("file", path)
    load = matching_ranges.loader(calls, deadline)
    return compare_file(path, file.size, lambda _: decrypt.block_ranges(calls, file, load, deadline))


def compare_content(old: IO[bytes], new: IO[bytes]) -> list[Change]:
    """Compare two files by reading them up to the first difference, for when their CIDs say nothing."""
    is_same = old.seek(0, os.SEEK_END) == new.seek(0, os.SEEK_END)
    old.seek(0)
    new.seek(0)
    while is_same and (chunk := old.read(MAX_WINDOW_BYTES)):
        is_same = chunk == new.read(MAX_WINDOW_BYTES)
    return [] if is_same else [Change.of("changed", (), "file")]


def check_same_type(stored: str, path: str) -> None:
    """Raise UsageError unless both are directories or both are files."""
    local = {stat.S_IFDIR: "directory", stat.S_IFREG: "file"}.get(stat.S_IFMT(os.stat(path).st_mode), "special file")
    if local != stored:
        raise errors.UsageError(f"{path} is a {local}, and cannot be compared with a stored {stored}")


def compare_file(path: str, size: int | None, ranges: Callable[[int], Iterable[BlockRange]]) -> list[Change]:
    """Compare a local file's content with the hashes of a stored file, up to the first difference."""
    with open(path, "rb", buffering=0) as file:
        fd = file.fileno()
        is_same = os.fstat(fd).st_size == size and all(
            data is not None for _, data in matching_ranges.read_all(fd, ranges(size))
        )
    return [] if is_same else [Change.of("changed", (), "file")]


def without_excluded(changes: list[Change], folder: str, selection: FileSelection) -> list[Change]:
    """Drop the local-only entries that a store would leave out: excluded ones, sockets and the like."""
    excluded = {it.path for it in changes if it.change == "removed"}
    if not excluded:
        return changes
    start = len(os.path.join(os.path.realpath(os.fsencode(folder)), b""))
    for event in tree_walk.scan(folder, selection):
        excluded.discard(event.path[start:].decode("utf-8", "surrogateescape"))
    # What cannot be read is not stored either, but the user did not ask for that.
    unread = {os.fsdecode(os.fsencode(it.path)[start:]) for it in selection.skipped if it.is_flaw}
    excluded -= unread
    return [it for it in changes if it.change != "removed" or it.path not in excluded]


def reverse(changes: Iterable[Change]) -> list[Change]:
    """Return the changes in the other direction."""
    opposite = {"added": "removed", "removed": "added"}
    return sorted((it._replace(change=opposite.get(it.change, it.change)) for it in changes), key=Change.sort_key)
