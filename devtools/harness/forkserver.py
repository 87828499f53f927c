"""Starts `p2pfs-node` and `p2pfs-cli` quickly, by forking a process that has already imported their modules.

Imports dominate the startup of a node or a short command. The forked process runs the same `main` and becomes a child
of the caller. This is for tests only: benchmarks and demos start processes the normal way.
"""

import atexit
import contextlib
import ctypes
import functools
import gc
import importlib
import json
import os
import pkgutil
import select
import socket
import subprocess
import sys
import threading
from collections.abc import Iterator, Mapping
from os import fork, waitpid  # those of the system: gevent replaces them in `os`
from pathlib import Path
from typing import IO, Any, NoReturn

from devtools.harness import standby
from devtools.harness.pidfds import open_pidfd

ROOT = Path(__file__).resolve().parents[2]
PACKAGES = {
    "p2pfs-node": (
        "p2pfs.daemon", "p2pfs.formats", "p2pfs.net", "p2pfs.disks", "p2pfs.node", "p2pfs.setup", "p2pfs.gateway",
    ),
    "p2pfs-cli": ("p2pfs.cli", "p2pfs.formats", "p2pfs.local", "p2pfs.client"),
}
"""For each command, the module with its `main`, followed by the packages that it eventually imports."""
MAX_BYTES = 128 * 1024
PR_SET_CHILD_SUBREAPER = 36
LOAD_TIME_VARS = ("PYTHON", "GEVENT", "LC_", "LANG", "LD_")
"""Prefixes of the environment variables that the interpreter or a library reads at load time."""


def can_fork(environment: Mapping[str, str]) -> bool:
    """Return whether this environment has the same load-time variables as the fork server."""
    return _load_time_vars(environment) == _AT_START


def _load_time_vars(environment: Mapping[str, str]) -> dict[str, str]:
    return {name: value for name, value in environment.items() if name.startswith(LOAD_TIME_VARS)}


_AT_START = _load_time_vars(os.environ)


class Process:
    """A child process, with the subset of `subprocess.Popen` that nodes and commands need."""

    def __init__(self, pid: int) -> None:
        self.pid = pid
        self.returncode: int | None = None
        self._lock = threading.Lock()

    def poll(self) -> int | None:
        """The exit code, or None while it runs."""
        with self._lock:
            if self.returncode is None:
                pid, status = waitpid(self.pid, os.WNOHANG)
                self.returncode = os.waitstatus_to_exitcode(status) if pid else None
            return self.returncode

    def wait(self, timeout: float | None = None) -> int:
        """Wait for the process and return its exit code. Raises subprocess.TimeoutExpired."""
        if (code := self.poll()) is not None:
            return code
        pidfd = open_pidfd(self.pid)
        try:
            (poll := select.poll()).register(pidfd, select.POLLIN)  # `select` takes no descriptor over 1023
            poll.poll(None if timeout is None else 1000 * timeout)
        finally:
            os.close(pidfd)
        if (code := self.poll()) is None:
            raise subprocess.TimeoutExpired(str(self.pid), timeout or 0)
        return code

    def send_signal(self, number: int) -> None:
        """Send a signal, unless the process has exited."""
        if self.poll() is None:
            os.kill(self.pid, number)


def popen(
    command: str, *argv: str, env: Mapping[str, str], cwd: str | Path = ".",
    stdin: IO[Any], stdout: IO[Any], stderr: IO[Any], gateways: int = 0,
) -> Process:
    """Start a command. The first `gateways` processes that a node spawns are forked too."""
    server, lock = _server(command)
    request = {"words": argv, "env": dict(env), "cwd": os.path.abspath(cwd), "gateways": gateways}
    with lock:
        files = [stdin.fileno(), stdout.fileno(), stderr.fileno()]
        socket.send_fds(server, [json.dumps(request).encode("ascii")], files)
        return Process(int(server.recv(MAX_BYTES)))


def run(
    command: str, *argv: str, env: Mapping[str, str], cwd: str | Path = ".",
    input: bytes = b"", stdin: IO[Any] | None = None, timeout: float | None = None,
) -> subprocess.CompletedProcess[bytes]:
    """Run a command to completion. On a timeout, kill it and raise subprocess.TimeoutExpired."""
    with _memfd(input) as given, _memfd() as out, _memfd() as err:
        process = popen(command, *argv, env=env, cwd=cwd, stdin=stdin or given, stdout=out, stderr=err)
        try:
            process.wait(timeout)
        except BaseException:
            process.send_signal(9)
            process.wait()
            raise
        return subprocess.CompletedProcess([command, *argv], process.wait(), _content(out), _content(err))


@contextlib.contextmanager
def _memfd(content: bytes = b"") -> Iterator[IO[bytes]]:
    from p2pfs.base import linux  # the server decides for itself when it imports the product

    with open(linux.memfd_create("standard"), "w+b", buffering=0) as file:
        file.write(content)
        file.seek(0)
        yield file


def _content(file: IO[bytes]) -> bytes:
    file.seek(0)
    return file.read()


@functools.cache
def _server(command: str) -> tuple[socket.socket, threading.Lock]:
    # The server orphans each process that it starts, which makes it a child of this subreaper.
    ctypes.CDLL(None).prctl(PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
    ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    with theirs:
        subprocess.Popen(
            [sys.executable, "-m", "devtools.harness.forkserver", command, str(theirs.fileno())],
            cwd=ROOT,
            pass_fds=[theirs.fileno()],
            stdin=subprocess.DEVNULL,
        )
    return ours, threading.Lock()


# --- the fork server ---------------------------------------------------------------------------------

def serve(command: str, control: socket.socket) -> NoReturn:
    """Fork a process for each request until the socket is closed."""
    control.setblocking(True)  # gevent makes a pair that is not
    gc.disable()
    if command == "p2pfs-node":
        importlib.import_module("p2pfs.patched")
    for name in _modules(PACKAGES[command]):
        importlib.import_module(name)
    main = sys.modules[PACKAGES[command][0]].main
    gc.freeze()
    gc.enable()
    while True:
        message, files, _, _ = socket.recv_fds(control, MAX_BYTES, 3)
        if not message:
            sys.exit()
        pid = _fork_orphan()
        if not pid:
            control.close()
            _become(command, request := json.loads(message), files)
            if arguments := standby.prepare(request["gateways"]):
                sys.argv = ["-c", *arguments[1:]]
                main = functools.partial(exec, arguments[0], {"__name__": "__main__"})
            _exit(main())
        for file in files:
            os.close(file)
        control.send(b"%d" % pid)


def _exit(code: int | None) -> NoReturn:
    """Exit without freeing the modules, which would copy every page that is shared with the server."""
    if threading.active_count() > 1:
        sys.exit(code)
    atexit._run_exitfuncs()
    sys.stdout.flush()
    sys.stderr.flush()
    os._exit(code or 0)


def _modules(packages: tuple[str, ...]) -> Iterator[str]:
    for package in packages:
        yield package
        path = getattr(importlib.import_module(package), "__path__", [])
        names = (found.name for found in pkgutil.walk_packages(path, f"{package}."))
        # Skip private modules, which are imported conditionally: `_sha256` needs a CPU with SHA instructions.
        yield from (name for name in names if "._" not in name)


def _fork_orphan() -> int:
    """Like os.fork, but the child is already orphaned when its PID is returned."""
    reader, writer = os.pipe()
    parent = fork()
    if not parent:
        child = fork()
        if child:
            os.write(writer, b"%d" % child)
            os._exit(0)
    os.close(writer)
    if parent:
        waitpid(parent, 0)
    pid = int(os.read(reader, 20)) if parent else 0
    os.close(reader)
    return pid


def _become(command: str, request: dict[str, Any], files: list[int]) -> None:
    for number, file in enumerate(files):
        os.dup2(file, number)
        os.close(file)
    os.chdir(request["cwd"])
    os.environ.clear()
    os.environ.update(request["env"])
    sys.argv = [str(ROOT / "bin" / command), *request["words"]]


if __name__ == "__main__":
    serve(sys.argv[1], socket.socket(fileno=int(sys.argv[2])))
