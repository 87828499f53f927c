"""Descriptors of processes, also for a Python without `os.pidfd_open`, such as conda-forge's."""

import ctypes
import os
import signal

_SEND_SIGNAL, _OPEN = 424, 434
"""The numbers of the system calls, on x86-64 and arm64 alike."""
_syscall = ctypes.CDLL(None, use_errno=True).syscall


def open_pidfd(pid: int) -> int:
    """Return a descriptor that is readable once the process has ended. Raises OSError."""
    return _call(_OPEN, pid, 0)


def kill_pidfd(pidfd: int) -> None:
    """Send SIGKILL. Raises OSError."""
    _call(_SEND_SIGNAL, pidfd, signal.SIGKILL, 0, 0)


def _call(*args: int) -> int:
    if (result := int(_syscall(*map(ctypes.c_long, args)))) < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return result
