"""Disks: real directories, with a size, syncs that take time, and a record of the block files in them."""

from __future__ import annotations

import errno
import fcntl
import os
import shutil
import stat
import tempfile
import zlib
from collections.abc import Callable
from pathlib import Path
from typing import Any

from devtools.sim import threads
from devtools.sim.delays import DELAYS
from devtools.sim.loop import LOOP
from p2pfs.core.ipld.multihash import Multihash
from p2pfs.store import layout

FOLDER = "p2pfs"
"""The directory of the node, below the mount point."""
PAGE_BYTES = 4096
REAL_TIMES_NS = 1_767_225_600 * 10**9
"""The start of 2026. Virtual clocks stay before it, so a later file time comes from the kernel."""

_stat, _rename, _unlink, _listdir = os.stat, os.rename, os.unlink, os.listdir


class Drive:
    """A file system, of whose files only the blocks take space."""

    def __init__(self, name: str, machine: str, path: Path, size_bytes: int) -> None:
        self.name, self.machine, self.size_bytes = name, machine, size_bytes
        self.path = path
        """Where its directory is now."""
        self.blocks: dict[Multihash, int] = {}
        """The sizes of the block files."""
        self.ballast_bytes = 0
        """What other programs use."""
        self.hangs_until = 0.0
        path.mkdir(parents=True, exist_ok=True)
        DRIVES.by_path[str(path)] = self

    @property
    def free_bytes(self) -> int:
        """What `df` would show."""
        return max(0, self.size_bytes - self.ballast_bytes - sum(self.blocks.values()))

    def move(self, path: Path) -> None:
        """Unmount it, which leaves an empty directory, and mount it elsewhere."""
        del DRIVES.by_path[str(self.path)]
        path.parent.mkdir(parents=True, exist_ok=True)
        for folder in path.glob("incoming"):  # a write during the unmount leaves it, and a real mount would hide it
            folder.rmdir()
        _rename(self.path, path)
        self.path.mkdir()
        self.path, DRIVES.by_path[str(path)] = path, self

    def wipe(self) -> None:
        """Make a new file system on it."""
        self.blocks.clear()
        shutil.rmtree(self.path)
        self.path.mkdir()

    def back_up(self) -> Callable[..., None]:
        """Copy all files, as `cp -a` does. Return a function that puts the copy back, in new files or `in_place`."""
        def put_back(in_place: bool = False) -> None:
            if not in_place:
                self.wipe()
            shutil.copytree(copy, self.path, dirs_exist_ok=True)
            self.blocks |= blocks

        copy, blocks = tempfile.mkdtemp(dir=self.path.parent), dict(self.blocks)
        shutil.copytree(self.path, copy, dirs_exist_ok=True)
        return put_back

    def read(self, block: Multihash) -> bytes:
        """Return the content of a block's file."""
        name = layout.block_name(block)
        return (self.path / layout.BLOCKS / name[:3] / name).read_bytes()

    def release(self, now_ns: int) -> None:
        """Do what the kernel does with the files of a dead process: drop their locks, and leave all else."""
        for fd in map(int, _listdir("/proc/self/fd")):
            try:
                target = os.readlink(f"/proc/self/fd/{fd}")
            except FileNotFoundError:  # that of the listing
                continue
            if f"{target}/".startswith(f"{self.path}/"):
                fcntl.flock(fd, fcntl.LOCK_UN)
                if target.endswith((".sqlite", ".sqlite-wal", ".sqlite-shm")):
                    _detach(target, now_ns)


def _detach(path: str, now_ns: int) -> None:
    """SQLite remembers its locks by inode, and closing the database would tidy it. So a copy takes its place."""
    inode = DRIVES.stat(path).st_ino
    shutil.copy(path, copy := f"{path}.copy")
    os.utime(copy, ns=(now_ns, now_ns))
    _rename(copy, path)
    DRIVES.inodes[_stat(path).st_ino] = inode


class Drives:
    """All drives, and the functions of `os` that they replace."""

    def __init__(self) -> None:
        self.by_path: dict[str, Drive] = {}
        self.inodes: dict[int, int] = {}
        """The number that each copy of a database pretends to have."""
        self.observers: list[Callable[[Drive, Multihash, bool], None]] = []
        """They are called after a block file was added (True) or removed."""
        self.now_ns: Callable[[], int] = int

    def find(self, path: str) -> Drive | None:
        """Return the drive that has a path."""
        end = path.rfind(f"/{FOLDER}/") if not path.endswith(f"/{FOLDER}") else len(path) - len(FOLDER) - 1
        return self.by_path.get(path[: end + len(FOLDER) + 1])

    def _find_block(self, path: Any) -> tuple[Drive, Multihash] | None:
        root, found, rest = os.fspath(path).rpartition(f"/{layout.BLOCKS}/")
        if found and (drive := self.by_path.get(root)) and (block := layout.parse_name(rest.rpartition("/")[2])):
            return drive, block
        return None

    def stat(self, path: Any, **options: Any) -> os.stat_result:
        """`os.stat`."""
        info = _stat(path, **options)
        if info.st_ino not in self.inodes:
            return info
        fields, named = info.__reduce__()[1]
        return os.stat_result((fields[0], self.inodes[info.st_ino], *fields[2:]), named)

    def device(self, fd: int) -> int:
        """Return the device number of an open directory."""
        drive = self.find(os.readlink(f"/proc/self/fd/{fd}"))
        return zlib.crc32(drive.name.encode()) if drive else os.fstat(fd).st_dev

    def statvfs(self, path: Any) -> os.statvfs_result:
        """`os.statvfs` and `os.fstatvfs`. An empty mount point is on a large file system."""
        _stat(path)
        drive = self.find(os.readlink(f"/proc/self/fd/{path}") if isinstance(path, int) else os.fspath(path))
        size, free = (it // PAGE_BYTES for it in ((drive.size_bytes, drive.free_bytes) if drive else (1 << 40,) * 2))
        return os.statvfs_result((PAGE_BYTES, PAGE_BYTES, size, free, free, 0, 0, 0, 0, 255))

    def listdir(self, path: Any = ".") -> list[str]:
        """`os.listdir`, in an order that is the same on every file system."""
        return sorted(_listdir(path))

    def sync(self, fd: int) -> None:
        """`os.fsync` and its relatives. A file that the kernel has dated gets the virtual time."""
        info, drive = os.fstat(fd), self.find(os.readlink(f"/proc/self/fd/{fd}"))
        if stat.S_ISREG(info.st_mode) and info.st_mtime_ns > REAL_TIMES_NS:
            os.utime(fd, ns=(self.now_ns(),) * 2)
        if drive is not None:
            threads.block(max(DELAYS.draw(f"sync {drive.name}"), drive.hangs_until - LOOP.time))

    def rename(self, source: Any, target: Any, **options: Any) -> None:
        """`os.rename`. A new block that does not fit fails here."""
        added, size = self._find_block(target), 0
        if added and (size := -(-_stat(source).st_size // PAGE_BYTES) * PAGE_BYTES) > added[0].free_bytes:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        _rename(source, target, **options)
        if added:
            added[0].blocks[added[1]] = size
            for observer in self.observers:
                observer(*added, True)
        self._note_removal(source)

    def unlink(self, path: Any, **options: Any) -> None:
        """`os.unlink`."""
        _unlink(path, **options)
        self._note_removal(path)

    def _note_removal(self, path: Any) -> None:
        if (removed := self._find_block(path)) and removed[0].blocks.pop(removed[1], None) is not None:
            for observer in self.observers:
                observer(*removed, False)


DRIVES = Drives()
