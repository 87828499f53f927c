"""A machine: its drives, and a process with the real daemon."""

import contextlib
import json
import os
import signal
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Any, NamedTuple

import gevent

from devtools.harness.s3 import S3Client
from devtools.sim.drives import FOLDER, Drive
from devtools.sim.loop import LOOP, Process, Signal, in_background, wait_for
from devtools.sim.network import NETWORK, Socket, TlsContext
from p2pfs import Client, cli, daemon, errors, green
from p2pfs.base.systemd import Notifier
from p2pfs.config import Config, load
from p2pfs.gateway.common.node_client import NodeClient
from p2pfs.gateway.common.sibling_processes import SIBLINGS, STAMP_BYTES
from p2pfs.gateway.http.server import HttpServer
from p2pfs.gateway.http.threads_and_buffers import BODY_THREADS
from p2pfs.gateway.router import Router
from p2pfs.gateway.s3.application import S3Application
from p2pfs.node import gateway_child, gateway_supervisor
from p2pfs.node.engine import Engine
from p2pfs.node.node import Node
from p2pfs.node.subjects import Subjects

MIB = 1 << 20
LARGE = 1 << 36
PORT, S3_PORT = 4801, 4881


class NodeProcess(Process):
    """The process of a node."""

    def __init__(self, machine: Machine) -> None:
        super().__init__(machine.name, machine.host)
        self.node: Node | None = None
        self.is_ready = False
        self.error: errors.P2pfsError | None = None
        """Why it has refused to start, or has stopped by itself."""
        self.handlers: dict[int, Callable[[], None]] = {}
        self.gateways: list[Process] = []
        self.stamp = bytearray(STAMP_BYTES)
        """The memory that it shares with them."""
        self.changed = Signal()
        self.on_exit[self] = self.changed.notify
        self.spawn(self._main, machine.read_config)

    def _main(self, read_config: Callable[[], Config]) -> None:
        try:
            self.node = Node(config := read_config(), request_reload=lambda: running.reload())
            running = daemon.Daemon(self.node, config, read_config, Notifier({}), self._on_ready)
            running.run()
        except errors.P2pfsError as error:
            self.error = error
        self.kill()

    def _on_ready(self, node: Node) -> None:
        self.is_ready = True
        self.changed.notify()


class _Server(HttpServer):
    """Takes every connection for TLS, so that it passes no simulated socket to the node."""

    def _begins_tls(self, sock: object) -> bool:
        return True


class Gateway:
    """Takes the place of `GatewayChild`: the real server, in a process that the node supervises."""

    def __init__(self, listener: Socket, settings: bytes) -> None:
        parent = LOOP.process
        self._process = Process(f"{parent.name}/s3", parent.host)
        self._changed, self._is_ending = Signal(), False
        self._process.on_exit[self] = self._changed.notify
        parent.on_exit[self] = self._process.kill
        parent.gateways.append(self._process)
        self._process.spawn(self._main, listener, json.loads(settings), parent.stamp)

    def _main(self, listener: Socket, settings: dict[str, Any], stamp: bytearray) -> None:
        SIBLINGS._stamp = stamp
        node = NodeClient(settings["control"], BODY_THREADS)
        application = S3Application(node) if settings["section"] == "s3" else Router(node)
        application.configure(settings)
        server = _Server(listener, application, TlsContext())
        server.start()
        wait_for([self._changed], lambda: self._is_ending)
        server.drain()
        self._process.kill()

    def send_settings(self, settings: bytes) -> None:
        """Ignore a reload, which changes only disks here."""

    def heartbeats(self) -> Iterator[str]:
        """Yield one heartbeat, and end with the process."""
        yield ""
        wait_for([self._changed], lambda: self._process.is_dead)

    def is_running(self) -> bool:
        """Return whether the process is alive."""
        return not self._process.is_dead

    def close_pipe(self) -> None:
        """Have it finish its requests and exit."""
        self._is_ending = True
        self._changed.notify()

    def terminate(self, deadline: float) -> None:
        """Like `close_pipe`, but kill it at the deadline."""
        self.close_pipe()
        wait_for([self._changed], lambda: self._process.is_dead, deadline - time.monotonic())
        self._process.kill()


def install() -> None:
    """Let nodes have signals, gateways and an exit."""
    def exit_process(code: int) -> None:
        LOOP.process.error = errors.InternalError(f"it has exited with {code}")
        LOOP.process.kill()
        gevent.sleep()

    green.on_signal = lambda number, handler: LOOP.process.handlers.__setitem__(number, handler)
    gateway_supervisor.GatewayChild = Gateway
    gateway_child.outdate_caches = lambda: LOOP.process.stamp.__setitem__(slice(None), os.urandom(STAMP_BYTES))
    os._exit = exit_process


class Done(NamedTuple):
    """How a command has ended."""

    code: int
    out: str
    err: str

    @property
    def json(self) -> Any:
        """The last line that it has printed with `--json`."""
        return json.loads(self.out.splitlines()[-1])


class Machine:
    """A host with a system drive, bays for further drives, and a node. Methods return once they have taken effect."""

    def __init__(self, folder: Path, name: str, options: Mapping[str, str]) -> None:
        self.name, self.folder = name, folder / name
        self.host = NETWORK.add_host(name)
        self.address = f"{self.host.ip}:{PORT}"
        self.system = Drive(f"{name}/system", name, self.folder / "system" / FOLDER, LARGE)
        self.bays: dict[Path, Drive] = {}
        """The directories of `[storage] disks`, and the drives that belong there."""
        self.control = self.folder / "control"
        self.options = {
            "node.name": name, "node.listen": self.address, "node.data_dir": str(self.system.path),
            "node.control": str(self.control), "gateway.listen": "", "s3.listen": f"{self.host.ip}:{S3_PORT}",
            "s3.processes": "1", "storage.reserve_free": "0", "storage.chunker": "fixed-256KiB", **options,
        }
        self.process: NodeProcess | None = None
        self._drives = 0

    def __repr__(self) -> str:
        return self.name

    # --- the node ------------------------------------------------------------------------------------

    def read_config(self) -> Config:
        """Return the node's configuration."""
        return load(None, self._overrides(), {})

    def _overrides(self) -> list[str]:
        options = self.options | {"storage.disks": ", ".join(map(str, self.bays))}
        return [f"{name}={value}" for name, value in options.items()]

    @property
    def is_running(self) -> bool:
        """Whether its node has a process, which may be paused."""
        return self.process is not None and not self.process.is_dead

    @property
    def has_left(self) -> bool:
        """Whether its node has left the cluster when it stopped."""
        return self.engine.cluster.membership.me.state == "left"

    @property
    def engine(self) -> Engine:
        """The engine of its node. Use `call` for a method that blocks."""
        return self.process.node.engine

    @property
    def subjects(self) -> Subjects:
        """The other parts of its node."""
        return self.process.node.subjects

    def call(self, function: Callable[[], Any]) -> Any:
        """Call a function in the node's process."""
        return in_background(function, self.process)()

    def start(self) -> None:
        """Start the node. Raises the error with which it refuses."""
        self.process = process = NodeProcess(self)
        process.on_exit[self] = self._release_drives
        wait_for([process.changed], lambda: process.is_ready or process.is_dead)
        if not process.is_ready:
            raise process.error or errors.Unreachable(f"{self.name} was killed")
        self.options["node.id"] = process.node.identity.id

    def _release_drives(self) -> None:
        for drive in self.drives:
            drive.release(time.time_ns())

    def stop(self) -> None:
        """Send SIGTERM."""
        self._signal(signal.SIGTERM)
        wait_for([self.process.changed], lambda: self.process.is_dead)

    def reload(self) -> None:
        """Send SIGHUP, without waiting."""
        self._signal(signal.SIGHUP)

    def _signal(self, number: int) -> None:
        self.process.spawn(self.process.handlers[number])

    def crash(self) -> None:
        """Send SIGKILL."""
        self.process.kill()

    def pause(self) -> None:
        """Send SIGSTOP to the node. Its gateway runs on."""
        self.process.pause()

    def resume(self) -> None:
        """Send SIGCONT."""
        self.process.resume()

    # --- drives --------------------------------------------------------------------------------------

    @property
    def drives(self) -> list[Drive]:
        """All that it has, mounted or not."""
        return [self.system, *self.bays.values()]

    @property
    def mounted(self) -> dict[Path, Drive]:
        """The bays whose drive is there."""
        return {bay: drive for bay, drive in self.bays.items() if drive.path == bay}

    def new_bay(self) -> Path:
        """Return a path that no drive has had."""
        self._drives += 1
        return self.folder / f"bay{self._drives}" / FOLDER

    def add_drive(self, size_bytes: int = LARGE, bay: Path | None = None) -> Drive:
        """Mount a new drive, by default in a new bay. It counts from the next start or reload."""
        path = self.new_bay()  # its number also names the drive
        path = bay or path
        self.bays[path] = drive = Drive(f"{self.name}/{self._drives}", self.name, path, size_bytes)
        return drive

    def bay_of(self, drive: Drive) -> Path:
        """Return where a drive belongs."""
        return next(bay for bay, it in self.bays.items() if it is drive)

    def pull(self, drive: Drive) -> None:
        """Unmount a drive."""
        drive.move(self.folder / "shelf" / drive.name / FOLDER)

    def insert(self, drive: Drive) -> None:
        """Mount it again."""
        drive.move(self.bay_of(drive))

    # --- clients -------------------------------------------------------------------------------------

    @contextlib.contextmanager
    def client(self, timeout_s: float = 120.0) -> Iterator[Client]:
        """Log in at this machine, and yield a client of its node."""
        LOOP.process.host = self.host
        with Client(self.control, timeout_s=timeout_s) as client:
            yield client

    def ask(self, method: str, *args: Any, **options: Any) -> Any:
        """Call a method of such a client. A stream becomes a list."""
        with self.client() as client:
            result = getattr(client, method)(*args, **options)
            return list(result) if isinstance(result, Iterator) else result

    def cli(self, *words: object, code: int | None = 0) -> Done:
        """Run `p2pfs-cli`. Raises RuntimeError unless it exits with `code`, or that is None."""
        return self._run(cli.main, [f"--node={self.control}", *map(str, words)], code)

    def node_command(self, *words: object, code: int | None = 0) -> Done:
        """Like `cli`, for a `p2pfs-node` command that starts no node. `-c FILE` stands for its configuration."""
        argv = [*map(str, words)]
        if "FILE" in argv:
            argv[argv.index("FILE")] = os.devnull
            argv += [word for it in self._overrides() for word in ("-o", it)]
        return self._run(daemon.main, argv, code)

    def _run(self, main: Callable[[list[str]], int], argv: list[str], code: int | None) -> Done:
        """All processes share `sys.stdout`, so only one command may run at a time."""
        LOOP.process.host = self.host
        with tempfile.TemporaryFile("w+") as out, tempfile.TemporaryFile("w+") as err:
            with contextlib.redirect_stdout(out), contextlib.redirect_stderr(err):
                exit_code = main(argv)
            out.seek(0)
            err.seek(0)
            done = Done(exit_code, out.read(), err.read())
        if code not in (None, done.code):
            raise RuntimeError(f"{argv} at {self.name}: {done}")
        return done

    def s3(self, *request: Any, **options: Any) -> Any:
        """Log in at this machine, and send a request as `S3Client` does. Raises OSError, HTTPException."""
        LOOP.process.host = self.host
        return S3Client([S3_PORT])(*request, **options)
