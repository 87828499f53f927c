"""Mounts a file system and serves the kernel's requests, with a thread for each request that waits."""

import array
import contextlib
import errno
import logging
import os
import shutil
import socket
import subprocess
import threading
from collections.abc import Callable, Iterator, Sequence

from p2pfs import errors
from p2pfs.client.mount import abi
from p2pfs.client.mount.block_cache import Cache
from p2pfs.client.mount.file_system import FileSystem, Inode, Inodes
from p2pfs.client.mount.tree_nodes import Chunk, Directory

log = logging.getLogger(__name__)

MAX_THREADS = 64
MAX_CHUNKS = 512
"""Below IOV_MAX."""
TRIM_S = 0.25
REPEAT_S = 60.0
"""An error is not reported again for this long, since the kernel and programs repeat a failed read."""

DEVICE = "/dev/fuse"
HELPER_TIMEOUT_S = 10.0


class Server:
    """Serves one mount. It owns the descriptor, which its last thread closes."""

    def __init__(self, fd: int, root: Directory, on_error: Callable[[str], object]) -> None:
        self._fd = fd
        self._inodes = Inodes(root)
        self._handlers = FileSystem(self._inodes).handlers
        self._on_error = on_error
        self._reported: Cache[str, bool] = Cache(MAX_THREADS, int, REPEAT_S)
        self._lock = threading.Lock()
        self._threads, self._idle = 1, 0
        self._ended = threading.Event()

    def run(self, on_ready: Callable[[], object]) -> None:
        """Serve until the file system is unmounted, or an exception such as KeyboardInterrupt arrives."""
        try:
            self._add_idle(0)
            on_ready()
            while not self._ended.wait(TRIM_S):
                if surplus := self._inodes.surplus():
                    self._drop(surplus)
        finally:
            self._leave()

    def _drop(self, inodes: dict[int, Inode]) -> None:
        """Ask the kernel to forget inodes.

        Older kernels can only invalidate names. That would detach a working directory. It also waits for the parent's
        lock, which a program holds until it has our reply: after kill -9 at that moment, both may need `umount -f`.
        """
        try:
            self._write(abi.NOTIFY_PRUNE, 0, [abi.PRUNE_OUT.pack(len(inodes)), array.array("Q", inodes).tobytes()])
        except OSError:
            for inode in inodes.values():
                if not isinstance(inode.node, Directory) and not self._ended.is_set():
                    header = abi.INVAL_ENTRY_OUT.pack(inode.parent, len(inode.name))
                    self._send(abi.NOTIFY_INVAL_ENTRY, 0, [header, inode.name, b"\0"])

    def _add_idle(self, count: int) -> None:
        """Keep a thread free for the next request, which the cache may be able to answer."""
        with self._lock:
            self._idle += count
            if not self._idle and self._threads < MAX_THREADS:
                self._idle, self._threads = 1, self._threads + 1
                threading.Thread(target=self._serve, name="fuse", daemon=True).start()

    def _leave(self) -> None:
        self._ended.set()
        with self._lock:
            self._threads -= 1
            if not self._threads:
                os.close(self._fd)

    def _serve(self) -> None:
        try:
            while request := self._receive():
                self._add_idle(-1)
                self._handle(request)
                self._add_idle(1)
        finally:
            self._leave()

    def _receive(self) -> bytes:
        """Return the next request, or nothing once the file system is unmounted."""
        while True:
            try:
                return os.read(self._fd, abi.MAX_REQUEST_BYTES)
            except OSError as error:
                if error.errno in (errno.ENODEV, errno.ECONNABORTED):
                    return b""
                if error.errno != errno.ENOENT:  # which means that the request was withdrawn
                    raise

    def _handle(self, request: bytes) -> None:
        opcode, unique, node_id = abi.IN_HEADER.unpack_from(request)
        handler = self._handlers.get(opcode)
        try:
            code, reply = (0, handler(node_id, request[abi.IN_HEADER.size :])) if handler else (errno.ENOSYS, [])
        except errors.P2pfsError as error:
            self._report(f"{self._inodes.path(node_id)}: {error}")
            code, reply = errno.EIO, []
        except Exception:  # without a reply, the caller would hang
            log.exception("FUSE request %d failed", opcode)
            code, reply = errno.EIO, []
        if reply is not None:
            self._send(-code, unique, reply)

    def _report(self, text: str) -> None:
        if not self._reported.get(text):
            self._reported.put(text, True)
            with contextlib.suppress(OSError):
                self._on_error(text)

    def _write(self, code: int, unique: int, chunks: Sequence[Chunk]) -> None:
        header = abi.OUT_HEADER.pack(abi.OUT_HEADER.size + sum(map(len, chunks)), code, unique)
        os.writev(self._fd, [header, *(chunks if len(chunks) <= MAX_CHUNKS else [b"".join(chunks)])])

    def _send(self, code: int, unique: int, chunks: Sequence[Chunk]) -> None:
        try:
            self._write(code, unique, chunks)
        except OSError as error:
            if error.errno not in (errno.ENOENT, errno.ENODEV):  # the request, the name or the mount is gone
                self._report(f"the kernel refused a reply: {error.strerror}")


@contextlib.contextmanager
def mounted(path: str, allow_other: bool) -> Iterator[int]:
    """Mount through fusermount, which lets any user do so, and yield the descriptor of the kernel's requests.

    The caller closes the descriptor. Raises Unsupported, UsageError or Refused.
    """
    program = _find_program()
    _check_mount_point(program, path)
    path = os.path.realpath(path)
    options = "ro,nosuid,nodev,fsname=p2pfs,subtype=p2pfs" + ",allow_other,default_permissions" * allow_other
    ours, theirs = socket.socketpair()
    with ours, theirs:
        _run([program, "-o", options, "--", path], theirs)
        ours.settimeout(HELPER_TIMEOUT_S)
        (fd,) = socket.recv_fds(ours, 1, 1)[1]
    os.set_inheritable(fd, False)
    ours_id = _mount_id(path)
    try:
        yield fd
    finally:
        if ours_id is not None and _mount_id(path) == ours_id:  # after `umount`, another mount may be there
            _run([program, "-u", "-z", "--", path])


def _find_program() -> str:
    program = shutil.which("fusermount3") or shutil.which("fusermount")
    if program is None:
        raise errors.Unsupported("a mount needs the program fusermount3: install the package fuse3")
    if not os.path.exists(DEVICE):
        raise errors.Unsupported(
            f"a mount needs {DEVICE}: run `modprobe fuse`, or give the container --device={DEVICE} --cap-add=SYS_ADMIN"
        )
    return program


def _check_mount_point(program: str, path: str) -> None:
    try:
        with os.scandir(path) as entries:
            is_empty = next(entries, None) is None
    except OSError as error:
        if error.errno == errno.ENOTCONN and _mount_id(os.path.realpath(path)):  # left by a killed process
            _run([program, "-u", "-z", "--", os.path.realpath(path)])
            return _check_mount_point(program, path)
        raise errors.UsageError(f"{path}: {error.strerror}; mount on an empty directory") from None
    if _mount_id(os.path.realpath(path)):
        raise errors.Refused(f"{path} is mounted already")
    if not is_empty:
        raise errors.Refused(f"{path} is not empty, and a mount would hide its files")
    return None


def _mount_id(path: str) -> bytes | None:
    """Return the device number of the topmost mount at a path, if that is one of p2pfs. See proc_pid_mountinfo(5)."""
    escaped = b"".join(b"\\%03o" % it if it in b" \t\n\\" else bytes([it]) for it in os.fsencode(path))
    with open("/proc/self/mountinfo", "rb") as file:
        mounts = [fields for line in file if (fields := line.split(b" "))[4] == escaped]
    return mounts[-1][2] if mounts and b"fuse.p2pfs" in mounts[-1] else None


def _run(command: list[str], channel: socket.socket | None = None) -> None:
    fds = [channel.fileno()] if channel else []
    environment = os.environ | ({"_FUSE_COMMFD": str(fds[0])} if fds else {})
    try:
        result = subprocess.run(  # noqa: S603 - fusermount, with the path after --
            command, env=environment, pass_fds=fds, capture_output=True, timeout=HELPER_TIMEOUT_S
        )
    except (OSError, subprocess.TimeoutExpired) as error:
        raise errors.Refused(f"{command[0]}: {error}") from None
    if result.returncode:
        raise errors.Refused(os.fsdecode(result.stderr).strip() or f"{command[0]} failed")
