"""Implements `get`, which downloads a file, directory or symbolic link and publishes it atomically."""

from __future__ import annotations

import os
from typing import TYPE_CHECKING, NamedTuple

from p2pfs import errors
from p2pfs.buckets.names import split_version
from p2pfs.client import part_files
from p2pfs.client.answers import OnProgress, Stat
from p2pfs.client.download.file_attributes import NO_ATTRS, FileAttrs, parse_attrs, saving
from p2pfs.client.download.get_file import fetch_into, read_into, symlink_target
from p2pfs.client.download.get_options import GetOptions
from p2pfs.client.download.partial_directory import UNDELIVERED, is_unfinished
from p2pfs.client.rpc.calls import Calls
from p2pfs.client.rpc.deadline import Deadline
from p2pfs.formats.ipld.cid import CID, begins_with_cid
from p2pfs.formats.json_records import decode
from p2pfs.local.origin import Origin
from p2pfs.protocol import wire

if TYPE_CHECKING:
    from p2pfs.client.download.update_directory import Updated
    from p2pfs.formats.crypt.encrypted_content import EncryptedContent


class Resolved(NamedTuple):
    """The leading fields of the response to RESOLVE."""

    cid: CID
    type: str
    size: int | None = None


def get(
    calls: Calls, ref: str, path: str | None, options: GetOptions, deadline: Deadline, progress: OnProgress | None
) -> str:
    """Download a REF and return its local path."""
    encrypted = None
    try:
        info, attrs = describe(calls, ref, deadline)
    except errors.Encrypted:
        from p2pfs.client.download import decrypt

        encrypted, attrs = decrypt.find_object(calls, ref, deadline), NO_ATTRS
        info = Stat(encrypted.cid, "file", encrypted.size, 0, encrypted.size, None, None, None, [])
    sha256 = part_files.Sha256.from_ref(ref)
    if sha256 is not None and info.type != "file":
        raise errors.Corrupt(f"{ref}: the catalog maps this SHA-256 to a {info.type}, not to a file")
    target = choose_target(split_version(ref)[0], info, path, str(info.cid))
    origin = options.find_origin(calls, ref, info.cid, deadline)
    with part_files.local_errors(target=target):
        if info.type == "directory":
            _get_directory(calls, info, target, origin, attrs, deadline, progress)
            return target
        part_files.check_target(target, info.type, options.force)
        if info.type == "symlink":
            get_symlink(info, target, options.force, attrs)
            return target
        with saving(target, str(info.cid), origin, attrs, options.force) as fd:
            # A sparse or repetitive file takes fewer stored bytes than its size.
            part_files.check_space(part_files.part_path(target, str(info.cid)), target, min(info.size or 0, info.bytes))
            _fill(calls, fd, info, encrypted, target, deadline, progress)
            if sha256 is not None:
                verify_sha256(fd, sha256, deadline)
    return target


def describe(calls: Calls, ref: str, deadline: Deadline, name: str | None = None) -> tuple[Stat, FileAttrs]:
    """Return what STAT says, or what is known of a directory that it cannot walk. `name` is the REF as it was typed."""
    try:
        row = calls.object(deadline, "STAT", ref)
        return decode(Stat, row), parse_attrs(row)
    except UNDELIVERED:
        row = wire.parse_json(calls.stream(deadline, "RESOLVE", ref).end, dict)
        root, name = decode(Resolved, row), (name or ref).rstrip("/")
        if root.type != "directory":
            raise
        pins = [] if begins_with_cid(name) else [part_files.without_date(name)]
        return Stat(root.cid, root.type, None, 0, 0, None, None, None, pins), parse_attrs(row)


def _get_directory(
    calls: Calls, info: Stat, target: str, origin: Origin, attrs: FileAttrs, deadline: Deadline,
    progress: OnProgress | None,
) -> int:
    """Download a tree, resuming any earlier attempt. Return the number of files and symbolic links written."""
    # Imported late, because only directories need threads and queues.
    from p2pfs.client.download.get_directory import DirDownload

    key = str(info.cid)
    if is_unfinished(target, key):
        from p2pfs.client.download.update_directory import DirUpdate

        rest = DirUpdate(calls, deadline, progress, None)
        return rest.update(info.cid, target, key, origin, GetOptions(only_adds=True)).new
    part_files.check_target(target, "directory", force=False)
    download = DirDownload(calls, deadline, progress, info.bytes)
    return download.download(info.cid, target, key, origin, attrs, info.total_size)


def update(
    calls: Calls, ref: str, path: str | None, options: GetOptions, deadline: Deadline, progress: OnProgress | None
) -> Updated:
    """Synchronize a local directory with a REF."""
    from p2pfs.client.download.update_directory import DirUpdate, Updated, should_update

    # Avoid STAT, which walks the whole tree and takes a second per 100,000 files.
    try:
        root = calls.parts(deadline, Resolved, "RESOLVE", ref).end
    except errors.Encrypted:
        raise errors.UsageError(f"{ref} is a file; only directories are updated, --force overwrites a file") from None
    if root.type != "directory":
        raise errors.UsageError(f"{ref} is a {root.type}; only directories are updated, --force overwrites a file")
    origin = options.find_origin(calls, ref, root.cid, deadline)
    if path is not None and should_update(path, options):
        return DirUpdate(calls, deadline, progress, None).update(root.cid, path, str(root.cid), origin, options)
    info, attrs = describe(calls, str(root.cid), deadline, ref)
    target = part_files.name_for(ref, info.cid, info.pins) if path is None else path.rstrip("/")
    if path is None and should_update(target, options):
        return DirUpdate(calls, deadline, progress, None).update(root.cid, target, str(root.cid), origin, options)
    files = _get_directory(calls, info, target, origin, attrs, deadline, progress)
    return Updated(target, files, 0, 0, 0, 0)


def choose_target(ref: str, info: Stat, path: str | None, part_key: str) -> str:
    """Return `path`, or a name inside it if it is a directory. The default is a name in the current directory."""
    if path is None:
        return part_files.name_for(ref, info.cid, info.pins)
    if not path:
        raise errors.UsageError("the output path is empty; omit it for the current folder")
    if (os.path.isdir(path) or path.endswith("/")) and not is_unfinished(path, part_key):
        return os.path.join(path, part_files.name_for(ref, info.cid, info.pins))
    return path


def _fill(
    calls: Calls, fd: int, info: Stat, encrypted: EncryptedContent | None, target: str, deadline: Deadline,
    progress: OnProgress | None,
) -> None:
    if encrypted is not None:
        from p2pfs.client.download import decrypt

        decrypt.read_into(calls, encrypted, fd, deadline, progress)
    elif calls.pool.is_local:
        fetch_into(calls, fd, info.cid, target, deadline, progress)
    else:
        read_into(calls, fd, info.cid, info.size, deadline, progress)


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
