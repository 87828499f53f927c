"""Disks: real directories, with a size, syncs that take time, and a record of the blocks in them."""

import collections
import errno
import fcntl
import os
import re
import shutil
import stat
import tempfile
import zlib
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any

from devtools.harness.block_copies import MAX_HEADER_BYTES, BlockCopy, block_copies, records
from devtools.sim import threads
from devtools.sim.delays import DELAYS
from devtools.sim.loop import LOOP
from p2pfs.base import linux
from p2pfs.disks import layout
from p2pfs.formats.ipld.multihash import Multihash

FOLDER = "p2pfs"
"""The directory of the node, below the mount point."""
PAGE_BYTES = 4096
REAL_TIMES_NS = 1_767_225_600 * 10**9
"""The start of 2026. Virtual clocks stay before it, so a later file time comes from the kernel."""
_HOLDS_BLOCKS = re.compile(r"(.*)/(blocks/.../[0-9a-f]{64,}(?:\.blake3|\.sha2-512)?|packs/[0-9a-f]{12}\.pack)")

_stat, _rename, _unlink, _listdir = os.stat, os.rename, os.unlink, os.listdir
_pwrite, _truncate, _punch_hole = os.pwrite, os.truncate, linux.punch_hole


class Drive:
    """A file system, of whose files only those of blocks and packs take space."""

    def __init__(self, name: str, machine: str, path: Path, size_bytes: int) -> None:
        self.name, self.machine, self.size_bytes = name, machine, size_bytes
        self.path = path
        """Where its directory is now."""
        self.blocks: dict[Multihash, int] = {}
        """The sizes of its blocks, in whole pages."""
        self.file_bytes: dict[str, int] = {}
        """What each block file and pack takes, by its path on the drive."""
        self.holes: dict[str, set[range]] = collections.defaultdict(set)
        self._copies: dict[Multihash, set[BlockCopy]] = {}
        self._in_file: dict[str, set[BlockCopy]] = {}
        self.ballast_bytes = 0
        """What other programs use."""
        self.hangs_until = 0.0
        path.mkdir(parents=True, exist_ok=True)
        DRIVES.by_path[str(path)] = self

    @property
    def free_bytes(self) -> int:
        """What `df` would show."""
        return max(0, self.size_bytes - self.ballast_bytes - sum(self.file_bytes.values()))

    def note_size(self, name: str, size: int) -> None:
        """Record the length of a block file or a pack."""
        self.file_bytes[name] = _in_pages(size) - sum(len(it) for it in self.holes.get(name, ()) if it.stop <= size)

    def note_file(self, name: str, size: int, copies: Iterable[BlockCopy], is_appended: bool = False) -> None:
        """Record what a block file or a pack holds now, and tell the observers."""
        self.note_size(name, size)
        held, new = self._in_file.setdefault(name, set()), {it._replace(path=Path(name)) for it in copies}
        for copy in sorted(new if is_appended else held ^ new):
            if (block := layout.parse_name(copy.name)) is None:
                continue
            held ^= {copy}
            (others := self._copies.setdefault(block, set())).symmetric_difference_update({copy})
            if bool(others) != (block in self.blocks):
                self.blocks[block] = _in_pages(copy.size)
                if not others:
                    del self.blocks[block]
                for observer in DRIVES.observers:
                    observer(self, block, bool(others))

    def note_overwrite(self, name: str, size: int, written: range) -> None:
        """Like `note_file`, but read only the records whose headers may have changed."""
        near = range(max(0, written.start - MAX_HEADER_BYTES), written.stop + MAX_HEADER_BYTES)
        with (path := self.path / name).open("rb") as file:
            file.seek(near.start)
            found = [it for it in records(path, file.read(len(near)), near.start, size) if it.offset > written.start]
        others = (it for it in self._in_file.get(name, ()) if not written.start < it.offset <= near.stop)
        self.note_file(name, size, [*others, *found])

    def rescan(self) -> None:
        """Find the blocks anew, after a change that the observers are not to hear of."""
        self.blocks.clear()
        self.file_bytes, self._copies, self._in_file = {}, {}, {}
        observers, DRIVES.observers = DRIVES.observers, []
        for it in block_copies(self.path):
            self.note_file(str(it.path.relative_to(self.path)), _stat(it.path).st_size, [it], is_appended=True)
        DRIVES.observers = observers

    def move(self, path: Path) -> None:
        """Unmount it, which leaves an empty directory, and mount it elsewhere."""
        del DRIVES.by_path[str(self.path)]
        path.parent.mkdir(parents=True, exist_ok=True)
        _rename(self.path, path)
        self.path.mkdir()
        self.path, DRIVES.by_path[str(path)] = path, self

    def wipe(self) -> None:
        """Make a new file system on it."""
        shutil.rmtree(self.path)
        self.path.mkdir()
        self.rescan()

    def back_up(self) -> Callable[..., None]:
        """Copy all files, as `cp -a` does. Return a function that puts the copy back, in new files or `in_place`."""
        def put_back(in_place: bool = False) -> None:
            if not in_place:
                self.wipe()
            shutil.copytree(copy, self.path, dirs_exist_ok=True)
            self.rescan()

        copy = tempfile.mkdtemp(dir=self.path.parent)
        shutil.copytree(self.path, copy, dirs_exist_ok=True)
        return put_back

    def copy_of(self, block: Multihash) -> BlockCopy:
        """Return the file or the record of a block."""
        copy = max(self._copies[block])
        return copy._replace(path=self.path / copy.path)

    def read(self, block: Multihash) -> bytes:
        """Return the content of a block."""
        return self.copy_of(block).read()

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


def _in_pages(size: int) -> int:
    return -(-size // PAGE_BYTES) * PAGE_BYTES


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
        """They are called after a block was added (True) or removed."""
        self.now_ns: Callable[[], int] = int

    def find(self, path: str) -> Drive | None:
        """Return the drive that has a path."""
        end = path.rfind(f"/{FOLDER}/") if not path.endswith(f"/{FOLDER}") else len(path) - len(FOLDER) - 1
        return self.by_path.get(path[: end + len(FOLDER) + 1])

    def _find_file(self, path: Any) -> tuple[Drive, str] | None:
        match = _HOLDS_BLOCKS.fullmatch(os.fsdecode(path))
        return (drive, match[2]) if match and (drive := self.by_path.get(match[1])) else None

    def _note_change(self, path: Any) -> None:
        if found := self._find_file(path):
            (drive, name), path = found, Path(path)
            if not path.exists():
                drive.note_file(name, 0, [])
            elif name.endswith(".pack"):
                drive.note_file(name, len(data := path.read_bytes()), records(path, data))
            else:
                drive.note_file(name, size := _stat(path).st_size, [BlockCopy(path.name, path, size)])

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
        return os.statvfs_result((PAGE_BYTES, PAGE_BYTES, size, free, free, 0, 0, 0, 0, 255), {"f_fsid": 1})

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
        if (found := self._find_file(target)) and _in_pages(_stat(source).st_size) > found[0].free_bytes:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        _rename(source, target, **options)
        self._note_change(target)
        self._note_change(source)

    def pwrite(self, fd: int, data: bytes, offset: int) -> int:
        """`os.pwrite`. New records that do not fit fail here."""
        found = self._find_file(path := os.readlink(f"/proc/self/fd/{fd}"))
        if not found or not path.endswith(".pack"):
            return _pwrite(fd, data, offset)
        (drive, name), size = found, os.fstat(fd).st_size
        if _in_pages(offset + len(data)) - _in_pages(size) > drive.free_bytes:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        count = _pwrite(fd, data, offset)
        os.utime(fd, ns=(self.now_ns(),) * 2)
        if offset >= size:
            drive.note_file(name, offset + count, records(Path(path), data, offset), is_appended=True)
        else:
            drive.note_overwrite(name, max(size, offset + count), range(offset, offset + count))
        return count

    def pwritev(self, fd: int, vectors: Iterable[memoryview], offset: int) -> int:
        """`os.pwritev`."""
        return self.pwrite(fd, b"".join(vectors), offset)

    def punch_hole(self, fd: int, offset: int, length: int) -> None:
        """`linux.punch_hole`."""
        _punch_hole(fd, offset, length)
        if found := self._find_file(os.readlink(f"/proc/self/fd/{fd}")):
            found[0].holes[found[1]].add(range(offset, offset + length))
            found[0].note_size(found[1], os.fstat(fd).st_size)

    def truncate(self, path: Any, size: int) -> None:
        """`os.truncate`."""
        _truncate(path, size)
        self._note_change(path)

    def unlink(self, path: Any, **options: Any) -> None:
        """`os.unlink`."""
        _unlink(path, **options)
        self._note_change(path)


DRIVES = Drives()
