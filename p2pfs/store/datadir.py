"""Files and folders of a data directory: durable writes, the lock, the format version."""

from __future__ import annotations

import contextlib
import ctypes
import errno
import fcntl
import os
from pathlib import Path

from p2pfs import errors

FORMAT = 2
"""The latest version of the layout of a data directory; a change that an older node could not read raises it."""
PLAIN = 1
"""Of one without a ledger: what is in buckets an older node would take for unwanted, and collect."""
FORMAT_FILE = "format"
LOCK_FILE = "lock"
TEMP_ENDING = ".temp"
"""Of a small file on its way in, beside the one that it is to replace."""

_NO_ROOM = {errno.ENOSPC, errno.EDQUOT, errno.EFBIG, errno.EROFS, errno.EIO}
LIMIT_ADVICE = "raise the limit of open files (LimitNOFILE, ulimit -n)"
_TOO_MANY = {errno.EMFILE, errno.ENFILE, errno.ENOMEM}
_FULL_SYNC = {
    0xEF53: "ext4", 0x58465342: "xfs", 0x9123683E: "btrfs", 0xF2F52010: "f2fs", 0x2FC12FC1: "zfs",
    0xCA451A4E: "bcachefs", 0x794C7630: "overlay", 0x01021994: "tmpfs",
}
"""By `f_type` of statfs(2). Overlay passes each sync on to its upper layer."""


def disk_error(what: str, error: OSError) -> errors.P2pfsError:
    """The error of ours for one of the operating system; `what` was attempted ("cannot write /a/b")."""
    text = f"{what}: {error.strerror or error}"
    if error.errno in _NO_ROOM:
        return errors.NoSpace(f"{text}; make room, or look at the disk and the kernel's log")
    if error.errno in _TOO_MANY:
        return errors.Busy(f"{text}; {LIMIT_ADVICE}")
    return errors.Refused(f"{text}; look at the owner and the permissions of its folder")


def make_folder(path: str) -> None:
    """Make a folder for this user alone, unless it is there. Raises OSError."""
    with contextlib.suppress(FileExistsError):
        os.mkdir(path, 0o700)


def sync_folder(path: str) -> None:
    """Make the names in a folder durable. Raises OSError."""
    fd = os.open(path, os.O_RDONLY | os.O_DIRECTORY)
    try:
        os.fsync(fd)
    finally:
        os.close(fd)


def sync_file(path: str) -> None:
    """Make a file's content and attributes durable. Raises OSError."""
    fd = os.open(path, os.O_RDONLY)
    try:
        os.fsync(fd)
    finally:
        os.close(fd)


def has_full_sync(path: str) -> bool:
    """Are `sync_file_system` and `sync_folder` known to reach the disk there? Raises OSError.

    On FUSE syncfs succeeds and does nothing, and with mergerfs so does the fsync of a folder. What is left is to sync
    each file after it got its name: the journal of the file system below then commits the name, too.
    """
    found = (ctypes.c_ulong * 32)()  # more than a struct statfs, which begins with f_type
    if ctypes.CDLL(None, use_errno=True).statfs(os.fsencode(path), found):
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()), path)
    return found[0] & 0xFFFFFFFF in _FULL_SYNC


def sync_file_system(path: str) -> None:
    """Make durable all that was written to the file system of a folder, if it `has_full_sync`. Raises OSError."""
    libc = ctypes.CDLL(None, use_errno=True)  # `os.sync` waits for every disk of the machine, and tells no error
    fd = os.open(path, os.O_RDONLY | os.O_DIRECTORY)
    try:
        if libc.syncfs(fd):
            raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    finally:
        os.close(fd)


def write_all(fd: int, data: memoryview | bytes) -> None:
    """Write all of it at the descriptor's position. Raises OSError."""
    view = memoryview(data)
    done = os.write(fd, view)
    while done < len(view):
        done += os.write(fd, view[done:])


def write_atomically(path: str | os.PathLike[str], data: bytes, mode: int = 0o600) -> None:
    """Replace a file's content, durably: after a crash it is the old or the new one, never a mixture.

    One writer at a time for each path; what a crash left is overwritten by the next. Raises NoSpace, Busy,
    Refused.
    """
    path = os.fspath(path)
    temp = f"{path}{TEMP_ENDING}"
    try:
        with contextlib.suppress(FileNotFoundError):
            os.unlink(temp)
        try:
            fd = os.open(temp, os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode)
            try:
                write_all(fd, data)
                os.fsync(fd)
            finally:
                os.close(fd)
            os.rename(temp, path)
        except OSError:
            with contextlib.suppress(FileNotFoundError):
                os.unlink(temp)
            raise
        sync_folder(os.path.dirname(path) or ".")
        if not has_full_sync(path):
            sync_file(path)
    except OSError as error:
        raise disk_error(f"cannot write {path}", error) from error


def _write_format(path: str, version: int) -> None:
    text = f"{version}\np2pfs data directory; the number is the version of its format\n"
    write_atomically(os.path.join(path, FORMAT_FILE), text.encode("ascii"), 0o644)


def raise_format(path: str) -> None:
    """From now on the data directory is of the latest format. Durable. Raises NoSpace, also when its disk is gone."""
    found = _read_format(path)
    if found is None:  # an empty mount point must not become a data directory
        raise errors.NoSpace(f"{path} holds no data: is its disk mounted?")
    if found < FORMAT:
        _write_format(path, FORMAT)


def prepare_data_dir(path: str | os.PathLike[str]) -> None:
    """Create the data directory (mode 0700) or check an existing one.

    Raises ConfigError when it cannot be made or written to, Unready when its disk fails, Refused when it is of a newer
    or unknown format.
    """
    path = os.fspath(path)
    try:
        os.makedirs(path, mode=0o700, exist_ok=True)
        found = _read_format(path)
        if found is None:
            if os.path.lexists(os.path.join(path, "blocks")):
                raise errors.Refused(
                    f"{path} has blocks and no file {FORMAT_FILE!r}; is it a p2pfs data directory? "
                    f"If so, write '{FORMAT}' into {FORMAT_FILE!r} there"
                )
            _sync_way(path)
            _write_format(path, PLAIN)
        elif found > FORMAT:
            raise errors.Refused(
                f"{path} was written by a newer p2pfs (format {found}, this one reads up to {FORMAT}); "
                "start that version, or use another data_dir"
            )
        # Whether root may write is not in the mode bits: a read-only mount or an image shows only in the
        # attempt.
        probe = os.path.join(path, LOCK_FILE)
        os.close(os.open(probe, os.O_WRONLY | os.O_CREAT, 0o600))
    except OSError as error:
        if error.errno in (errno.EROFS, errno.EIO):
            raise errors.Unready(
                f"data_dir {path} cannot be used: {error.strerror}; look at the disk and the kernel's log"
            ) from error
        why = "it is no folder" if isinstance(error, FileExistsError) else error.strerror
        raise errors.ConfigError(
            f"data_dir {path} cannot be used: {why}; create it, give it to the user that the node "
            "runs as, or set [node] data_dir to another one"
        ) from error


def is_data_dir(path: str | os.PathLike[str]) -> bool:
    """Was it prepared before? Looks only."""
    return os.path.exists(os.path.join(path, FORMAT_FILE))


def _sync_way(path: str) -> None:
    """Before anything is kept in a folder that may be new: make it, and those above it, durable. Raises OSError."""
    for folder in Path(os.path.realpath(path)).parents:
        try:
            sync_folder(str(folder))
        except OSError as error:
            if error.errno in (errno.EIO, errno.ENOSPC, errno.EDQUOT):
                raise
            # One that this user may not read, or of a file system that cannot sync folders, is none that was made here.


def _read_format(path: str) -> int | None:
    try:
        with open(os.path.join(path, FORMAT_FILE), "rb") as file:
            first = file.readline(64).strip()
    except FileNotFoundError:
        return None
    if not (first.isdigit() and first.isascii()):
        raise errors.Refused(f"{path}/{FORMAT_FILE} begins with {first!r}, not with a number; "
                             "is it a p2pfs data directory?")
    return int(first)


class DataDirLock:
    """The exclusive use of a data directory; it ends with `close`, or with the process."""

    def __init__(self, fd: int) -> None:
        self._fd = fd

    def close(self) -> None:
        """Let others use the directory."""
        os.close(self._fd)


def lock_data_dir(path: str | os.PathLike[str]) -> DataDirLock:
    """Take the exclusive use of a prepared data directory; small files that a crash left half-written go.

    Raises Refused when another process has it.
    """
    path = os.fspath(path)
    try:
        fd = os.open(os.path.join(path, LOCK_FILE), os.O_RDWR | os.O_CREAT, 0o600)
    except OSError as error:
        raise disk_error(f"cannot lock {path}", error) from error
    try:
        fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
        os.ftruncate(fd, 0)
        os.pwrite(fd, b"%d\n" % os.getpid(), 0)
        for name in os.listdir(path):
            if name.endswith(TEMP_ENDING):
                os.unlink(os.path.join(path, name))
    except BlockingIOError:
        pid = os.pread(fd, 20, 0).decode("ascii", "replace").strip()
        os.close(fd)
        raise errors.Refused(f"{path} is in use by another node, pid {pid or 'unknown'}; stop that one, "
                             "or give this one another data_dir") from None
    except OSError as error:
        os.close(fd)
        raise disk_error(f"cannot lock {path}", error) from error
    return DataDirLock(fd)
