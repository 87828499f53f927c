"""Implements `get`, which downloads a file, directory or symbolic link and publishes it atomically."""

from __future__ import annotations

import os
from typing import TYPE_CHECKING, NamedTuple

from p2pfs import errors
from p2pfs.client import part_files
from p2pfs.client.answers import OnProgress, Stat
from p2pfs.client.download.get_file import fetch_into, read_into, symlink_target
from p2pfs.client.download.modes_and_times import NO_ATTRS, FileAttrs, parse_attrs
from p2pfs.client.rpc.calls import Calls
from p2pfs.client.rpc.deadline import Deadline
from p2pfs.core.buckets.names import split_version
from p2pfs.core.ipld.cid import CID
from p2pfs.core.json_records import decode
from p2pfs.core.protocol import wire

if TYPE_CHECKING:
    from p2pfs.client.download.update_directory import Updated
    from p2pfs.crypt.encrypted_content import EncryptedContent


class Resolved(NamedTuple):
    """The leading fields of the response to RESOLVE."""

    cid: CID
    type: str
    size: int | None = None


def get(
    calls: Calls, ref: str, path: str | None, force: bool, deadline: Deadline, progress: OnProgress | None
) -> str:
    """Download a REF and return its local path."""
    encrypted = None
    try:
        row = calls.object(deadline, "STAT", ref)
        info, attrs = decode(Stat, row), parse_attrs(row)
    except errors.Encrypted:
        from p2pfs.client.download import decrypt

        encrypted, attrs = decrypt.find_object(calls, ref, deadline), NO_ATTRS
        info = Stat(encrypted.cid, "file", encrypted.size, 0, encrypted.size, None, None, None, [])
    sha256 = part_files.Sha256.from_ref(ref)
    if sha256 is not None and info.type != "file":
        raise errors.Corrupt(f"{ref}: the catalog maps this SHA-256 to a {info.type}, not to a file")
    target = choose_target(split_version(ref)[0], info, path)
    with part_files.local_errors(target=target):
        part_files.check_target(target, info.type, force)
        if info.type == "directory":
            # Imported late, because only directories need threads and queues.
            from p2pfs.client.download.get_directory import get_directory

            get_directory(calls, info, target, deadline, progress, attrs)
        elif info.type == "symlink":
            get_symlink(info, target, force, attrs)
        else:
            get_file(calls, info, target, force, deadline, progress, sha256, attrs, encrypted)
    return target


def update(
    calls: Calls, ref: str, path: str | None, delete: bool, dry_run: bool, deadline: Deadline,
    progress: OnProgress | None,
) -> Updated:
    """Synchronize a local directory with a REF."""
    from p2pfs.client.download.update_directory import DirUpdate, Updated, should_update

    # Avoid STAT, which walks the whole tree and takes a second per 100,000 files.
    try:
        root = calls.parts(deadline, Resolved, "RESOLVE", ref).end
    except errors.UnknownVerb:
        raise errors.UnknownVerb("the node is too old for updates; upgrade it, or get it under another name") from None
    except errors.Encrypted:
        raise errors.UsageError(f"{ref} is a file; only directories are updated, --force overwrites a file") from None
    if root.type != "directory":
        raise errors.UsageError(f"{ref} is a {root.type}; only directories are updated, --force overwrites a file")
    if path is not None and should_update(path, delete, dry_run):
        return DirUpdate(calls, deadline, progress, None).update(root.cid, path, delete, dry_run)
    row = calls.object(deadline, "STAT", str(root.cid))
    info = decode(Stat, row)
    target = part_files.name_for(ref, info.cid, info.pins) if path is None else path.rstrip("/")
    if path is None and should_update(target, delete, dry_run):
        return DirUpdate(calls, deadline, progress, None).update(root.cid, target, delete, dry_run)
    from p2pfs.client.download.get_directory import get_directory

    part_files.check_target(target, "directory", force=False)
    return Updated(target, get_directory(calls, info, target, deadline, progress, parse_attrs(row)), 0, 0, 0, 0)


def choose_target(ref: str, info: Stat, path: str | None) -> str:
    """Return `path`, or a name inside it if it is a directory. The default is a name in the current directory."""
    if path is None:
        return part_files.name_for(ref, info.cid, info.pins)
    if not path:
        raise errors.UsageError("the output path is empty; omit it for the current folder")
    if os.path.isdir(path) or path.endswith("/"):
        return os.path.join(path, part_files.name_for(ref, info.cid, info.pins))
    return path


def get_file(
    calls: Calls, info: Stat, target: str, force: bool, deadline: Deadline, progress: OnProgress | None,
    sha256: part_files.Sha256 | None = None, attrs: FileAttrs = NO_ATTRS, encrypted: EncryptedContent | None = None,
) -> None:
    """Download a file into its part file, then rename it into place."""
    part = part_files.part_path(target, str(info.cid))
    with part_files.part_file(part, attrs.mode is not None) as fd:
        # A sparse or repetitive file takes fewer stored bytes than its size.
        part_files.check_space(part, target, min(info.size or 0, info.bytes))
        if encrypted is not None:
            from p2pfs.client.download import decrypt

            decrypt.read_into(calls, encrypted, fd, deadline, progress)
        elif calls.pool.is_local:
            fetch_into(calls, fd, info.cid, target, deadline, progress)
        else:
            read_into(calls, fd, info.cid, info.size, deadline, progress)
        if sha256 is not None:
            verify_sha256(fd, sha256, deadline)
        attrs.apply(fd)
        os.fsync(fd)
        part_files.publish(part, target, force)


def verify_sha256(fd: int, sha256: part_files.Sha256, deadline: Deadline) -> None:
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


def get_symlink(info: Stat, target: str, force: bool, attrs: FileAttrs = NO_ATTRS) -> None:
    """Create a symbolic link at `target`, without ever following it."""
    part = part_files.part_path(target, str(info.cid))
    if os.path.lexists(part):
        os.unlink(part)
    os.symlink(symlink_target(info), part)
    try:
        attrs.apply_to_link(os.fsencode(part), None)
        part_files.publish(part, target, force)
    except BaseException:
        os.unlink(part)
        raise
