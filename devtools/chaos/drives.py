"""The block disks of a chaos node, and the faults of single disks.

Each path in `[storage] disks` is a symbolic link to a drive, or to an empty directory while the drive is pulled. Unlike
a mount, a link needs no root, and it also changes inside the node's own mount namespace.
"""

import contextlib
import os
import shutil
from collections.abc import Iterator
from pathlib import Path

from devtools.harness import loop_disk
from devtools.harness.processes import run

DRIVES = 3
DRIVE_BYTES = 1 << 30
BALLAST_BYTES = 16 << 20
"""A drive is shrunk to this much free space before it is filled."""


def has_drives(number: int) -> bool:
    """Return whether the node with this index has several disks. The others keep their blocks in `data_dir`."""
    return number % 2 == 1


def fill(ballast: Path) -> None:
    """Write to `ballast` until its disk is full."""
    with ballast.open("wb", buffering=0) as file, contextlib.suppress(OSError):
        while True:
            file.write(bytes(1 << 20))  # the last write takes the remaining space


class Drives:
    """The drives of one node. They are plain directories until `mount` is called."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._mounts = contextlib.ExitStack()
        self.paths = [folder / f"disk-{number}" for number in range(DRIVES)]
        self.drives = [folder / f"drive-{number}" for number in range(DRIVES)]
        self.mount_point = folder / "empty"
        """What the path of a pulled drive leads to. It must stay empty."""
        self.can_hang = False
        self.mount_point.mkdir(parents=True)
        for path, drive in zip(self.paths, self.drives, strict=True):
            drive.mkdir()
            _link(path, drive)

    def mount(self) -> None:
        """Make each drive a tmpfs, but the last an ext4 if possible, because only that can be frozen. Needs root."""
        with contextlib.suppress(loop_disk.NoDisk):
            self.drives[-1] = self._mounts.enter_context(loop_disk.disk(self._folder, "ext4", DRIVE_BYTES))
            _link(self.paths[-1], self.drives[-1])
            self.can_hang = True
        for drive in self.drives[: DRIVES - self.can_hang]:
            run("mount", "-t", "tmpfs", "-o", f"size={DRIVE_BYTES},mode=0700", "p2pfs-chaos", str(drive))
            self._mounts.callback(run, "umount", "--lazy", str(drive))

    def close(self) -> None:
        """Unmount the drives. The node must have ended."""
        self._mounts.close()

    @contextlib.contextmanager
    def pulled(self, path: Path) -> Iterator[Path]:
        """Temporarily leave an empty mount point at a path, and yield the drive that was there."""
        drive = path.readlink()
        _link(path, self.mount_point)
        try:
            yield drive
        finally:
            _link(path, drive)

    def swap(self, first: Path, second: Path) -> None:
        """Exchange the drives at two paths."""
        with self.pulled(first) as drive:
            other = second.readlink()
            _link(second, drive)
        _link(first, other)

    @contextlib.contextmanager
    def full(self, drive: Path) -> Iterator[None]:
        """Temporarily fill a drive that is a tmpfs."""
        run("mount", "-o", f"remount,size={shutil.disk_usage(drive).used + BALLAST_BYTES}", str(drive))
        try:
            fill(drive / "ballast")
            yield
        finally:
            (drive / "ballast").unlink(missing_ok=True)
            run("mount", "-o", f"remount,size={DRIVE_BYTES}", str(drive))

    @contextlib.contextmanager
    def hanging(self) -> Iterator[None]:
        """Temporarily block every write to the last drive. A node that waits for it cannot be killed meanwhile."""
        run("fsfreeze", "--freeze", str(self.drives[-1]))
        try:
            yield
        finally:
            run("fsfreeze", "--unfreeze", str(self.drives[-1]))


def erase(drive: Path) -> None:
    """Make a drive blank."""
    for path in drive.iterdir():
        shutil.rmtree(path) if path.is_dir() else path.unlink()


def _link(path: Path, target: Path) -> None:
    (new := path.with_suffix(".new")).symlink_to(target)
    os.replace(new, path)
