"""Mounts and unmounts through fusermount, which lets any user do so."""

from __future__ import annotations

import contextlib
import errno
import os
import shutil
import socket
import subprocess
from collections.abc import Iterator

from p2pfs import errors

DEVICE = "/dev/fuse"
HELPER_TIMEOUT_S = 10.0


@contextlib.contextmanager
def mounted(path: str, allow_other: bool) -> Iterator[int]:
    """Mount at a directory, and yield the descriptor of the kernel's requests.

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
