"""Local file handling for `get`: data goes to a hidden part file or directory, which is then renamed atomically.

The part's name includes the CID, so a repeated get resumes it and a get of other content never uses it. A part is
locked while in use, and is never opened through a symbolic link.
"""

import contextlib
import errno
import fcntl
import hashlib
import os
import re
import stat
import time
from collections.abc import Iterator
lazy import tempfile

from p2pfs import errors
from p2pfs.formats.ipld.cid import CID
from p2pfs.formats.version_refs import PIN_SCHEME, without_age
from p2pfs.local.node_files import check_not_of_node
lazy from p2pfs import units

PART_SUFFIX = ".p2pfs-part"
LOCK_WAIT_S = 3.0
CID_CHARS = 16
"""Number of trailing CID characters that distinguish the parts of different roots."""
MAX_NAME_BYTES = 255
PRIVATE_MODE = 0o700
_PART_FLAGS = os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW | os.O_CLOEXEC | os.O_NONBLOCK
NO_HARD_LINKS = (errno.EPERM, errno.EOPNOTSUPP, errno.ENOSYS, errno.EMLINK, errno.EXDEV)


ERRNO_CLASSES: dict[int, type[errors.P2pfsError]] = {
    errno.ENOENT: errors.NotFound, errno.ENOTDIR: errors.NotFound, errno.ENOSPC: errors.NoSpace,
    errno.EDQUOT: errors.NoSpace, errno.EFBIG: errors.NoSpace,
}


def local_error(error: OSError, path: str | None = None) -> errors.P2pfsError:
    """Convert an OSError to a P2pfsError that names the file."""
    name = path or os.fsdecode(error.filename or "")
    text = (error.strerror or str(error)).lower()
    return ERRNO_CLASSES.get(error.errno or 0, errors.Refused)(f"{name}: {text}" if name else text)


def local_path(path: str | os.PathLike[str]) -> str:
    """Return the path as text. Raises UsageError if it contains a NUL or cannot be encoded."""
    text = os.fsdecode(path)
    with contextlib.suppress(UnicodeEncodeError):
        if b"\0" not in os.fsencode(text):
            return text
    raise errors.UsageError(f"{text!a} is not a valid path")


@contextlib.contextmanager
def local_errors(path: str | None = None, target: str | None = None) -> Iterator[None]:
    """Convert an OSError in the block to a P2pfsError.

    The message names `path` if given, otherwise the file in the error, otherwise `target`.
    """
    try:
        yield
    except OSError as error:
        raise local_error(error, path or (None if error.filename else target)) from error


def is_safe_name(name: str) -> bool:
    """Return whether an untrusted name, from a node or an old pin, stays inside its directory."""
    return name not in ("", ".", "..") and "/" not in name and "\0" not in name


def without_date(ref: str) -> str:
    """Return the name in `NAME@DATE` or `NAME@AGE`, or any other REF as it is."""
    name = re.sub(r"@\d{4}-\d\d-\d\d[^/@]*$", "", ref)
    return without_age(ref) if name == ref else name


def name_for(ref: str, cid: CID, pins: list[str]) -> str:
    """Choose a local file name for a REF: its last path segment, its pin's name or its CID.

    A pin name that the user did not type is untrusted, so it is skipped if it is hidden (`.profile`) or looks like an
    option.
    """
    stripped = ref.removeprefix(PIN_SCHEME).removeprefix("ipfs://").removeprefix("/ipfs/").rstrip("/")
    if stripped not in pins and (name := without_date(stripped)) in pins:
        stripped = name
    is_path_or_pin = "/" in stripped or stripped in pins
    candidates = [stripped] if is_path_or_pin else pins
    for candidate in candidates:
        name = candidate.rsplit("/", 1)[-1]
        if not is_path_or_pin and name.startswith((".", "-")):
            continue
        if is_safe_name(name) and len(os.fsencode(name)) <= MAX_NAME_BYTES:
            return name
    return str(cid)


class Sha256:
    """Verifies a file against a `sha256:` REF, which block hashes do not prove and any member could have forged."""

    def __init__(self, ref: str) -> None:
        self._ref = ref
        self._hash = hashlib.sha256()
        self.update = self._hash.update

    @classmethod
    def from_ref(cls, ref: str) -> Sha256 | None:
        """Return a verifier, or None if the REF is not a SHA-256."""
        return cls(ref) if ref.startswith("sha256:") else None

    def check(self) -> None:
        """Raise Corrupt if the data has a different hash."""
        actual = self._hash.hexdigest()
        if self._ref.removeprefix("sha256:").lower() != actual:
            raise errors.Corrupt(
                f"{self._ref}: the catalog maps this SHA-256 to a file whose actual SHA-256 is {actual}; "
                "the member that reported it is faulty or malicious"
            )


def part_path(target: str, key: str) -> str:
    """Return the path of the part next to a target. It depends only on the target and `key`, a CID as text."""
    folder, name = os.path.split(target)
    tail = f".{key[-CID_CHARS:]}{PART_SUFFIX}"
    max_bytes = MAX_NAME_BYTES - 1 - len(tail)
    return os.path.join(folder, "." + os.fsdecode(os.fsencode(name)[:max_bytes]) + tail)


def check_target(target: str, kind: str, force: bool) -> None:
    """Fail before the transfer if the download could not be published at `target`.

    Raises Refused if the target exists without `force` or can never be overwritten, or if its parent directory cannot
    be synced. Raises NotFound if the parent is missing.
    """
    folder = os.path.dirname(target) or "."
    if not os.path.isdir(folder):
        raise errors.NotFound(f"{folder}: no such folder; make it first")
    if not os.stat(folder).st_nlink:
        raise errors.NotFound(f"{target}: its parent folder was removed; change to another one")
    if not os.access(folder, os.R_OK):
        raise errors.Refused(f"{folder}: this user may not read it, so it cannot be synced")
    try:
        mode = os.lstat(target).st_mode
    except FileNotFoundError:
        return
    if kind != "directory" and (stat.S_ISREG(mode) or stat.S_ISLNK(mode)):
        if not force:
            raise errors.Refused(f"{target} exists; --force overwrites it")
        check_not_of_node(target)
    else:
        both_dirs = kind == "directory" and stat.S_ISDIR(mode)
        hint = "--update synchronizes it" if both_dirs else "--force only replaces a file with a file"
        raise errors.Refused(f"{target} exists; {hint}, or give another name")


def check_space(part: str, target: str, size_bytes: int) -> None:
    """Raise NoSpace if the download does not fit, allowing for what its part already holds."""
    disk = os.statvfs(os.path.dirname(part) or ".")
    free = (disk.f_bavail if os.geteuid() else disk.f_bfree) * disk.f_frsize
    if disk.f_blocks and size_bytes > free and size_bytes > free + _disk_usage(part):
        raise errors.NoSpace(
            f"{target}: {units.format_size(size_bytes)} are needed, but {units.format_size(free)} are free there"
        )


def _disk_usage(part: str) -> int:
    paths = [part, *(os.path.join(folder, name) for folder, _, names in os.walk(part) for name in names)]
    return sum(512 * os.lstat(path).st_blocks for path in paths if os.path.lexists(path))


@contextlib.contextmanager
def note_leftover(part: str) -> Iterator[None]:
    """If the block fails or is interrupted, add a note (PEP 678) that names the remaining part."""
    try:
        yield
    except BaseException as error:
        if os.path.lexists(part):
            error.add_note(f"the partial download is in {part}: rerun the same get to resume, or remove it")
        raise


@contextlib.contextmanager
def part_file(path: str, is_private: bool = False) -> Iterator[int]:
    """Open and lock a part file, and yield its descriptor. Unless it is empty, it is kept for a retry.

    Raises Refused if another process has locked it, or something else has its name.
    """
    fd = _open_part(path, 0o600 if is_private else 0o666)
    with note_leftover(path):
        try:
            yield fd
        finally:
            with contextlib.suppress(FileNotFoundError):
                if is_same_file(fd, path) and not os.fstat(fd).st_size:
                    os.unlink(path)
            os.close(fd)


def _open_part(path: str, mode: int) -> int:
    while True:
        try:
            try:
                fd = os.open(path, _PART_FLAGS, mode)
            except PermissionError:
                grant_owner_access(path)
                fd = os.open(path, _PART_FLAGS, mode)
        except OSError as error:
            if error.errno in (errno.ELOOP, errno.EISDIR, errno.ENXIO):
                raise errors.Refused(f"{path} is in the way and is not a part file; remove it") from None
            raise
        try:
            lock(fd, path)
            st = os.fstat(fd)
            if not stat.S_ISREG(st.st_mode) or (st.st_uid != os.geteuid() and keeps_rights(os.path.dirname(path))):
                raise errors.Refused(f"{path} is in the way: not a regular file of yours; remove it")
            if st.st_nlink == 1 and is_same_file(fd, path):
                if not mode & 0o077 and st.st_mode & 0o077:  # an earlier get may have left it open to others
                    with contextlib.suppress(OSError):
                        os.fchmod(fd, mode)
                return fd
            if is_same_file(fd, path):
                # A get was killed between link() and unlink(), so this inode is also the finished file.
                os.unlink(path)
        except BaseException:
            os.close(fd)
            raise
        # The previous lock holder finished and moved the file to its final name.
        os.close(fd)


def keeps_rights(folder: str) -> bool:
    """Return whether a new private file there is ours alone. On exFAT and NTFS, the mount decides for all files."""
    with tempfile.NamedTemporaryFile(prefix=".", suffix=PART_SUFFIX, dir=folder or ".") as probe:
        st = os.fstat(probe.fileno())
    return st.st_uid == os.geteuid() and not st.st_mode & 0o077


def grant_owner_access(name: str | bytes, folder: int | None = None) -> None:
    """Give the owner access to an entry that an earlier run gave a restrictive mode. The mode is set again later."""
    try:
        fd = os.open(name, os.O_PATH | os.O_NOFOLLOW | os.O_CLOEXEC, dir_fd=folder)
    except OSError:
        return  # the parent directory denies access
    try:
        if not stat.S_ISLNK(os.fstat(fd).st_mode):
            os.chmod(f"/proc/self/fd/{fd}", PRIVATE_MODE)
    finally:
        os.close(fd)


def is_same_file(fd: int, path: str) -> bool:
    """Return whether the path and the descriptor refer to the same file."""
    try:
        return os.path.samestat(os.fstat(fd), os.lstat(path))
    except FileNotFoundError:
        return False


def lock(fd: int, path: str) -> None:
    """Lock a part until its descriptor is closed. Raises Refused if another process holds the lock.

    The node shares the descriptor, and so keeps the lock until it notices that an interrupted get has exited.
    """
    deadline = time.monotonic() + LOCK_WAIT_S
    while True:
        try:
            fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
            return
        except BlockingIOError:
            if time.monotonic() > deadline:
                raise errors.Refused(
                    f"{path} is being written by another get; wait for it, or give another name"
                ) from None
        time.sleep(0.05)


def publish(part: str, target: str, force: bool) -> None:
    """Durably rename a complete part to its final name. Raises Refused if the name was taken meanwhile."""
    try:
        if force:
            os.replace(part, target)
        else:
            _rename_no_replace(part, target)
    except OSError as error:
        if error.errno in (errno.EEXIST, errno.ENOTEMPTY, errno.ENOTDIR, errno.EISDIR):
            raise errors.Refused(f"{target} was created meanwhile; the download is kept in {part}") from None
        raise
    sync_folder(os.path.dirname(target) or ".")


def _rename_no_replace(part: str, target: str) -> None:
    """Rename without overwriting: link() fails on an existing name, whereas rename() would replace it."""
    if not os.path.isdir(part) or os.path.islink(part):
        try:
            os.link(part, target, follow_symlinks=False)
        except OSError as error:
            if error.errno not in NO_HARD_LINKS:
                raise
        else:
            os.unlink(part)
            return
    # Fallback for directories and file systems without hard links. A directory can replace only an empty directory.
    if os.path.lexists(target):
        raise FileExistsError(errno.EEXIST, os.strerror(errno.EEXIST), target)
    os.rename(part, target)


def sync_folder(path: str) -> None:
    """Sync a directory, so that its entries are durable."""
    fd = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        os.fsync(fd)
    finally:
        os.close(fd)


def write_private(target: str, data: bytes, force: bool) -> None:
    """Durably write a small file that only its owner can read."""
    part = part_path(target, "keys")
    with local_errors(part, target), part_file(part, is_private=True) as fd:
        os.fchmod(fd, 0o600)
        os.ftruncate(fd, 0)
        with open(fd, "wb", closefd=False) as file:
            file.write(data)
        os.fsync(fd)
        publish(part, target, force)


@contextlib.contextmanager
def closing_fd(fd: int | None) -> Iterator[int | None]:
    """Yield a descriptor, if there is one, and close it afterwards."""
    try:
        yield fd
    finally:
        if fd is not None:
            os.close(fd)
