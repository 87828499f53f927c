"""Real nodes as real processes on loopback, for the demo, the benchmarks and the tests.

    with Cluster(tmp, 3) as cluster:
        cluster[0].cli("store", "FILE")
        cluster[1].kill()
"""

import atexit
import collections
import contextlib
import functools
import json
import os
import random
import secrets
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any

from devtools.harness import forkserver
from devtools.harness.lifecycle import Started
from p2pfs import Client, errors
from p2pfs.formats.json_records import encode

ROOT = Path(__file__).resolve().parents[2]
NODE = ROOT / "bin" / "p2pfs-node"
CLI = ROOT / "bin" / "p2pfs-cli"
CONFIG = ROOT / "conf" / "node.ini"
GATEWAYS = ("gateway.listen", "gateway.share_listen", "s3.listen", "s3.website_listen")
READY_S = 60.0
MAX_POLL_S = 0.2
"""The maximum interval between polls in `wait_until`."""
MAX_FOLDER_BYTES = 80
"""The longest directory path that leaves space for `/NAME/control.sock` in a socket address."""
FIRST_PORT, RESERVED = 10_000, 200
"""The lowest port for nodes, and how many recently allocated ports a process keeps reserved."""
is_warm = False
"""Set by tests. Nodes and commands with no special needs are then forked from a process with all modules imported."""
_reserved: collections.deque[socket.socket] = collections.deque()


def wait_until(condition: Callable[[], Any], seconds: float, what: str) -> Any:
    """Poll `condition` and return its first true value. Raises TimeoutError.

    The interval starts at 5 ms and grows. Expensive conditions, such as commands, are polled less often, to leave CPU
    for the processes being waited for.
    """
    end = time.monotonic() + seconds
    pause_s = 0.005
    while True:
        before_s = _used_s()
        value = condition()
        if value:
            return value
        if time.monotonic() > end:
            raise TimeoutError(f"not within {seconds:g} s: {what}")
        time.sleep(max(pause_s, min(MAX_POLL_S, 3 * (_used_s() - before_s))))
        pause_s = min(0.05, 1.05 * pause_s)


def _used_s() -> float:
    """Return the CPU seconds of this process and its finished children, which do not depend on machine load."""
    return sum(os.times()[:4])


def free_port() -> int:
    """Return a free loopback TCP port, reserved against other callers until it can be used.

    It is below the ephemeral range, so it is still free when a node restarts.
    """
    for port in random.choices(range(FIRST_PORT, _first_ephemeral_port()), k=1000):
        if reserve_port(port):
            return port
    raise RuntimeError("no port is free")


def reserve_port(port: int) -> bool:
    """Keep `free_port` in every process from returning this port. Returns False if it is reserved or in use."""
    name, probe = socket.socket(socket.AF_UNIX), socket.socket()
    with probe, contextlib.suppress(OSError):
        # An abstract socket name is a machine-wide lock that is released when its holder exits.
        name.bind(f"\0p2pfs-port-{port}")
        probe.bind(("127.0.0.1", port))
        _reserved.append(name)
        if len(_reserved) > RESERVED:
            _reserved.popleft().close()
        return True
    name.close()
    return False


def _first_ephemeral_port() -> int:
    """Return the start of the ephemeral port range, or 65536 if too few ports lie below it."""
    first = int(Path("/proc/sys/net/ipv4/ip_local_port_range").read_text().split()[0])
    return first if first > 2 * FIRST_PORT else 65536


@functools.cache
def short_path(folder: Path) -> Path:
    """Return the folder, or a temporary symlink to it if its path is too long for sockets (107 bytes, unix(7))."""
    if len(os.fsencode(folder)) <= MAX_FOLDER_BYTES:
        return folder
    link = Path(tempfile.mkdtemp(prefix="p2pfs-", dir="/tmp")) / "to"
    atexit.register(shutil.rmtree, link.parent, ignore_errors=True)
    folder.mkdir(parents=True, exist_ok=True)
    link.symlink_to(folder)
    return link


def clean_environment() -> dict[str, str]:
    """Return the environment without P2PFS_ variables."""
    return {key: value for key, value in os.environ.items() if not key.startswith("P2PFS_")}


def run(
    program: Path, *argv: str, prefix: Sequence[str] = (), env: dict[str, str] | None = None, input: str = "",
    **options: Any,
) -> subprocess.CompletedProcess[str]:
    """Run a p2pfs command and capture its output as text. `options` are passed to subprocess."""
    env = env or dict(os.environ)
    if "stdin" not in options:
        options["input"] = input.encode()
    if is_warm and not prefix and forkserver.can_fork(env):
        done = forkserver.run(program.name, *argv, env=env, **options)
    else:
        command = [*prefix, sys.executable, str(program), *argv]
        done = subprocess.run(command, env=env, capture_output=True, check=False, **options)
    texts = (output.decode(errors="replace") for output in (done.stdout, done.stderr))
    return subprocess.CompletedProcess(done.args, done.returncode, *texts)


class Node:
    """One `p2pfs-node` process with a data directory of its own."""

    def __init__(self, folder: Path, name: str, options: dict[str, str]) -> None:
        self.name = name
        self.folder = folder = short_path(folder)
        self.data_dir = folder / name
        self.port = free_port()
        self.address = f"127.0.0.1:{self.port}"
        self.control = self.data_dir / "control.sock"
        self.log_path = folder / f"{name}.log"
        self.options = {
            "node.name": name, "node.data_dir": str(self.data_dir), "node.listen": self.address,
            "gateway.listen": "", "s3.listen": "", **options,  # otherwise all nodes would use the same ports
        }
        self.environment: dict[str, str] = {}
        """More environment variables for the process."""
        self.prefix: list[str] = []
        """A command prefix that execs the node, such as `ip netns exec NAME`."""
        self.is_warm = is_warm
        """Tests that look at the node's memory or children turn it off: a forked node has more of both."""
        self.program = NODE
        self.config = CONFIG
        """The configuration file. `options` override it, also after a SIGHUP."""
        self.process: subprocess.Popen[bytes] | forkserver.Process | None = None
        self.ready_s = 0.0
        """Seconds from the start of the process to its READY."""

    def make(self, *argv: str, **kwargs: Any) -> subprocess.CompletedProcess[str]:
        """Run `p2pfs-node init` or `join`. On success, the node will start from the configuration file it wrote."""
        file = self.folder / f"{self.name}.conf" / "node.ini"
        overrides = [word for key, value in self.options.items() for word in ("-o", f"{key}={value}")]
        argv = (argv[0], "-c", str(file), *overrides, *argv[1:])
        done = run(NODE, *argv, prefix=self.prefix, **{"timeout": READY_S, "env": clean_environment(), **kwargs})
        if done.returncode == 0:
            self.config, self.options = file, {}
        return done

    def start(self, *, wait: bool = True) -> Node:
        """Start the process. With `wait`, return once it has reported READY through sd_notify."""
        with self.starting(wait=wait):
            return self

    @contextlib.contextmanager
    def starting(self, *, wait: bool = True) -> Iterator[None]:
        """Like `start`, but the wait comes at the end of the block, so that several nodes can start at once."""
        self.data_dir.mkdir(parents=True, exist_ok=True)
        notify = self.folder / f"{self.name}.notify"
        notify.unlink(missing_ok=True)
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as ready, self.log_path.open("ab") as log:
            ready.bind(str(notify))
            begin = time.monotonic()
            overrides = [word for key, value in self.options.items() for word in ("-o", f"{key}={value}")]
            if self.program == NODE and self.options.get("s3.listen") and "s3.processes" not in self.options:
                overrides += ["-o", "s3.processes=1"]  # the default depends on the machine
            argv = ["-c", str(self.config), *overrides]
            environment = {**clean_environment(), **self.environment}
            if wait:
                environment["NOTIFY_SOCKET"] = str(notify)
            with open(os.devnull) as devnull:
                files: dict[str, Any] = {"stdin": devnull, "stdout": log, "stderr": log}
                if self.is_warm and not self.prefix and self.program == NODE and forkserver.can_fork(environment):
                    gateways = sum(bool(self.options.get(it)) for it in GATEWAYS)
                    self.process = forkserver.popen(NODE.name, *argv, env=environment, gateways=gateways, **files)
                else:
                    command = [*self.prefix, sys.executable, str(self.program), *argv]
                    self.process = subprocess.Popen(command, env=environment, **files)
            yield
            if wait:
                self._wait_ready(ready, begin)

    def _wait_ready(self, ready: socket.socket, begin: float) -> None:
        assert self.process is not None
        ready.settimeout(0.1)
        while time.monotonic() < begin + READY_S:
            try:
                if b"READY=1" in ready.recv(4096):
                    self.ready_s = time.monotonic() - begin
                    return
            except TimeoutError:
                if self.process.poll() is not None:
                    break
        raise RuntimeError(f"{self.name} did not become ready:\n{self.log()[-3000:]}")

    def log(self) -> str:
        """Return the node's log so far."""
        return self.log_path.read_text(errors="replace") if self.log_path.exists() else ""

    def cli(self, *args: str, check: bool = True, **kwargs: Any) -> subprocess.CompletedProcess[str]:
        """Run `p2pfs-cli` against this node. With `check`, a failure raises with what it printed."""
        done = run(CLI, f"--node={self.control}", *args, **{"timeout": 300, **kwargs})
        if check and done.returncode:
            raise RuntimeError(f"p2pfs-cli {' '.join(args)} exited {done.returncode}:\n{done.stderr}")
        return done

    def json(self, *args: str, **kwargs: Any) -> list[dict[str, Any]]:
        """The JSON lines that a CLI verb prints."""
        return [json.loads(line) for line in self.cli("--json", *args, **kwargs).stdout.splitlines()]

    def states(self) -> dict[str, str]:
        """Return the state of each member by name, as this node sees it. Raises P2pfsError."""
        with Client(str(self.control)) as client:
            return {row.name: row.state for row in client.peers()}

    def sees_alive(self) -> set[str]:
        """Return the names of the members that this node sees as alive, or none if it is unreachable."""
        with contextlib.suppress(errors.Unreachable):
            return {name for name, state in self.states().items() if state == "alive"}
        return set()

    def status(self) -> dict[str, Any]:
        """What `p2pfs-cli --json status` prints. Raises P2pfsError."""
        with Client(str(self.control)) as client:
            return dict(encode(client.status()))

    def metric(self, name: str) -> float:
        """The sum of a metric over its labels."""
        with Client(str(self.control)) as client:
            lines = client.metrics().splitlines()
        return sum(float(line.rsplit(" ", 1)[1]) for line in lines if line.split("{")[0].split(" ")[0] == name)

    def signal(self, number: int) -> None:
        """Send a signal to the process."""
        assert self.process is not None
        self.process.send_signal(number)

    def dump(self) -> str:
        """Return the whole dump of greenlets that the node logs on SIGUSR1, a line at a time."""
        known = len(self.log())
        self.signal(signal.SIGUSR1)
        wait_until(lambda: "end of the greenlet dump" in self.log()[known:], 60, f"{self.name} logs its greenlets")
        return self.log()[known:]

    def kill(self) -> None:
        """kill -9, and wait until it is gone."""
        if self.process is not None and self.process.poll() is None:
            self.signal(signal.SIGKILL)
            self.process.wait(30)

    def stop(self, seconds: float = 60.0) -> int:
        """Send SIGTERM and return the exit code."""
        assert self.process is not None
        if self.process.poll() is None:
            self.signal(signal.SIGCONT)
            self.signal(signal.SIGTERM)
        return self.process.wait(seconds)

    def is_stopped(self) -> bool:
        """Return whether every thread has been stopped by SIGSTOP or is waiting for the disk (state D)."""
        assert self.process is not None
        states = []
        for task in Path(f"/proc/{self.process.pid}/task").iterdir():
            with contextlib.suppress(FileNotFoundError, ProcessLookupError):  # the thread has exited
                states.append((task / "stat").read_text().rsplit(")", 1)[1].split()[0])
        return set(states) <= {"T", "D"}

    def memory(self, what: str = "VmRSS") -> int:
        """Return the process's resident memory in bytes, or its peak with `VmHWM`."""
        assert self.process is not None
        for line in Path(f"/proc/{self.process.pid}/status").read_text().splitlines():
            if line.startswith(what + ":"):
                return int(line.split()[1]) * 1024
        return 0

    def cpu_s(self) -> float:
        """CPU seconds that the process used so far."""
        assert self.process is not None
        fields = Path(f"/proc/{self.process.pid}/stat").read_text().rsplit(")", 1)[1].split()
        return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


@contextlib.contextmanager
def frozen(*nodes: Node) -> Iterator[None]:
    """Freeze nodes with SIGSTOP, so that their disks can be inspected at a single point in time.

    A node that runs renames and removes files between a listing and the reading of its entries.
    """
    try:
        for node in nodes:
            node.signal(signal.SIGSTOP)
        wait_until(lambda: all(node.is_stopped() for node in nodes), 30.0, "all threads stop")
        yield
    finally:
        for node in nodes:
            node.signal(signal.SIGCONT)


class Cluster(Started):
    """Nodes that share a secret, with the first as the seed. Leaving the `with` block kills them all."""

    def __init__(self, folder: Path, size: int, **options: str) -> None:
        self.folder = folder
        common = {"cluster.secret": secrets.token_hex(32), "storage.reserve_free": "0"}
        common.update({key.replace("__", "."): value for key, value in options.items()})
        names = [chr(ord("a") + number) if number < 26 else str(number + 1) for number in range(size)]
        self.nodes = [Node(folder, f"node-{name}", dict(common)) for name in names]
        for node in self.nodes[1:]:
            node.options["cluster.seeds"] = self.nodes[0].address

    def start(self) -> Cluster:
        """Start all nodes and wait until each is ready and sees all others alive."""
        with contextlib.ExitStack() as stack:  # a node gossips before its gateways listen
            for node in self.nodes:
                stack.enter_context(node.starting())
        self.wait_alive()
        return self

    def wait_alive(self, seconds: float = READY_S) -> None:
        """Wait until every running node sees every running node alive."""
        running = {node.name for node in self.running()}
        for node in self.running():
            def sees_all(node: Node = node) -> bool:
                return running <= node.sees_alive()

            wait_until(sees_all, seconds, f"{node.name} sees {running} alive")

    def frozen(self) -> contextlib.AbstractContextManager[None]:
        """Freeze all running nodes."""
        return frozen(*self.running())

    def running(self) -> list[Node]:
        """Return the nodes whose process is running."""
        return [node for node in self.nodes if node.process is not None and node.process.poll() is None]

    def __getitem__(self, number: int) -> Node:
        return self.nodes[number]

    def __iter__(self) -> Iterator[Node]:
        return iter(self.nodes)

    def close(self) -> None:
        """Kill all running nodes."""
        for node in self.running():
            node.signal(signal.SIGCONT)
            node.kill()
