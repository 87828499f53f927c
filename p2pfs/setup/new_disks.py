"""Checks the directories that `setup` and `disk add` are given: each must be on a writable disk of its own."""

import contextlib
import itertools
import os
import re
import shlex
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

from p2pfs import errors
from p2pfs.base import ini
from p2pfs.config.value_types import PATHS
from p2pfs.disk_health.drives import Mount, bind_source, mount_of, read_mounts, volume_of
from p2pfs.disks.datadir import disk_error, disk_errors, sync_folder
from p2pfs.disks.set.registry import mount_point, read_marker
from p2pfs.health.capacity import DiskSpace
from p2pfs.metadata_copy.restore import used_disks
from p2pfs.setup.service_user import DATA_DIR, HIDDEN_DIRS, UNIT

FOLDER = "p2pfs"
"""Blocks go below the mount point, so that their directory does not exist while the disk is not mounted."""
UNUSABLE_DIRS = (*HIDDEN_DIRS, "/usr/", "/boot/", "/etc/", "/dev/", f"{DATA_DIR}/")
SPIN_UP_S = 30.0
FSTAB = Path("/etc/fstab")
MOUNT_OPTIONS = f"nofail,x-systemd.before={UNIT}.service"
_TAGS = ("UUID", "LABEL", "PARTUUID", "PARTLABEL")


class NewDisk(NamedTuple):
    """A disk for `[storage] disks`."""

    folder: Path
    """It need not exist yet."""
    mount_point: Path
    space: DiskSpace


def inspect(text: str, reserve_bytes: int, is_for_service: bool = True) -> NewDisk:
    """Look at a mount point, or a directory below one. Raises UsageError, Refused."""
    path = _without_folder(text)
    if not text or not path.is_dir():
        raise errors.UsageError(f"{text!r} is not a directory; name the mount point of each disk")
    if not _fits_config(path / FOLDER):
        raise errors.UsageError(f"node.ini cannot list {str(path)!r}; mount the disk at a path without punctuation")
    if is_for_service and f"{path / FOLDER}/".startswith(UNUSABLE_DIRS):
        raise errors.UsageError(f"the service cannot keep blocks in {path}; mount the disk below /mnt or /srv")
    with disk_errors(f"cannot use {path}"):
        info = os.statvfs(path)
    if info.f_flag & os.ST_RDONLY:
        raise errors.Refused(f"{path} is mounted read-only")
    space = DiskSpace(max(1, info.f_blocks * info.f_frsize), 0, max(0, info.f_bavail * info.f_frsize - reserve_bytes))
    return NewDisk(path / FOLDER, next(filter(os.path.ismount, (path, *path.parents))), space)


def inspect_mounted(text: str, reserve_bytes: int, is_for_service: bool) -> NewDisk:
    """Like `inspect`, but only for a mount point: any other directory may be where a disk has failed to mount."""
    try:
        path = _without_folder(text)
        is_file = path.exists() and not path.is_dir()
    except PermissionError:
        raise errors.Refused(f"you may not look at {text}; run this command with sudo") from None
    except OSError as error:
        raise _unreadable(text, error) from None
    if not text or path == Path("/") or is_file:
        raise errors.UsageError(f"{text!r} cannot be a new disk; mount one, say at /mnt/e, and name the mount point")
    if not os.path.ismount(path):
        raise errors.Refused("\n".join([
            f"no disk is mounted at {path}.",
            "Find the new disk with `lsblk -f`: it has no file system yet. If it is /dev/sdX, do this as root:",
            *(f"    {it}" for it in _steps_to_mount(path)), "Then run this command again.",
        ]))
    return inspect(text, reserve_bytes, is_for_service)


def _steps_to_mount(path: Path) -> Iterator[str]:
    """systemd may unmount a disk at once if /etc/fstab names another one for that path."""
    where, listed = shlex.quote(str(path)), _in_fstab(path)
    is_whole = listed.kind in ("ext4", "xfs", "btrfs") and "subvol" not in listed.options
    if listed.source.startswith("LABEL=") and is_whole:
        label = shlex.quote(listed.source.removeprefix("LABEL=").strip('"'))
        yield "# take the old disk out first, since the new one gets its label"
        yield f"mkfs.{listed.kind} -L {label} /dev/sdX    # this erases it"
        yield f"mount {where}"
        return
    if listed.source:
        yield f"# remove the old line for {path} from /etc/fstab, and run `systemctl daemon-reload`"
    yield "mkfs.ext4 /dev/sdX    # this erases it"
    yield f"mkdir -p {where} && mount /dev/sdX {where}"


def _unreadable(path: str | Path, error: Exception) -> errors.Refused:
    return errors.Refused(
        f"cannot read {path}: {getattr(error, 'strerror', None) or error}. If that is the dead disk, unmount it "
        "(`umount --lazy`), and run this command again"
    )


def _without_folder(text: str) -> Path:
    path = Path(os.path.realpath(text))
    if path.is_block_device():
        raise errors.UsageError(f"{text} is a device: give it a file system, mount it, and name the mount point")
    return path.parent if path.name == FOLDER and not os.path.ismount(path) else path


def check_apart(disk: NewDisk, others: Iterable[str]) -> None:
    """Raise Refused if the disk is on a device that one of these directories is on too."""
    for other in others:
        with disk_errors(f"cannot look at {other}"):
            shared = _drives(disk.mount_point) & _drives(Path(mount_point(other)))
        if shared:
            raise errors.Refused(
                f"{disk.mount_point} and {other} are both on {min(shared)}, so they would fail together; mount "
                "another disk there"
            )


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
    for disk in disks:
        _check_empty(disk.folder)


def _check_empty(folder: Path) -> None:
    with disk_errors(f"cannot use {folder}"):
        if folder.is_symlink() or (folder.exists() and any(folder.iterdir())):
            raise errors.Refused(f"{folder} exists, and is no empty directory; move it away, or use another disk")


def disk_id(folder: str | Path) -> str:
    """Return the id of the disk whose marker is in a folder, or "". Raises Refused if that cannot be told."""
    try:
        marker = read_marker(str(folder))
    except (OSError, errors.Refused) as error:
        raise _unreadable(folder, error) from None
    return marker.disk if marker else ""


def make_folder(disk: NewDisk, uid: int, gid: int) -> None:
    """Create the disk's folder for this user, or hand an empty one over. Raises Refused, NoSpace."""
    _check_empty(disk.folder)
    try:
        disk.folder.mkdir(0o700, exist_ok=True)
        if os.geteuid() == 0:
            os.chown(disk.folder, uid, gid, follow_symlinks=False)
        sync_folder(str(disk.mount_point))
    except PermissionError:
        raise errors.Refused(f"you may not create {disk.folder}; run this command with sudo") from None
    except OSError as error:
        raise disk_error(f"cannot create {disk.folder}", error) from error


def check_space(disks: list[NewDisk]) -> None:
    """Raise NoSpace for a full disk, which would count as a spare."""
    if full := [it.folder.parent for it in disks if not it.space.free]:
        raise errors.NoSpace(f"{full[0]} has no free space above [storage] reserve_free; free some, or leave it out")


def _fits_config(folder: Path) -> bool:
    with contextlib.suppress(errors.UsageError):
        return not ini.has_comment(text := PATHS.show((folder,))) and PATHS.parse(text) == (folder,)
    return False


def _drives(mount_point: Path) -> set[str]:
    """Return the drives below a file system, or else its number."""
    device = mount_point.stat().st_dev
    return set(volume_of(mount_point, device).shares) or {f"the device {os.major(device)}:{os.minor(device)}"}


def boot_advice(disks: Sequence[NewDisk]) -> str:
    """Say what /etc/fstab lacks for these disks, or return "". For a new disk, it may still name the predecessor."""
    lines = dict(line for it in disks for line in _missing_lines(it.mount_point))
    if not lines:
        return ""
    listed = ", ".join(str(it) for it in lines if _in_fstab(it).source)
    what = "it mounted at boot, /etc/fstab needs a line like this"
    if len(lines) > 1:
        what = "the disks mounted at boot, /etc/fstab needs lines like these"
    return "\n  ".join([f"To have {what}{listed and f', and no other for {listed}'}:", *lines.values()])


def _missing_lines(point: Path) -> Iterator[tuple[Path, str]]:
    """Yield the lines for a mount point, and first for the one that it is bound to."""
    mount, listed, bound = mount_of(point), _in_fstab(point), bind_source(point)
    is_listed_bind = not {"bind", "rbind"}.isdisjoint(listed.options.split(",")) and _is_same(listed.source, point)
    if point in (Path("/"), bound):
        return
    if origin := Path(os.path.realpath(listed.source)) if is_listed_bind else bound:
        if (below := Path(mount_of(origin).point)) != point and "bind" not in _in_fstab(below).options:
            yield from _missing_lines(below)
        if not is_listed_bind:
            yield point, f"{_escaped(origin)} {_escaped(point)} none bind,{MOUNT_OPTIONS} 0 0"
    elif Path(mount.source).is_block_device():  # not so with ZFS, which mounts by itself
        names = _names_of(mount.source)
        is_device = listed.source.replace('"', "") in names or _is_same(listed.source, mount.source)
        if not (is_device and _is_subvolume_listed(mount, listed)):
            name = _escaped(names[0]) if names else f"UUID=(see `blkid {mount.source}`)"
            options = f"subvol={_escaped(mount.subvolume)},{MOUNT_OPTIONS}" if mount.subvolume else MOUNT_OPTIONS
            yield point, f"{name} {_escaped(point)} {mount.kind} {options} 0 {0 if mount.kind == 'btrfs' else 2}"


def _names_of(device: str) -> list[str]:
    """Return the ways to name a device in /etc/fstab. udev writes a space in a label as `\\x20`."""
    links = {f"{tag}={it.name}": it for tag in _TAGS for it in Path(f"/dev/disk/by-{tag.lower()}").glob("*")}
    return [
        re.sub(r"\\x([0-9a-f]{2})", lambda it: chr(int(it[1], 16)), name)
        for name, link in links.items() if _is_same(str(link), device)
    ]


def _is_subvolume_listed(mount: Mount, listed: Mount) -> bool:
    ids = {it for it in mount.options.split(",") if it.startswith("subvolid=")}
    return mount.subvolume in (None, listed.subvolume or "/") or not ids.isdisjoint(listed.options.split(","))


def _is_same(path: str, other: str | Path) -> bool:
    with contextlib.suppress(OSError):
        return path.startswith("/") and (path == str(other) or os.path.samefile(path, other))
    return False


def _escaped(word: str | Path) -> str:
    return re.sub(r"[ \t\\]", lambda it: f"\\{ord(it[0]):03o}", str(word))


def _in_fstab(mount_point: Path) -> Mount:
    return next((it for it in read_mounts(FSTAB) if Path(it.point) == mount_point), Mount())
