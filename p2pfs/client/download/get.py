"""Implements `get`, which downloads a file, directory or symbolic link and publishes it atomically."""

import os

from p2pfs import errors
from p2pfs.buckets.names import split_version
from p2pfs.client import part_files
from p2pfs.client.answers import Updated
from p2pfs.client.download.file_attributes import NO_ATTRS, FileAttrs, parse_attrs, saving
from p2pfs.client.download.get_file import symlink_target
from p2pfs.client.download.get_options import GetOptions
from p2pfs.client.download.partial_directory import UNDELIVERED, is_unfinished
from p2pfs.client.rpc.calls import Calls
from p2pfs.client.rpc.deadline import Deadline
from p2pfs.client.tally import Tally
from p2pfs.formats.ipld.cid import begins_with_cid
from p2pfs.local.origin import Origin
from p2pfs.pins.verbs import RESOLVE, STAT, ByRef, Stat
lazy from p2pfs.client.download import decrypt
lazy from p2pfs.client.download.get_directory import DirDownload
lazy from p2pfs.client.download.single_file import SingleFile
lazy from p2pfs.client.download.update_directory import DirUpdate, should_update


def get(calls: Calls, ref: str, path: str | None, options: GetOptions, deadline: Deadline, tally: Tally) -> str:
    """Download a REF and return its local path."""
    encrypted = None
    try:
        info, attrs = describe(calls, ref, deadline)
    except errors.Encrypted:
        encrypted, attrs = decrypt.find_object(calls, ref, deadline), NO_ATTRS
        info = Stat(encrypted.cid, "file", encrypted.size, 0, encrypted.size, None, None, None, [])
    _check_type(ref, info.type, options, is_encrypted=encrypted is not None)
    target = choose_target(split_version(ref)[0], info, path, str(info.cid))
    origin = options.find_origin(calls, ref, info.cid, deadline)
    with part_files.local_errors(target=target):
        if info.type == "directory":
            _get_directory(calls, info, target, origin, attrs, deadline, tally)
            return target
        part_files.check_target(target, info.type, options.force)
        if info.type == "symlink":
            get_symlink(info, target, options.force, attrs)
            return target
        if encrypted is None:
            SingleFile(calls, ref, info, attrs, deadline, tally).save(target, origin, options)
            return target
        with saving(target, str(info.cid), origin, attrs, options.force) as fd:
            part_files.check_space(part_files.part_path(target, str(info.cid)), target, encrypted.size)
            tally.size = encrypted.size
            decrypt.read_into(calls, encrypted, fd, deadline, tally.add)
    return target


def _check_type(ref: str, type: str, options: GetOptions, is_encrypted: bool = False) -> None:
    if part_files.Sha256.from_ref(ref) is not None and type != "file":
        raise errors.Corrupt(f"{ref}: the catalog maps this SHA-256 to a {type}, not to a file")
    if options.like is not None and (is_encrypted or type != "file"):
        kind = "encrypted" if is_encrypted else f"a {type}"
        raise errors.UsageError(f"{ref} is {kind}; --like is for a single file that is not encrypted")


def describe(calls: Calls, ref: str, deadline: Deadline, name: str | None = None) -> tuple[Stat, FileAttrs]:
    """Return what STAT says, or what is known of a directory that it cannot walk. `name` is the REF as it was typed."""
    try:
        stat = calls.call(deadline, STAT, ByRef(ref))
        return stat, parse_attrs(stat)
    except UNDELIVERED:
        root, name = calls.call(deadline, RESOLVE, ByRef(ref)), (name or ref).rstrip("/")
        if root.type != "directory":
            raise
        pins = [] if begins_with_cid(name) else [part_files.without_date(name)]
        return Stat(root.cid, root.type, None, 0, 0, None, None, None, pins), parse_attrs(root)


def _get_directory(
    calls: Calls, info: Stat, target: str, origin: Origin, attrs: FileAttrs, deadline: Deadline, tally: Tally
) -> int:
    """Download a tree, resuming any earlier attempt. Return the number of files and symbolic links written."""
    # Imported late, because only directories need threads and queues.
    key = str(info.cid)
    if is_unfinished(target, key):
        rest = DirUpdate(calls, deadline, tally, None)
        return rest.update(info.cid, target, key, origin, GetOptions(only_adds=True)).new
    part_files.check_target(target, "directory", force=False)
    download = DirDownload(calls, deadline, tally, info.bytes)
    return download.download(info.cid, target, key, origin, attrs, info.total_size)


def update(calls: Calls, ref: str, path: str | None, options: GetOptions, deadline: Deadline, tally: Tally) -> Updated:
    """Synchronize a local directory or file with a REF."""
    # Avoid STAT, which walks the whole tree and takes a second per 100,000 files.
    try:
        root = calls.call(deadline, RESOLVE, ByRef(ref))
    except errors.Encrypted:
        raise errors.UsageError(f"{ref} is an encrypted file, which is not updated; --force overwrites it") from None
    _check_type(ref, root.type, options)
    if root.type == "symlink":
        raise errors.UsageError(f"{ref} is a symlink; only directories and files are updated, --force overwrites it")
    if root.type == "file" and options.delete:
        raise errors.UsageError(f"{ref} is a file; --delete is for directories")
    origin = options.find_origin(calls, ref, root.cid, deadline)
    if root.type == "file":
        info, attrs = describe(calls, str(root.cid), deadline, ref)
        target = choose_target(split_version(ref)[0], info, path, str(info.cid))
        return SingleFile(calls, ref, info, attrs, deadline, tally).update(target, origin, options)
    if path is not None and should_update(path, options):
        return DirUpdate(calls, deadline, tally, None).update(root.cid, path, str(root.cid), origin, options)
    info, attrs = describe(calls, str(root.cid), deadline, ref)
    target = part_files.name_for(ref, info.cid, info.pins) if path is None else path.rstrip("/")
    if path is None and should_update(target, options):
        return DirUpdate(calls, deadline, tally, None).update(root.cid, target, str(root.cid), origin, options)
    files = _get_directory(calls, info, target, origin, attrs, deadline, tally)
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
