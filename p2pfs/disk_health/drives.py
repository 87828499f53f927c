"""Finds the drives below a file system, and what the kernel and udev remember of them.

Nothing here opens a device or a file on it. So it wakes no drive, and works in the service's sandbox, which has no
/dev/sdX. What cannot be read is unknown, and no error. `root` is another one only in tests.
"""

import os
import re
from collections import Counter
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import NamedTuple

ROOT = Path("/")
MAX_FILE_BYTES = 4 << 20
CLOUD_CONTROLLERS = ("nvme_card", "MSFT NVMe Accelerator")
"""How the models begin under which Google and Azure attach independent disks as namespaces."""


class Mount(NamedTuple):
    """A line of fstab(5), or of the kernel's table."""

    source: str = ""
    point: str = ""
    kind: str = ""
    options: str = ""

    @property
    def subvolume(self) -> str | None:
        """For Btrfs, the path that the options name."""
        paths = (it.removeprefix("subvol=") for it in self.options.split(",") if it.startswith("subvol="))
        return next((f"/{it.strip('/')}" for it in paths), None)


class Volume(NamedTuple):
    """What a file system is on, by the kernel's names."""

    devices: tuple[str, ...] = ()
    """Those that it was made on, such as `sdc1` or `dm-0`. Btrfs may have several."""
    drives: tuple[str, ...] = ()
    """The whole drives below them, through partitions, LVM, dm-crypt and RAID."""
    pool: str = ""
    """For ZFS, which tells its drives only through /dev/zfs."""
    controllers: tuple[str, ...] = ()
    """The NVMe devices of which those drives are namespaces."""

    @property
    def shares(self) -> set[str]:
        """Two volumes fail together if they have one of these in common."""
        return {*self.names, *(f"the NVMe drive {it}" for it in self.controllers)}

    @property
    def names(self) -> list[str]:
        """What it fails with, as a person knows it."""
        return [f"ZFS pool {self.pool}"] if self.pool else [f"/dev/{it.replace('!', '/')}" for it in self.drives]


def read_mounts(table: Path) -> list[Mount]:
    """Read a file in the format of fstab(5)."""
    return [Mount(*row[:4]) for row in _rows(table) if len(row) > 2 and not row[0].startswith("#")]


def _rows(table: Path) -> list[list[str]]:
    def unescape(word: str) -> str:
        return re.sub(r"\\([0-3][0-7]{2})", lambda it: chr(int(it[1], 8)), word)

    return [[*map(unescape, line.split())] for line in os.fsdecode(_read(table)).split("\n")]


def bind_source(point: Path, root: Path = ROOT) -> Path | None:
    """Return the directory of which this is a bind mount, or `point` if no other mount shows it.

    The result is None for the mount of a whole file system, or of a Btrfs subvolume.
    """
    mounts = {Path(it[4]): (it[2], Path(it[3])) for it in _rows(root / "proc/self/mountinfo") if len(it) > 4}
    device, inside = mounts.get(point, ("", ROOT))
    if inside == Path(mount_of(point, root).subvolume or "/"):
        return None
    above = [(top, path) for path, (number, top) in mounts.items() if number == device and top in inside.parents]
    return next((path / inside.relative_to(top) for top, path in above), point)


def mount_of(path: str | Path, root: Path = ROOT) -> Mount:
    """Return the mount that has this path, which must be free of symbolic links."""
    above = [it for it in read_mounts(root / "proc/self/mounts") if Path(path).is_relative_to(it.point)]
    return max(reversed(above), key=lambda it: len(it.point), default=Mount())


def volume_of(path: str | Path, device: int, root: Path = ROOT) -> Volume:
    """Return what a directory is on. `path` is as for `mount_of`, and `device` its `st_dev`."""
    if os.major(device):
        names = [os.path.basename(os.path.realpath(root / f"sys/dev/block/{os.major(device)}:{os.minor(device)}"))]
    elif (mount := mount_of(path, root)).kind == "zfs":
        return Volume(pool=mount.source.partition("/")[0])
    else:  # Btrfs makes up a number for each subvolume, and FUSE one for each mount
        names = _source_devices(mount.source, root)
    devices = [it for it in (root / "sys/class/block" / name for name in sorted(names)) if os.path.exists(it)]
    below = tuple(sorted({name for it in devices for name in _below(it)}))
    controllers = tuple(filter(None, (_controller(root / "sys/class/block" / it) for it in below)))
    return Volume(tuple(it.name for it in devices), below, controllers=controllers)


def _controller(drive: Path) -> str:
    """With the kernel's multipathing, `device` is the subsystem, which has a link to each of its controllers."""
    device = Path(os.path.realpath(drive / "device"))
    links = sorted(it for it in (device, *list_folder(device)) if re.fullmatch(r"nvme\d+", it.name))
    is_local = links and _text(links[0] / "transport") == "pcie"  # over a network, each may be on other drives
    return links[0].name if is_local and not _text(device / "model").startswith(CLOUD_CONTROLLERS) else ""


def _source_devices(source: str, root: Path) -> list[str]:
    if not source.startswith("/dev/"):
        return []
    mapped = {f"/dev/mapper/{_text(it / 'dm/name')}": it.name for it in list_folder(root / "sys/class/block")}
    name = mapped.get(source) or os.path.basename(os.path.realpath(root / source[1:]))
    return [it.name for it in list_folder(btrfs / "devices")] if (btrfs := _btrfs_of(name, root)) else [name]


def _btrfs_of(device: str, root: Path) -> Path | None:
    return next((it for it in list_folder(root / "sys/fs/btrfs") if os.path.lexists(it / "devices" / device)), None)


def _below(device: Path) -> Iterator[str]:
    device = Path(os.path.realpath(device))
    if os.path.exists(device / "partition"):
        device = device.parent
    parts = list_folder(device / "slaves")
    yield from (name for it in parts for name in _below(it)) if parts else [device.name]


def serial_counts(root: Path = ROOT) -> Counter[str]:
    """Return how many drives have each serial number. Cheap enclosures give all theirs the same."""
    whole = (it.name for it in list_folder(root / "sys/class/block") if not os.path.exists(it / "partition"))
    return Counter(model_and_serial(it, root)[1] for it in whole)


def is_present(drive: str, root: Path = ROOT) -> bool:
    """Return whether some drive has this name now."""
    return os.path.exists(root / "sys/class/block" / drive)


def model_and_serial(drive: str, root: Path = ROOT) -> tuple[str, str]:
    """Either may be empty. udev comes first: the kernel cuts a SATA model at 16 characters, and names a USB bridge."""
    folder = root / "sys/class/block" / drive
    udev = dict(re.findall(r"(?m)^E:(\w+)=(.*)", _text(root / f"run/udev/data/b{_text(folder / 'dev')}")))
    model = udev.get("ID_MODEL", "").replace("_", " ") or _text(folder / "device/model")
    serial = (
        udev.get("ID_SCSI_SERIAL") or udev.get("ID_SERIAL_SHORT") or _text(folder / "device/serial")
        or _text(folder / "serial") or _text(folder / "device/vpd_pg80", skipped_bytes=4)  # NVMe, virtio, SCSI
    )
    return model, serial


def error_count(volume: Volume, root: Path = ROOT) -> int | None:
    """Return how many errors ext4 or Btrfs has recorded, or None for other file systems."""
    files: Iterable[Path] = [root / "sys/fs/ext4" / it / "errors_count" for it in volume.devices]
    if volume.devices and (btrfs := _btrfs_of(volume.devices[0], root)):
        files = (it / "error_stats" for it in list_folder(btrfs / "devinfo"))
    counts = [int(count) for file in files for count in re.findall(r"(?m)\b\d{1,15}$", _text(file))]
    return sum(counts) if counts else None


def _read(path: Path) -> bytes:
    try:
        with open(path, "rb") as file:
            return file.read(MAX_FILE_BYTES)
    except OSError:
        return b""


def _text(path: Path, skipped_bytes: int = 0) -> str:
    return _read(path)[skipped_bytes:].decode(errors="replace").strip("\0 \n")


def list_folder(folder: Path) -> list[Path]:
    """Return its entries, or none if it cannot be read."""
    try:
        return [folder / it for it in os.listdir(folder)]
    except OSError:
        return []
