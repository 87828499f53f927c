"""Manages the data directory: durable writes, the process lock and the format version."""

import contextlib
import enum
import errno
import fcntl
import os
import threading
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path

from p2pfs import errors
from p2pfs.base.syncfs import full_sync_type, sync_file_system_of

FORMAT = 64
"""The latest layout version of a data directory: 1, plus each feature below that an older node would damage."""
WITH_LEDGER = 1
"""A node that does not know the ledger would garbage-collect the contents of buckets."""
WITH_DISKS = 2
"""A node that does not know `[storage] disks` would take the blocks on them for lost."""
WITH_PARITY = 4
"""A node that does not know erasure coding would garbage-collect parity blocks and stripe maps."""
WITH_PACKS = 8
"""A node that does not know packs would take the blocks in them for lost."""
WITH_CUTS = 16
"""A node that does not know cut leaves could not read them."""
WITH_LARGE_RECORDS = 32
"""A node that knows only small blocks in packs would take the large ones, and the packs' tables, for damage."""
NEW_FORMAT = 1 + WITH_PACKS + WITH_LARGE_RECORDS
FORMAT_FILE = "format"
LOCK_FILE = "lock"
TEMP_SUFFIX = ".temp"
"""The suffix of a small file that is being written next to the file it will replace."""

_upgrade_lock = threading.Lock()
_NO_SPACE_ERRNOS = {errno.ENOSPC, errno.EDQUOT, errno.EFBIG, errno.EROFS, errno.EIO}
LIMIT_ADVICE = "raise the limit of open files (LimitNOFILE, ulimit -n)"
RESOURCE_ERRNOS = {errno.EMFILE, errno.ENFILE, errno.ENOMEM}


class Packing(enum.IntEnum):
    """Which blocks a node may write to packs. The value is the version of its disks' markers."""

    NONE = 1
    SMALL = 2
    ALL = 3

    @property
    def features(self) -> tuple[int, ...]:
        """Those that a data directory needs for it."""
        return (WITH_PACKS, WITH_LARGE_RECORDS)[: self - 1]

    @classmethod
    def of(cls, data_dir: str) -> Packing:
        """Return what the format of a data directory allows."""
        return max(it for it in cls if all(has_feature(data_dir, feature) for feature in it.features))


def disk_error(operation: str, error: OSError) -> errors.P2pfsError:
    """Convert an OSError to a p2pfs error. `operation` describes the failed operation ("cannot write /a/b")."""
    text = f"{operation}: {error.strerror or error}"
    if error.errno in _NO_SPACE_ERRNOS:
        return errors.NoSpace(f"{text}; free some space, or check the disk and the kernel's log")
    if error.errno in RESOURCE_ERRNOS:
        return errors.Busy(f"{text}; {LIMIT_ADVICE}")
    return errors.Refused(f"{text}; check the owner and permissions of its directory")


@contextlib.contextmanager
def disk_errors(operation: str) -> Iterator[None]:
    """Convert an OSError in the block with `disk_error`."""
    try:
        yield
    except OSError as error:
        raise disk_error(operation, error) from error


def make_folder(path: str) -> None:
    """Create a directory with mode 0700 unless it exists. Raises OSError."""
    with contextlib.suppress(FileExistsError):
        os.mkdir(path, 0o700)


def sync_folder(path: str) -> None:
    """Make the entries of a directory durable. Raises OSError."""
    _sync(os.fsync, path, os.O_DIRECTORY)


def sync_file(path: str) -> None:
    """Make a file's content and attributes durable. Raises OSError."""
    _sync(os.fsync, path)


def _sync(sync: Callable[[int], None], path: str, flags: int = 0) -> None:
    fd = os.open(path, os.O_RDONLY | flags)
    try:
        sync(fd)
    finally:
        os.close(fd)


def has_full_sync(path: str) -> bool:
    """Return whether `sync_file_system` and `sync_folder` are known to reach the disk at `path`. Raises OSError.

    On FUSE, syncfs succeeds without doing anything, and on mergerfs so does fsync of a directory. The fallback is to
    sync each file after its rename, which makes the underlying file system's journal commit the name too.
    """
    return full_sync_type(path) is not None


def is_copy_on_write(path: str) -> bool:
    """Return whether the file system needs free space to overwrite a file. Raises OSError."""
    return full_sync_type(path) in ("btrfs", "zfs", "bcachefs")


def file_system_type(path: str) -> str | None:
    """Return the file system type from mountinfo (see proc(5)), or None if it is unavailable."""
    with contextlib.suppress(OSError, IndexError):
        device = os.stat(path).st_dev
        device_id = f"{os.major(device)}:{os.minor(device)}"
        with open("/proc/self/mountinfo", encoding="utf-8", errors="replace") as mounts:
            for mount in mounts:
                if mount.split()[2] == device_id:
                    return mount.partition(" - ")[2].split()[0]
    return None


def sync_file_system(path: str) -> None:
    """Make all writes to the file system at `path` durable, provided that it `has_full_sync`. Raises OSError."""
    _sync(sync_file_system_of, path, os.O_DIRECTORY)


def write_all(fd: int, data: memoryview | bytes) -> None:
    """Write all of `data` at the descriptor's position. Raises OSError."""
    view = memoryview(data)
    done = os.write(fd, view)
    while done < len(view):
        done += os.write(fd, view[done:])


def write_atomically(path: str | os.PathLike[str], data: bytes, mode: int = 0o600) -> None:
    """Replace a file durably. After a crash it has either the old or the new content, never a mixture.

    Each path allows one writer at a time. A temporary file left by a crash is overwritten by the next write. Raises
    NoSpace, Busy, Refused.
    """
    path = os.fspath(path)
    temp = f"{path}{TEMP_SUFFIX}"
    with disk_errors(f"cannot write {path}"):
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


def read_file(path: str | os.PathLike[str], max_bytes: int) -> bytes | None:
    """Return the first `max_bytes` of a file, or None if there is no such file. Raises OSError."""
    try:
        with open(path, "rb") as file:
            return file.read(min(max_bytes, os.fstat(file.fileno()).st_size))  # `read` allocates all that it may get
    except (FileNotFoundError, NotADirectoryError):
        return None


def read_copies(
    folder: str | os.PathLike[str], names: Iterable[str], max_bytes: int
) -> Iterator[tuple[Path, bytes | OSError]]:
    """Yield each existing copy of a state file, with its content or its error, so that one hides no other."""
    for path in (Path(folder, name) for name in names):
        try:
            if (data := read_file(path, max_bytes)) is not None:
                yield path, data
        except OSError as error:
            yield path, error


def write_copies(folder: str | os.PathLike[str], names: Iterable[str], data: bytes, if_different: bool = False) -> None:
    """Replace the copies of a state file, one after the other. Raises as `write_atomically` does."""
    for path in (os.path.join(folder, name) for name in names):
        with contextlib.suppress(OSError):  # a copy that cannot be read is replaced
            if if_different and read_file(path, len(data) + 1) == data:
                continue
        write_atomically(path, data)


def _write_format(path: str, version: int) -> None:
    text = f"{version}\np2pfs data directory; the number is the version of its format\n"
    write_atomically(os.path.join(path, FORMAT_FILE), text.encode("ascii"), 0o644)


def upgrade_format(path: str, feature: int = WITH_LEDGER) -> None:
    """Durably record that the data directory uses a feature. Raises NoSpace, also if its disk is gone."""
    with _upgrade_lock:
        version = _read_format(path)
        if version is None:  # an empty mount point must not become a data directory
            raise errors.NoSpace(f"{path} holds no data: is its disk mounted?")
        if not has_feature(path, feature):
            _write_format(path, max(1, version) + feature)


def has_feature(path: str | os.PathLike[str], feature: int) -> bool:
    """Return whether `upgrade_format` has recorded the feature."""
    return bool(((_read_format(os.fspath(path)) or 1) - 1) & feature)


def prepare_data_dir(path: str | os.PathLike[str]) -> None:
    """Create the data directory (mode 0700) or check an existing one.

    Raises ConfigError if it cannot be created or written to, Unready if its disk fails, and Refused if its format is
    newer or unknown.
    """
    path = os.fspath(path)
    try:
        os.makedirs(path, mode=0o700, exist_ok=True)
        version = _read_format(path)
        if version is None:
            if os.path.lexists(os.path.join(path, "blocks")):
                version = 1 + WITH_LEDGER + WITH_PACKS * os.path.lexists(os.path.join(path, "packs"))
                raise errors.Refused(
                    f"{path} has blocks and no file {FORMAT_FILE!r}; is it a p2pfs data directory? "
                    f"If so, write '{version}' into {FORMAT_FILE!r} there"
                )
            _sync_ancestors(path)
            _write_format(path, NEW_FORMAT)
        elif version > FORMAT:
            raise errors.Refused(
                f"{path} was written by a newer p2pfs (format {version}, this one reads up to {FORMAT}); "
                "start that version, or use another data_dir"
            )
        # Mode bits do not show whether root can write: a read-only mount or image is only detected by trying.
        probe = os.path.join(path, LOCK_FILE)
        os.close(os.open(probe, os.O_WRONLY | os.O_CREAT, 0o600))
    except OSError as error:
        if error.errno in (errno.EROFS, errno.EIO):
            raise errors.Unready(
                f"data_dir {path} cannot be used: {error.strerror}; check the disk and the kernel's log"
            ) from error
        reason = "it is not a directory" if isinstance(error, FileExistsError) else error.strerror
        raise errors.ConfigError(
            f"data_dir {path} cannot be used: {reason}; create it, give it to the user that the node "
            "runs as, or set [node] data_dir to another one"
        ) from error


def is_data_dir(path: str | os.PathLike[str]) -> bool:
    """Return whether `path` has been prepared as a data directory. Changes nothing."""
    return os.path.exists(os.path.join(path, FORMAT_FILE))


def _sync_ancestors(path: str) -> None:
    """Sync all ancestors of a possibly new directory, so that it is durable before it holds data. Raises OSError."""
    for folder in Path(os.path.realpath(path)).parents:
        try:
            sync_folder(str(folder))
        except OSError as error:
            if error.errno in (errno.EIO, errno.ENOSPC, errno.EDQUOT):
                raise
            # An ancestor that is unreadable, or on a file system that cannot sync directories, was not created by us.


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
    """An exclusive lock on a data directory, held until `close` or the end of the process."""

    def __init__(self, fd: int) -> None:
        self._fd = fd

    def close(self) -> None:
        """Release the lock."""
        os.close(self._fd)


def lock_data_dir(path: str | os.PathLike[str]) -> DataDirLock:
    """Lock a prepared data directory and delete the temporary files that a crash left at its top level.

    Raises Refused if another process holds the lock.
    """
    path = os.fspath(path)
    with disk_errors(f"cannot lock {path}"):
        fd = os.open(os.path.join(path, LOCK_FILE), os.O_RDWR | os.O_CREAT, 0o600)
    try:
        fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
        os.ftruncate(fd, 0)
        os.pwrite(fd, b"%d\n" % os.getpid(), 0)
        for name in os.listdir(path):
            if name.endswith(TEMP_SUFFIX):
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
