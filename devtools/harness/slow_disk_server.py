"""The process behind `slow_disk.SlowDisk`: a FUSE file that takes as long as a hard disk, one request at a time.

It speaks the kernel's protocol (linux/fuse.h) itself, since it needs only six operations. A line on standard input is a
command, and is answered with the counters. When that input ends, for whatever reason, the disk is unmounted.
"""

from __future__ import annotations

import errno
import json
import os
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
        self._position = 0
        self._is_dirty = False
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
        self._is_dirty = True

    def sync(self) -> None:
        """Flush the write cache. This counts only if something was written since the last time."""
        self.counts["syncs"] += self._is_dirty
        self._is_dirty = False
        if self._overwritten:
            self._overwritten.clear()

    def cut_power(self) -> None:
        """Lose the write cache, and fail all requests."""
        self.is_powered = False
        while self._overwritten:
            offset, data = self._overwritten.pop()
            os.pwrite(self.image, data, offset)


class Server:
    """Serves the kernel's requests and the owner's commands."""

    def __init__(self, fuse: int, platter: Platter, mount_point: str) -> None:
        self._fuse = fuse
        self._platter = platter
        self._mount_point = mount_point
        self._buffer = memoryview(bytearray(MAX_REQUEST_BYTES + 4096))
        self._commands = [sys.stdin.fileno()]
        self._is_hanging = False
        self._free_at = 0.0

    def run(self) -> None:
        """Serve until the kernel releases the file."""
        while True:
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
                subprocess.Popen(["umount", "--lazy", "--no-canonicalize", "--quiet", self._mount_point])
                return
            case ["hang" | "resume" as word]:
                self._is_hanging = word == "hang"
            case ["speed", seek_s, bytes_per_s]:
                platter.seek_s, platter.bytes_per_s = float(seek_s), float(bytes_per_s)
            case ["off"]:
                platter.cut_power()
            case ["on"]:
                platter.is_powered = True
        print(json.dumps(platter.counts), flush=True)

    def _serve(self, request: memoryview) -> None:
        _, operation, unique = struct.unpack_from("<IIQ", request)
        if operation in UNANSWERED:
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

    def _transfer(self, operation: int, body: memoryview) -> bytes | memoryview:
        offset, size = struct.unpack_from("<8xQI", body)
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
