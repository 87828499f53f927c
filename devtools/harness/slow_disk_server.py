"""The process behind `slow_disk.SlowDisk`: a FUSE file that takes as long as a hard disk, one request at a time.

It speaks the kernel's protocol (linux/fuse.h) itself, since it needs only six operations. A line on standard input is a
command, and is answered with the counters. When that input ends, for whatever reason, the disk is unmounted.
"""

import errno
import json
import os
import random
import select
import stat
import struct
import subprocess
import sys
import time

GETATTR, OPEN, READ, WRITE, RELEASE, FSYNC, FLUSH, INIT = 3, 14, 15, 16, 18, 20, 25, 26
UNANSWERED = (2, 36, 42)
"""FORGET, INTERRUPT and BATCH_FORGET."""
INIT_FLAGS = 1 << 0 | 1 << 5 | 1 << 15 | 1 << 22
"""ASYNC_READ, BIG_WRITES, ASYNC_DIO and MAX_PAGES."""
HEADER_BYTES = 40
MAX_REQUEST_BYTES = 1024 * 1024
SECTOR_BYTES = 4096
"""A power cut leaves each sector either old or new."""
MAX_CATCH_UP_S = 0.02
"""If this process is scheduled late, waiting requests make up for at most this much time."""


class Platter:
    """The content of the disk, the position of its head, and its counters."""

    def __init__(self, image: int, seek_s: float, bytes_per_s: float, has_write_cache: bool) -> None:
        self.image = image
        self.seek_s = seek_s
        self.bytes_per_s = bytes_per_s
        self.is_powered = True
        self.counts = {"seeks": 0, "read_bytes": 0, "written_bytes": 0, "syncs": 0, "busy_s": 0.0}
        self.counts |= {"lost_writes": 0, "torn_writes": 0, "failed_reads": 0}
        self.bad_sectors: dict[int, float] = {}
        """How long a read of each of these offsets takes to fail."""
        self._position = 0
        self.is_dirty = False
        self._overwritten: list[tuple[int, bytes]] | None = [] if has_write_cache else None

    def move(self, offset: int, size: int) -> float:
        """Return the seconds that a transfer takes. Passing over a short gap is cheaper than a seek."""
        gap_s = (offset - self._position) / self.bytes_per_s
        if not 0 <= gap_s <= self.seek_s:
            gap_s = self.seek_s
            self.counts["seeks"] += 1
        self._position = offset + size
        seconds = gap_s + size / self.bytes_per_s
        self.counts["busy_s"] += seconds
        return seconds

    def read(self, offset: int, into: memoryview) -> None:
        """Fill the view."""
        self.counts["read_bytes"] += os.preadv(self.image, [into], offset)

    def write(self, offset: int, data: memoryview) -> None:
        """Write the data. With a write cache, it is durable only after `sync`."""
        if self._overwritten is not None:
            self._overwritten.append((offset, os.pread(self.image, len(data), offset)))
        self.counts["written_bytes"] += os.pwrite(self.image, data, offset)
        self.is_dirty = True

    def sync(self) -> None:
        """Flush the write cache. This counts only if something was written since the last time."""
        self.counts["syncs"] += self.is_dirty
        self.is_dirty = False
        if self._overwritten:
            self._overwritten.clear()

    def cut_power(self, seed: int, kept: float) -> None:
        """Fail all requests. Each cached write has begun with the probability `kept`, and half of those are torn."""
        self.is_powered = self.is_dirty = False
        chance, cached = random.Random(seed), []
        while self._overwritten:
            offset, old = self._overwritten.pop()
            cached.append((offset, os.pread(self.image, len(old), offset)))
            os.pwrite(self.image, old, offset)
        for offset, data in reversed(cached):
            share = chance.choice((0.5, 1.0)) if chance.random() < kept else 0.0
            sectors = range(-(offset % SECTOR_BYTES), len(data), SECTOR_BYTES)
            written = [it for it in sectors if chance.random() < share]
            for start in written:
                os.pwrite(self.image, data[max(0, start) : start + SECTOR_BYTES], offset + max(0, start))
            if len(written) < len(sectors):
                self.counts["torn_writes" if written else "lost_writes"] += 1


class Server:
    """Serves the kernel's requests and the owner's commands."""

    def __init__(self, fuse: int, platter: Platter, mount_point: str) -> None:
        self._fuse = fuse
        self._platter = platter
        self._mount_point = mount_point
        self._buffer = memoryview(bytearray(MAX_REQUEST_BYTES + 4096))
        self._commands = [sys.stdin.fileno()]
        self._is_hanging = self._hangs_at_sync = False
        self._held: memoryview | None = None
        """The request to flush at which it began to hang."""
        self._free_at = 0.0

    def run(self) -> None:
        """Serve until the kernel releases the file."""
        while True:
            if self._held and not self._is_hanging:
                request, self._held = self._held, None
                self._serve(request)
            sources = self._commands if self._is_hanging else [*self._commands, self._fuse]
            ready = select.select(sources, [], [], 0)[0]
            if not ready:
                ready = select.select(sources, [], [])[0]
                self._free_at = time.monotonic()
            if ready[0] != self._fuse:
                self._obey(sys.stdin.readline().split())
                continue
            try:
                self._serve(self._buffer[: os.readv(self._fuse, [self._buffer])])
            except OSError as error:
                if error.errno in (errno.ENODEV, errno.ECONNABORTED):
                    return
                if error.errno not in (errno.ENOENT, errno.EAGAIN):  # the request was withdrawn
                    raise

    def _obey(self, words: list[str]) -> None:
        platter = self._platter
        match words:
            case []:
                self._commands, self._is_hanging, platter.seek_s, platter.bytes_per_s = [], False, 0.0, 1e12
                self._hangs_at_sync = False
                subprocess.Popen(["umount", "--lazy", "--no-canonicalize", "--quiet", self._mount_point])
                return
            case ["hang" | "resume" as word]:
                self._is_hanging, self._hangs_at_sync = word == "hang", False
            case ["hang-at-sync"]:
                self._hangs_at_sync = True
            case ["speed", seek_s, bytes_per_s]:
                platter.seek_s, platter.bytes_per_s = float(seek_s), float(bytes_per_s)
            case ["off", seed, kept]:
                platter.cut_power(int(seed), float(kept))
                self._is_hanging = self._hangs_at_sync = False
            case ["overwrite", offset]:
                os.pwrite(platter.image, b"rot " * (SECTOR_BYTES // 4), int(offset))
            case ["break", offset, seconds]:
                platter.bad_sectors[int(offset)] = float(seconds)
            case ["mend"]:
                platter.bad_sectors.clear()
            case ["on"]:
                platter.is_powered = True
        print(json.dumps(platter.counts), flush=True)

    def _serve(self, request: memoryview) -> None:
        _, operation, unique = struct.unpack_from("<IIQ", request)
        if operation in UNANSWERED:
            return
        if operation == FSYNC and self._hangs_at_sync and self._platter.is_dirty:
            self._held, self._is_hanging = request, True
            return
        answer = self._answer(operation, request[HEADER_BYTES:])
        status, body = (-answer, b"") if isinstance(answer, int) else (0, answer)
        os.writev(self._fuse, [struct.pack("<IiQ", 16 + len(body), status, unique), body])

    def _answer(self, operation: int, body: memoryview) -> bytes | memoryview | int:
        """Return the body of the reply, or an errno."""
        if operation in (READ, WRITE, FSYNC) and not self._platter.is_powered:
            return errno.EIO
        if operation in (READ, WRITE):
            return self._transfer(operation, body)
        if operation == FSYNC:
            self._platter.sync()
        elif operation == INIT:
            return struct.pack("<4I2H2IH34x", 7, 31, 0, INIT_FLAGS, 256, 256, MAX_REQUEST_BYTES, 1, 256)
        elif operation == GETATTR:
            size = os.fstat(self._platter.image).st_size
            return struct.pack("<Q8x3Q36x2I20x", 86400, 1, size, size // 512, stat.S_IFREG | 0o600, 1)
        elif operation == OPEN:
            return bytes(16)
        return b"" if operation in (FSYNC, FLUSH, RELEASE) else errno.ENOSYS

    def _transfer(self, operation: int, body: memoryview) -> bytes | memoryview | int:
        offset, size = struct.unpack_from("<8xQI", body)
        if operation == READ and (bad := [it for it in self._platter.bad_sectors if offset <= it < offset + size]):
            self._platter.counts["failed_reads"] += 1
            time.sleep(self._platter.bad_sectors[bad[0]])
            return errno.EIO
        self._free_at = max(self._free_at, time.monotonic() - MAX_CATCH_UP_S) + self._platter.move(offset, size)
        if operation == READ:
            self._platter.read(offset, self._buffer[:size])
        else:
            self._platter.write(offset, body[40 : 40 + size])
        if (left_s := self._free_at - time.monotonic()) > 0:
            time.sleep(left_s)
        return self._buffer[:size] if operation == READ else struct.pack("<I4x", size)


if __name__ == "__main__":
    Server(int(sys.argv[1]), Platter(int(sys.argv[2]), 0.0, 1e12, sys.argv[3] == "True"), sys.argv[4]).run()
