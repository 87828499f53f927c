"""Checks the directories that `setup` is given: each must be on a disk of its own, which the service can write."""

from __future__ import annotations

import contextlib
import itertools
import os
import shlex
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import NamedTuple

from p2pfs import errors, ini
from p2pfs.config.value_types import PATHS
from p2pfs.core.status.capacity import DiskSpace
from p2pfs.setup.service_user import DATA_DIR
from p2pfs.setup.system_files import HIDDEN_DIRS
from p2pfs.store.datadir import disk_errors
from p2pfs.store.disks.metadata_restore import used_disks

FOLDER = "p2pfs"
"""Blocks go below the mount point, so that their directory does not exist while the disk is not mounted."""
UNUSABLE_DIRS = (*HIDDEN_DIRS, "/usr/", "/boot/", "/etc/", "/dev/", f"{DATA_DIR}/")
SPIN_UP_S = 30.0


class NewDisk(NamedTuple):
    """A disk for `[storage] disks`."""

    folder: Path
    """It need not exist yet."""
    mount_point: Path
    space: DiskSpace


def inspect(text: str, reserve_bytes: int) -> NewDisk:
    """Look at a mount point, or a directory below one. Raises UsageError, Refused."""
    path = Path(os.path.realpath(text))
    if path.is_block_device():
        raise errors.UsageError(f"{text} is a device: give it a file system, mount it, and name the mount point")
    if path.name == FOLDER and not os.path.ismount(path):
        path = path.parent
    if not text or not path.is_dir():
        raise errors.UsageError(f"{text!r} is not a directory; name the mount point of each disk")
    if not _fits_config(path / FOLDER):
        raise errors.UsageError(f"node.ini cannot list {str(path)!r}; mount the disk at a path without punctuation")
    if f"{path / FOLDER}/".startswith(UNUSABLE_DIRS):
        raise errors.UsageError(f"the service cannot keep blocks in {path}; mount the disk below /mnt or /srv")
    with disk_errors(f"cannot use {path}"):
        info = os.statvfs(path)
    if info.f_flag & os.ST_RDONLY:
        raise errors.Refused(f"{path} is mounted read-only")
    space = DiskSpace(max(1, info.f_blocks * info.f_frsize), 0, max(0, info.f_bavail * info.f_frsize - reserve_bytes))
    return NewDisk(path / FOLDER, next(filter(os.path.ismount, (path, *path.parents))), space)


def check_separate(disks: list[NewDisk]) -> None:
    """Raise Refused if the disks would not survive what their number promises."""
    for disk in disks if len(disks) > 1 else ():
        if disk.mount_point == Path("/"):
            raise errors.Refused(f"{disk.folder.parent} is on the system's file system: is its disk mounted?")
    for one, other in itertools.combinations(disks, 2):
        if shared := _drives(one.mount_point) & _drives(other.mount_point):
            raise errors.Refused(
                f"{one.folder.parent} and {other.folder.parent} are both on {min(shared)}, so they would fail together"
            )


def check_empty(disks: list[NewDisk]) -> None:
    """Raise Refused if a folder has any content."""
    if used := used_disks([str(it.folder) for it in disks], SPIN_UP_S):
        command = shlex.join(["p2pfs-node", "restore", *used])
        raise errors.Refused(f"{used[0]} holds the data of a node. To bring that node back, run `{command}`")
    for folder in (it.folder for it in disks):
        with disk_errors(f"cannot use {folder}"):
            if folder.is_symlink() or (folder.exists() and any(folder.iterdir())):
                raise errors.Refused(f"{folder} exists, and is no empty directory")


def check_space(disks: list[NewDisk]) -> None:
    """Raise NoSpace for a full disk, which would count as a spare."""
    if full := [it.folder.parent for it in disks if not it.space.free]:
        raise errors.NoSpace(f"{full[0]} has no free space above [storage] reserve_free; free some, or leave it out")


def _fits_config(folder: Path) -> bool:
    with contextlib.suppress(errors.UsageError):
        return not ini.has_comment(text := PATHS.show((folder,))) and PATHS.parse(text) == (folder,)
    return False


def _drives(mount_point: Path) -> set[str]:
    """Return the drives below a file system, through partitions, LVM and RAID; or else its source or number."""
    device = mount_point.stat().st_dev
    source, _, kind = next((it[:3] for it in reversed(_table("/proc/mounts")) if it[1] == str(mount_point)), ("",) * 3)
    if kind == "zfs":
        return {f"the pool {source.partition('/')[0]}"}
    if Path(source).is_block_device():  # Btrfs gives each subvolume a number of its own
        device = os.stat(source).st_rdev
    return {f"the device {it}" for it in _below(Path(f"/sys/dev/block/{os.major(device)}:{os.minor(device)}"))}


def _below(device: Path) -> Iterator[str]:
    device = device.resolve()
    if (device / "partition").exists():
        device = device.parent
    parts = list(device.glob("slaves/*"))
    yield from itertools.chain.from_iterable(map(_below, parts)) if parts else [device.name]


def absent_from_fstab(disks: Iterable[NewDisk]) -> list[str]:
    """Return the mount points that may not come back after a reboot."""
    listed = {Path("/"), *(Path(it[1]) for it in _table("/etc/fstab"))}
    return [str(it.mount_point) for it in disks if it.mount_point not in listed]


def _table(path: str) -> list[list[str]]:
    """Read a file in the format of fstab(5)."""
    try:
        rows = [line.split() for line in os.fsdecode(Path(path).read_bytes()).splitlines()]
    except OSError:
        return []
    return [[it.replace(r"\040", " ") for it in row] for row in rows if len(row) > 2 and not row[0].startswith("#")]
