"""Runs one gateway process, which is an ordinary client of the control socket (docs/internals/RUNTIME.md).

Each line on its standard input is a new configuration. It exits when that pipe closes, however the node ended.
"""

import contextlib
import functools
import json
import mmap
import os
import signal
import socket
import sys
import time
from collections.abc import Iterator
from pathlib import Path

from p2pfs import errors, green, metrics
from p2pfs.base import linux

LISTENER_FD = 3
"""The descriptor on which the process inherits the listening socket, as with systemd (sd_listen_fds(3))."""
STAMP_FD, COUNTS_FD, STAMP_BYTES = 4, 5, 8
"""Those of `gateway/common/sibling_processes.py`."""
MAX_COUNTS_BYTES = 256 * 1024
TICK_S = 5.0
"""More than the longest interval of the heartbeats."""
PROGRAM = (
    "import sys; sys.path.insert(0, sys.argv[1]); import p2pfs.patched; "
    "from p2pfs.gateway.main import main; main()"
)


@functools.cache
def _shared_memory() -> int:
    fd = linux.memfd_create("gateways")
    os.ftruncate(fd, mmap.PAGESIZE)
    return fd


def outdate_caches() -> None:
    """Make all gateway processes of this node forget credentials and bucket settings before their next use."""
    os.pwrite(_shared_memory(), os.urandom(STAMP_BYTES), 0)


class GatewayChild:
    """A running gateway process."""

    def __init__(self, listener: socket.socket, settings: bytes) -> None:
        read_fd, write_fd = os.pipe()
        self._counts, counts = socket.socketpair(type=socket.SOCK_SEQPACKET)
        package = str(Path(__file__).resolve().parents[2])
        argv = [sys.executable, "-P", "-X", "utf8", "-c", PROGRAM, package]
        green.watch_children()
        try:
            # Avoid fork: the child would inherit locks held by other threads, and run Python before exec.
            self._pid: int | None = os.posix_spawn(sys.executable, argv, os.environ, file_actions=[
                (os.POSIX_SPAWN_DUP2, read_fd, 0), (os.POSIX_SPAWN_DUP2, listener.fileno(), LISTENER_FD),
                (os.POSIX_SPAWN_DUP2, _shared_memory(), STAMP_FD), (os.POSIX_SPAWN_DUP2, counts.fileno(), COUNTS_FD),
            ])
        except OSError as error:
            os.close(write_fd)
            self._counts.close()
            raise errors.Unready(f"the HTTP gateway process cannot start: {error.strerror}") from None
        finally:
            os.close(read_fd)
            counts.close()
        self._pipe_fd: int | None = write_fd
        self.send_settings(settings)

    def send_settings(self, settings: bytes) -> None:
        """Send a new configuration to the process."""
        if self._pipe_fd is not None:
            with contextlib.suppress(BrokenPipeError):  # it has just exited; its successor gets the configuration
                line = settings + b"\n"
                while line:  # a signal cuts short a write that a long certificate chain makes wait
                    line = line[os.write(self._pipe_fd, line):]

    def heartbeats(self) -> Iterator[str | None]:
        """Yield the process's heartbeats until it exits, and None for each TICK_S of silence.

        A heartbeat says why it cannot accept connections, or is empty. What it counts is added to the node's metrics.
        """
        while True:
            if not green.await_readable(self._counts.fileno(), TICK_S):
                yield None
            elif not (data := self._counts.recv(MAX_COUNTS_BYTES)):
                return
            elif isinstance(report := json.loads(data), str):
                yield report
            else:
                metrics.add_gateway_counts(report)

    def is_running(self) -> bool:
        """Return whether the process is running. If it has exited, reap it and close its pipe."""
        if self._pid is not None and _has_exited(self._pid):
            self._pid = None
            self.close_pipe()
        return self._pid is not None

    def close_pipe(self) -> None:
        """Close the pipe, so that the process accepts no new requests and exits after the in-flight ones."""
        if self._pipe_fd is not None:
            os.close(self._pipe_fd)
            self._pipe_fd = None

    def terminate(self, deadline: float) -> None:
        """Ask the process to exit and wait for it, killing it at the monotonic deadline."""
        self.close_pipe()
        while self.is_running():
            if time.monotonic() > deadline and self._pid is not None:
                os.kill(self._pid, signal.SIGKILL)  # the child is not reaped yet, so its PID cannot have been reused
            green.sleep(0.02)
        for _ in self.heartbeats():  # for its last counts
            pass
        self._counts.close()  # not after an interruption: the node's stop calls this again


def _has_exited(pid: int) -> bool:
    try:
        return os.waitpid(pid, os.WNOHANG) != (0, 0)
    except ChildProcessError:  # the event loop has reaped it
        return True
