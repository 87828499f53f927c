"""A listed directory, held open, and the rules that decide which disk it is or whether it may become one."""

import contextlib
import fcntl
import logging
import os
import pwd
import secrets
import shlex
from collections.abc import Iterator
from pathlib import Path

from p2pfs import errors
from p2pfs.disks import layout
from p2pfs.disks.datadir import is_data_dir
from p2pfs.disks.set import registry
from p2pfs.disks.set.registry import FORGOTTEN, DiskList, Registry

log = logging.getLogger(__name__)

_STORE_FOLDERS = (
    layout.BLOCKS, layout.PACKS, layout.TEMP, layout.INCOMING, layout.INDEX, layout.QUARANTINE, layout.WAL,
)
_OVERFLOW_UID = 65534
"""Inside the service's user namespace (PrivateUsers=), every user but root and its own has this number."""


class ForeignDisk(errors.Refused):
    """The directory holds the blocks of another node."""

    def __init__(self, owner: str) -> None:
        """`owner` is that node's id, or empty if it is unknown."""
        found = f"it belongs to the node {owner}" if owner else "it holds the blocks of an unknown node"
        super().__init__(f"{found}; `p2pfs-cli status` says how to get its data back")
        self.owner = owner


class Directory:
    """The directory that was at `path` when this object was made. Methods raise OSError."""

    def __init__(self, path: str) -> None:
        self.path = path
        self._fd = os.open(path, os.O_RDONLY | os.O_DIRECTORY)
        self._pinned_path = f"/proc/self/fd/{self._fd}"
        """Still leads to this directory after a lazy unmount, when `path` leads to the empty mount point."""

    def close(self) -> None:
        """Release the directory and its lock."""
        os.close(self._fd)

    def lock(self) -> None:
        """Take the directory for exclusive use. This also works on a full or read-only disk. Raises Refused."""
        try:
            fcntl.flock(self._fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            raise errors.Refused("it is in use: under another path in [storage] disks, or by another node") from None

    def check_mounted(self) -> None:
        """Raise Refused if something else is at the path now."""
        if not os.path.samestat(os.stat(self.path), os.fstat(self._fd)):
            raise errors.Refused("it is not mounted any more")

    def device(self) -> int:
        """Return the device number of the file system."""
        return os.fstat(self._fd).st_dev

    def size(self) -> int:
        """Return the size of the file system in bytes."""
        stats = os.fstatvfs(self._fd)
        return stats.f_blocks * stats.f_frsize

    def has_blocks(self) -> bool:
        """Return whether a block store was ever opened here."""
        return os.path.isdir(os.path.join(self._pinned_path, layout.BLOCKS))

    def read_marker(self) -> DiskList | None:
        """See `registry.read_marker`."""
        return registry.read_marker(self._pinned_path)

    def write_marker(self, marker: DiskList) -> None:
        """See `registry.write_marker`."""
        try:
            registry.write_marker(self._pinned_path, marker)
        except errors.P2pfsError as error:
            raise type(error)(str(error).replace(self._pinned_path, self.path)) from error


def user_name(uid: int) -> str:
    """Return a user's name, or the number if it has none."""
    try:
        return pwd.getpwuid(uid).pw_name
    except KeyError:
        return str(uid)


@contextlib.contextmanager
def explaining_owner(path: str) -> Iterator[None]:
    """Raise Refused with the remedy if the block is denied access to a disk that belongs to another user.

    That happens when disks move to a system that numbers its users differently. `status` knows the first words.
    """
    try:
        yield
    except (OSError, errors.P2pfsError) as error:
        cause: BaseException | None = error
        while cause is not None and not isinstance(cause, PermissionError):
            cause = cause.__cause__
        if cause is None or (uid := _other_owner(path)) is None:
            raise
        user = user_name(os.geteuid())
        command = shlex.join(["chown", "-R", f"{user}:{os.getegid() if user.isdigit() else ''}", path])
        owner = "unknown" if uid == _OVERFLOW_UID else user_name(uid)
        raise errors.Refused(f"owned by user {owner}, not by {user}; run `{command}` as root") from error


def _other_owner(path: str) -> int | None:
    """The directory alone may be right, after a chown without -R."""
    for name in ("", *registry.MARKER_FILES, *_STORE_FOLDERS):
        with contextlib.suppress(OSError):
            if (uid := os.stat(os.path.join(path, name)).st_uid) != os.geteuid():
                return uid
    return None


def accept_marker(marker: DiskList, known: Registry) -> str:
    """Merge the marker of one of this node's disks into the list, and return the disk's id. Raises Refused."""
    # A node that got a new identity, as after `revoke`, keeps its data directory and so the disks in its list.
    if marker.node != known.node_id and marker.disk not in known.records:
        raise ForeignDisk(marker.node)
    known.merge(marker)
    if known.records[marker.disk].mode == FORGOTTEN:
        raise errors.Refused(
            f"it holds the forgotten disk {marker.disk}; remove it from [storage] disks, or use it again with "
            f"`p2pfs-cli disk drain --cancel {marker.disk}`"
        )
    return marker.disk


def check_adoptable(path: str, known: Registry) -> None:
    """Raise Refused unless a directory without a marker may become a new disk."""
    has_blocks = any(os.path.lexists(os.path.join(path, it)) for it in (layout.BLOCKS, layout.PACKS))
    if is_data_dir(path):
        raise errors.Refused("it is the data directory of a node")
    if any(it.path == path and it.mode != FORGOTTEN for it in known.records.values()):
        raise errors.Refused(
            "it has blocks but no marker; if they are this node's, forget the disk and reload the node to use them"
            if has_blocks else "it is not mounted, or was replaced"
        )
    if not os.path.isdir(path):
        raise errors.Refused("there is no such directory; mount its disk, create it there, and reload the node")
    expected = known.mount_points.get(path)
    if expected is not None and not Path(registry.mount_point(path)).is_relative_to(expected):
        raise errors.Refused(f"it is not on a disk mounted at {expected}, as it was before")
    if has_blocks and expected is None:
        raise ForeignDisk("")
    real = Path(os.path.realpath(path))
    for folder in (real, *real.parents):
        if folder.name in _STORE_FOLDERS and (is_data_dir(folder.parent) or registry.has_marker(str(folder.parent))):
            raise errors.Refused(f"it is inside {folder}, where a node keeps its own files")


def adopt(directory: Directory, known: Registry) -> str:
    """Make a new disk of a locked directory without a marker, and return its id. Raises as `write_marker` does."""
    id = secrets.token_hex(4)
    record, marker = registry.DiskRecord(id, directory.path, directory.size()), known.marker(id)
    directory.write_marker(marker._replace(records=[*marker.records, record]))
    known.merge(marker._replace(records=[record]))
    log.info("%s is a new disk, with the id %s", directory.path, id)
    return id
