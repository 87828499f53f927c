"""A simulated hard disk: ext4 or XFS on a loop device over a FUSE file that charges for seeks and bytes. Needs root.

    with SlowDisk(folder / "disk") as disk:
        ...  # use disk.path
        print(disk.counts().seeks)

The disk serves one request at a time in the order of arrival. Unlike a real one, it neither reorders requests nor
answers writes early from a cache. Its content is kept in memory.
"""

import contextlib
import ctypes
import fcntl
import json
import os
import shutil
import struct
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import NamedTuple

from devtools.harness.cluster import wait_until
from devtools.harness.lifecycle import Started
from devtools.harness.loop_disk import NoDisk
from p2pfs.base import linux

SEEK_S = 0.007
BYTES_PER_S = 200e6
COMMAND_TIMEOUT_S = 120.0
_SERVER = Path(__file__).with_name("slow_disk_server.py")
_MNT_DETACH = 2
_FIBMAP = 1
_BLOCK_BYTES = 4096
_MKFS_OPTIONS = {"ext4": ("-b", "4096", "-E", "lazy_itable_init=1,lazy_journal_init=1,nodiscard"), "xfs": ("-K",)}
_MOUNT_OPTIONS = {"ext4": "noinit_itable,no_prefetch_block_bitmaps", "xfs": "defaults"}
"""Without these, ext4 keeps the disk busy for minutes after it is mounted."""
FILE_SYSTEMS = tuple(_MKFS_OPTIONS)


class Counts(NamedTuple):
    """What a disk has done."""

    seeks: int
    read_bytes: int
    written_bytes: int
    syncs: int
    """Cache flushes that followed a write. One commit of ext4's journal makes two."""
    busy_s: float
    """The time charged for seeks and bytes. It does not depend on the load of the machine."""
    lost_writes: int
    torn_writes: int
    """The writes of which a power cut has kept only some sectors. Of `lost_writes` it has kept none."""
    failed_reads: int
    """The reads that have met a bad sector."""

    def since(self, earlier: Counts) -> Counts:
        """Return the difference from an earlier reading."""
        return Counts._make(now - then for now, then in zip(self, earlier, strict=True))


class SlowDisk(Started):
    """A new file system at `path`. It is unmounted by `close`, and also if this process is killed."""

    def __init__(
        self, path: Path, size: int = 64 * 2**30, seek_s: float = SEEK_S, bytes_per_s: float = BYTES_PER_S,
        has_write_cache: bool = False, file_system: str = "ext4",
    ) -> None:
        """With `has_write_cache`, `cut_power` loses the writes since the last flush, which costs a copy of each."""
        self.path = path
        self.seek_s = seek_s
        self.bytes_per_s = bytes_per_s
        self._size = size
        self._has_write_cache = has_write_cache
        self._file_system = file_system
        self._device = ""
        self._cleanup = contextlib.ExitStack()

    def start(self) -> SlowDisk:
        """Create and mount the file system. Raises NoDisk."""
        mkfs = f"mkfs.{self._file_system}"
        if os.geteuid() != 0 or not os.path.exists("/dev/fuse") or not all(map(shutil.which, (mkfs, "losetup"))):
            raise NoDisk(f"a slow disk needs root, /dev/fuse, {mkfs} and losetup")
        self.path.mkdir(parents=True, exist_ok=True)
        libc = ctypes.CDLL(None, use_errno=True)
        with (
            tempfile.NamedTemporaryFile(prefix="p2pfs-slow-disk-") as file,
            open(linux.memfd_create("disk"), "rb") as image,
            open("/dev/fuse", "r+b", buffering=0) as fuse,
        ):
            os.ftruncate(image.fileno(), self._size)
            _run(mkfs, "-q", *_MKFS_OPTIONS[self._file_system], f"/proc/{os.getpid()}/fd/{image.fileno()}")
            options = f"fd={fuse.fileno()},rootmode=100000,user_id=0,group_id=0"
            if libc.mount(b"slow-disk", file.name.encode(), b"fuse", ctypes.c_ulong(0), options.encode()):
                raise NoDisk(f"cannot mount a FUSE file: {os.strerror(ctypes.get_errno())}")
            try:
                self._start_server(fuse.fileno(), image.fileno())
                fuse.close()  # requests then fail, and do not hang, if the server ends
                self._attach(file.name)
            finally:
                libc.umount2(file.name.encode(), _MNT_DETACH)  # the file lives on as long as the loop device
        self._mount()
        self.set_speed(self.seek_s, self.bytes_per_s)
        return self

    def _start_server(self, fuse: int, image: int) -> None:
        arguments = map(str, (_SERVER, fuse, image, self._has_write_cache, self.path.resolve()))
        self._server = subprocess.Popen(
            [sys.executable, "-I", "-S", *arguments], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True,
            pass_fds=(fuse, image), start_new_session=True,  # Ctrl-C must not end it before it has unmounted the disk
        )
        self._cleanup.callback(self._stop_server)

    def _attach(self, file: str) -> None:
        self._device = _run("losetup", "--find", "--show", "--direct-io=on", file)
        self._cleanup.callback(os.close, os.open(self._device, os.O_RDONLY))
        _run("losetup", "--detach", self._device)  # takes effect when the device is neither open nor mounted

    def _is_unused(self) -> bool:
        with contextlib.suppress(OSError):
            os.close(os.open(self._device, os.O_RDONLY | os.O_EXCL))
            return True
        return False

    def _mount(self) -> None:
        _run("mount", "-t", self._file_system, "-o", _MOUNT_OPTIONS[self._file_system], self._device, str(self.path))

    def _stop_server(self) -> None:
        try:
            self._server.communicate(timeout=10)
        except subprocess.TimeoutExpired:  # a process still has files open; its requests fail from now on
            self._server.kill()
            self._server.communicate(timeout=COMMAND_TIMEOUT_S)
        if os.path.ismount(self.path):
            _run("umount", "--lazy", str(self.path))

    def _command(self, line: str) -> Counts:
        assert self._server.stdin is not None and self._server.stdout is not None
        print(line, file=self._server.stdin, flush=True)
        return Counts(**json.loads(self._server.stdout.readline()))

    def counts(self) -> Counts:
        """Return the counters since the start."""
        return self._command("counts")

    def set_speed(self, seek_s: float, bytes_per_s: float) -> None:
        """Change what the disk charges."""
        self.seek_s, self.bytes_per_s = seek_s, bytes_per_s
        self._command(f"speed {seek_s} {bytes_per_s}")

    def hang(self) -> None:
        """Answer no request until `resume`. A process that waits for the disk cannot be killed meanwhile."""
        self._command("hang")

    def hang_at_sync(self) -> None:
        """Like `hang`, from just before the next flush, when the cache has the most to lose."""
        self._command("hang-at-sync")

    def resume(self) -> None:
        """Answer requests again, including those that have waited."""
        self._command("resume")

    def overwrite_sector(self, file: Path, offset: int) -> None:
        """Damage the sector that has this byte of a synced file, below the file system and its cache."""
        self._command(f"overwrite {_sector_of(file, offset)}")

    def break_sector(self, file: Path, offset: int, seconds: float = 0.0) -> None:
        """Fail every read of that sector, after this time."""
        self._command(f"break {_sector_of(file, offset)} {seconds}")

    def mend_sectors(self) -> None:
        """Let the broken sectors be read again."""
        self._command("mend")

    def cut_power(self, seed: int = 0, kept: float = 0.0) -> None:
        """Fail every request until `remount`, so that whatever the kernel has not written yet is lost.

        So are the writes in the cache, except for the share `kept`. Half of those reach only some of their sectors.
        """
        self._command(f"off {seed} {kept}")

    def remount(self) -> None:
        """Mount the file system again, with empty caches and with power. No process may have a file open on it."""
        _run("umount", str(self.path))
        # A mount namespace that began meanwhile keeps the failed file system alive, and `mount` would take that again.
        wait_until(self._is_unused, COMMAND_TIMEOUT_S, f"no other mount namespace has {self._device}")
        self._command("on")
        _run("blockdev", "--flushbufs", self._device)
        self._mount()

    def close(self) -> None:
        """Unmount the disk, and release its loop device and memory."""
        with self._cleanup, contextlib.suppress(AttributeError, OSError, ValueError):  # the server may not be running
            self.resume()


def _sector_of(file: Path, offset: int) -> int:
    with file.open("rb") as opened:
        (block,) = struct.unpack("i", fcntl.ioctl(opened, _FIBMAP, struct.pack("i", offset // _BLOCK_BYTES)))
    return int(block) * _BLOCK_BYTES


def _run(*command: str) -> str:
    done = subprocess.run(command, capture_output=True, text=True, check=False, timeout=COMMAND_TIMEOUT_S)
    if done.returncode:
        raise NoDisk(f"{command[0]}: {done.stderr.strip()}")
    return done.stdout.strip()
