"""Implements `get`, which downloads a file, directory or symbolic link and publishes it atomically."""

from __future__ import annotations

import os
from typing import TYPE_CHECKING, NamedTuple

from p2pfs import errors
from p2pfs.client import local_files
from p2pfs.client.answers import OnProgress, Stat
from p2pfs.client.download.attributes import NOTHING, Preserved, preserved
from p2pfs.client.download.file_writer import fetch_into, link_text, read_into
from p2pfs.client.parsing import parse
from p2pfs.client.rpc.calls import Calls
from p2pfs.client.rpc.deadline import Deadline
from p2pfs.core.ipld.cid import CID
from p2pfs.core.protocol import wire

if TYPE_CHECKING:
    from p2pfs.client.download.update import Updated


class Meaning(NamedTuple):
    """The leading fields of the response to RESOLVE."""

    cid: CID
    type: str


def get(
    calls: Calls, ref: str, path: str | None, force: bool, deadline: Deadline, progress: OnProgress | None
) -> str:
    """Download a REF and return its local path."""
    row = calls.object(deadline, "STAT", ref)
    found, kept = parse(Stat, row), preserved(row)
    sha256 = local_files.Sha256.named_by(ref)
    if sha256 is not None and found.type != "file":
        raise errors.Corrupt(f"{ref}: the catalog gives a {found.type} this SHA-256, and only a file has one")
    target = choose_target(ref, found, path)
    with local_files.local_errors(target=target):
        local_files.check_target(target, found.type, force)
        if found.type == "directory":
            # Imported late, because only directories need threads and queues.
            from p2pfs.client.download.directory import get_directory

            get_directory(calls, found, target, deadline, progress, kept)
        elif found.type == "symlink":
            get_symlink(found, target, force, kept)
        else:
            get_file(calls, found, target, force, deadline, progress, sha256, kept)
    return target


def update(
    calls: Calls, ref: str, path: str | None, delete: bool, dry_run: bool, deadline: Deadline,
    progress: OnProgress | None,
) -> Updated:
    """Synchronize a local directory with a REF."""
    from p2pfs.client.download.update import FolderUpdate, Updated, is_there

    # Avoid STAT, which walks the whole tree and takes a second per 100,000 files.
    try:
        root = calls.parts(deadline, Meaning, "RESOLVE", ref).end
    except errors.UnknownVerb:
        raise errors.UnknownVerb("the node is too old for updates; upgrade it, or get it under another name") from None
    if root.type != "directory":
        raise errors.UsageError(f"{ref} is a {root.type}; only directories are updated, --force overwrites a file")
    if path is not None and is_there(path, delete, dry_run):
        return FolderUpdate(calls, deadline, progress, None).update(root.cid, path, delete, dry_run)
    row = calls.object(deadline, "STAT", str(root.cid))
    found = parse(Stat, row)
    target = local_files.name_for(ref, found.cid, found.pins) if path is None else path.rstrip("/")
    if path is None and is_there(target, delete, dry_run):
        return FolderUpdate(calls, deadline, progress, None).update(root.cid, target, delete, dry_run)
    from p2pfs.client.download.directory import get_directory

    local_files.check_target(target, "directory", force=False)
    return Updated(target, get_directory(calls, found, target, deadline, progress, preserved(row)), 0, 0, 0, 0)


def choose_target(ref: str, found: Stat, path: str | None) -> str:
    """Return `path`, or a name inside it if it is a directory. The default is a name in the current directory."""
    if path is None:
        return local_files.name_for(ref, found.cid, found.pins)
    if not path:
        raise errors.UsageError("the output path is empty; omit it for the current folder")
    if os.path.isdir(path) or path.endswith("/"):
        return os.path.join(path, local_files.name_for(ref, found.cid, found.pins))
    return path


def get_file(
    calls: Calls, found: Stat, target: str, force: bool, deadline: Deadline, progress: OnProgress | None,
    sha256: local_files.Sha256 | None = None, kept: Preserved = NOTHING,
) -> None:
    """Download a file into its part file, then rename it into place."""
    part = local_files.part_path(target, str(found.cid))
    with local_files.part_file(part, kept.mode is not None) as fd:
        # A sparse or repetitive file takes fewer stored bytes than its size.
        local_files.check_space(part, target, min(found.size or 0, found.bytes))
        if calls.pool.is_local:
            fetch_into(calls, fd, found.cid, target, deadline, progress)
        else:
            read_into(calls, fd, found.cid, found.size, deadline, progress)
        if sha256 is not None:
            check_file(fd, sha256, deadline)
        kept.set_on(fd)
        os.fsync(fd)
        local_files.publish(part, target, force)


def check_file(fd: int, sha256: local_files.Sha256, deadline: Deadline) -> None:
    """Verify the downloaded file's SHA-256. On a mismatch, truncate the file and raise Corrupt."""
    done = 0
    while piece := os.pread(fd, wire.MAX_PART, done):
        deadline.wait_s()
        sha256.update(piece)
        done += len(piece)
    try:
        sha256.check()
    except errors.Corrupt:
        os.ftruncate(fd, 0)
        raise


def get_symlink(found: Stat, target: str, force: bool, kept: Preserved = NOTHING) -> None:
    """Create a symbolic link at `target`, without ever following it."""
    part = local_files.part_path(target, str(found.cid))
    if os.path.lexists(part):
        os.unlink(part)
    os.symlink(link_text(found), part)
    try:
        kept.set_on_link(os.fsencode(part), None)
        local_files.publish(part, target, force)
    except BaseException:
        os.unlink(part)
        raise
