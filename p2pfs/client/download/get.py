"""`get`: a stored file, directory or link under a name on this machine, complete or not at all."""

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
    """What RESOLVE says first of all."""

    cid: CID
    type: str


def get(
    calls: Calls, ref: str, path: str | None, force: bool, deadline: Deadline, progress: OnProgress | None
) -> str:
    """Fetch what a REF stands for; the path where it is now."""
    row = calls.object(deadline, "STAT", ref)
    found, kept = parse(Stat, row), preserved(row)
    sha256 = local_files.Sha256.named_by(ref)
    if sha256 is not None and found.type != "file":
        raise errors.Corrupt(f"{ref}: the catalog gives a {found.type} this SHA-256, and only a file has one")
    target = choose_target(ref, found, path)
    with local_files.local_errors(target=target):
        local_files.check_target(target, found.type, force)
        if found.type == "directory":
            # Loaded on demand: threads and queues are for directories only.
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
    """Make a directory that is there equal to what a REF stands for."""
    from p2pfs.client.download.update import FolderUpdate, Updated, is_there

    # STAT goes through all that is below, and takes a second for each 100,000 files.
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
    """The path that was wanted; inside it when it is a folder; without one the name of what is fetched, right here."""
    if path is None:
        return local_files.name_for(ref, found.cid, found.pins)
    if not path:
        raise errors.UsageError("an empty path to put it; leave it out for the current folder")
    if os.path.isdir(path) or path.endswith("/"):
        return os.path.join(path, local_files.name_for(ref, found.cid, found.pins))
    return path


def get_file(
    calls: Calls, found: Stat, target: str, force: bool, deadline: Deadline, progress: OnProgress | None,
    sha256: local_files.Sha256 | None = None, kept: Preserved = NOTHING,
) -> None:
    """Fetch a file into its part, then give it its name."""
    part = local_files.part_path(target, str(found.cid))
    with local_files.part_file(part, kept.mode is not None) as fd:
        # Of a sparse file, and of one that repeats itself, less is kept than it is long.
        local_files.check_room(part, target, min(found.size or 0, found.bytes))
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
    """Read what came. Raises Corrupt, and nothing stays."""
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
    """Make a symbolic link under its name; it is never followed."""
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
