"""The hardware of a run: machines with one node each, and small drives that are mounted at their bays. Needs root."""

from __future__ import annotations

import collections
import contextlib
import itertools
import random
import secrets
import shutil
import signal
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

from devtools.harness.cluster import READY_S, Cluster, Node, free_port, wait_until
from devtools.harness.lifecycle import Started
from devtools.harness.processes import MIB, run
from devtools.harness.s3 import S3Client
from p2pfs import Client

GC_GRACE_S = 4
COMMAND_S = 60.0
FOLDER = "p2pfs"
"""The listed directory, below the mount point as docs/internals/DISKS.md recommends."""
TIMERS = {
    "storage.gc_grace": f"{GC_GRACE_S}s", "repair.out_after": "3s", "repair.audit_interval": "3s",
    "repair.sync_interval": "1s", "repair.push_pull_interval": "2s",
    "storage.disk_timeout": "30s",  # memory never stalls, but a busy machine would make it seem so
}


class Layout(NamedTuple):
    """What a seed starts with. Replicas and parity survive equally many losses, so a conversion keeps the promise."""

    disks_mib: tuple[tuple[int, ...], ...]
    """For each machine, the sizes of its drives."""
    leaves: int
    losses: int
    has_parity: bool
    """Whether the code is the cluster's default. Otherwise only conversions use it."""

    @property
    def code(self) -> str:
        """`K+M`."""
        return f"{self.leaves}+{self.losses}"

    def __str__(self) -> str:
        disks = " | ".join(" ".join(map(str, it)) for it in self.disks_mib)
        return f"disks of {disks} MiB, {f'parity {self.code}' if self.has_parity else f'{self.losses + 1} replicas'}"


def choose_layout(seed: int) -> Layout:
    """Return the layout of a seed. Any four consecutive seeds have one and three machines, with and without parity."""
    rng, machines = random.Random(f"{seed} layout"), 3 if seed % 2 else 1
    leaves, losses = rng.choice([(2, 1), (4, 2)] if machines == 3 else [(2, 1), (3, 1), (3, 2), (4, 2)])
    count = max(4, leaves + losses) + rng.choice([0, 0, 1])
    counts = [count] if machines == 1 else [rng.choice([2, 2, 3]) for _ in range(machines)]
    sizes = [[rng.choice([8, 10, 12, 16, 20]) for _ in range(it)] for it in counts]
    if rng.random() < 0.5:
        rng.choice(sizes)[-1] = 4
    return Layout(tuple(map(tuple, sizes)), leaves, losses, has_parity=seed % 4 < 2)


@dataclass(eq=False)
class Drive:
    """A tmpfs. It keeps its content while it is in no bay."""

    path: Path
    size_mib: int
    machine: str
    """The name of the machine that it belongs to."""

    @property
    def ballast(self) -> Path:
        """The file of another program that fills it."""
        return self.path / "ballast"

    @property
    def is_tight(self) -> bool:
        """Whether a person who looks at `df` would call it nearly full."""
        return shutil.disk_usage(self.path).free < 4 * MIB

    def grow(self, mib: int) -> None:
        """Enlarge the file system, as on LVM."""
        self.size_mib += mib
        run("mount", "-o", f"remount,size={self.size_mib}m", str(self.path))

    def erase(self) -> None:
        """Leave only the empty directory for the node."""
        for path in (self.path / FOLDER).iterdir():
            shutil.rmtree(path) if path.is_dir() else path.unlink()


class Machine:
    """A node, its configuration file, and its bays."""

    def __init__(self, folder: Path, name: str, options: dict[str, str]) -> None:
        self.name = name
        self.node = node = Node(folder, name, options)
        self.s3_port = free_port()
        self.s3 = S3Client([self.s3_port])
        self.settings, node.options = node.options | {"s3.listen": f"127.0.0.1:{self.s3_port}"}, {}
        node.config = folder / f"{name}.ini"
        self.bays: dict[Path, Drive | None] = {}
        """The entries of `[storage] disks`, and what is mounted there."""
        self.pulled: dict[Path, Drive] = {}
        """The drives that can be brought back, by their bay."""
        self.backup = folder / f"{name}.backup"
        self.kit = folder / f"{name}.kit"
        self._bay_numbers = itertools.count(1)

    @property
    def is_running(self) -> bool:
        """Whether the node's process exists."""
        return self.node.process is not None and self.node.process.poll() is None

    @property
    def mounted(self) -> dict[Path, Drive]:
        """The bays that have a drive."""
        return {bay: drive for bay, drive in self.bays.items() if drive}

    def client(self) -> Client:
        """Return a client of the node."""
        return Client(str(self.node.control), timeout_s=COMMAND_S)

    def new_bay(self) -> Path:
        """Create an empty mount point, and return the path to list."""
        mount_point = self.node.folder / f"{self.name}.mnt" / str(next(self._bay_numbers))
        mount_point.mkdir(parents=True)
        return mount_point / FOLDER

    def insert(self, bay: Path, drive: Drive) -> None:
        """Mount a drive."""
        run("mount", "--bind", str(drive.path), str(bay.parent))
        self.bays[bay], drive.machine = drive, self.name

    def eject(self, bay: Path) -> Drive:
        """Unmount a drive, even while the node uses it."""
        drive, self.bays[bay] = self.mounted[bay], None
        run("umount", "--lazy", str(bay.parent))
        return drive

    def configure(self) -> None:
        """Write the configuration file."""
        sections = collections.defaultdict(list)
        for name, value in (self.settings | {"storage.disks": ", ".join(map(str, self.bays))}).items():
            section, _, key = name.partition(".")
            sections[section].append(f"{key} = {value}\n")
        self.node.config.touch(0o600)
        self.node.config.write_text("".join(f"[{name}]\n{''.join(lines)}" for name, lines in sections.items()))

    def reload(self) -> None:
        """Write the configuration, and have a running node apply it. Raises TimeoutError."""
        self.configure()
        if self.is_running:
            before = self.node.log().count("configuration reloaded")
            self.node.signal(signal.SIGHUP)
            wait_until(lambda: self.node.log().count("configuration reloaded") > before, READY_S, "the reload")

    def try_start(self) -> str:
        """Start the node, and record its id as `init` does. Return what it said if it refused, or else ""."""
        self.configure()
        logged = len(self.node.log())
        try:
            self.node.start()
        except RuntimeError:
            self.node.kill()
            return self.node.log()[logged:].strip() or "nothing"
        self.settings["node.id"] = self.node.status()["id"]
        return ""

    def stop(self, is_clean: bool) -> None:
        """Stop or kill the node on purpose."""
        if self.is_running:
            self.node.stop() if is_clean else self.node.kill()
        self.node.process = None

    def use_data_dir(self, folder: Path) -> None:
        """Change the configuration to the node that was restored there."""
        self.node.data_dir, self.node.control = folder, folder / self.node.control.name
        self.settings["node.data_dir"] = str(folder)
        self.settings.pop("node.id", None)

    def erase_data_dir(self) -> None:
        """Lose the system disk. The node must be stopped."""
        shutil.rmtree(self.node.data_dir)
        self.node.data_dir.mkdir(0o700)


class Site(Started):
    """All machines and drives. Everything is in memory, in a file system mounted at `folder`."""

    def __init__(self, folder: Path, layout: Layout) -> None:
        self.folder = folder
        self.layout = layout
        self.machines: list[Machine] = []
        self.drives: list[Drive] = []
        """Those that were not destroyed, wherever they are."""
        self._cluster = Cluster(folder, 0)
        self._drive_numbers = itertools.count(1)
        self._options = TIMERS | {
            "cluster.secret": secrets.token_hex(32), "cluster.replicas": str(layout.losses + 1),
            "cluster.parity": layout.code if layout.has_parity else "off", "storage.reserve_free": "0",
            "storage.chunker": "fixed-256KiB",
        }

    def start(self) -> None:
        """Build the machines. Their nodes are not started."""
        run("mount", "-t", "tmpfs", "-o", "size=2g,mode=0700", "p2pfs-accidents", str(self.folder))
        for sizes in self.layout.disks_mib:
            self.add_machine(sizes)

    def add_machine(self, sizes_mib: tuple[int, ...]) -> Machine:
        """Build a machine with blank drives, and tell all machines of each other."""
        machine = Machine(self.folder, f"node-{chr(ord('a') + len(self._cluster.nodes))}", self._options)
        self._cluster.nodes.append(machine.node)
        self.machines.append(machine)
        for size in sizes_mib:
            machine.insert(machine.new_bay(), self.new_drive(size))
        for one in self.machines:
            one.settings["cluster.seeds"] = ", ".join(it.node.address for it in self.machines if it is not one)
        return machine

    def new_drive(self, size_mib: int) -> Drive:
        """Return a blank drive."""
        path = self.folder / "drives" / str(next(self._drive_numbers))
        path.mkdir(parents=True)
        run("mount", "-t", "tmpfs", "-o", f"size={size_mib * MIB},mode=0700", "p2pfs-accidents", str(path))
        (path / FOLDER).mkdir(0o700)
        self.drives.append(drive := Drive(path, size_mib, ""))
        return drive

    def destroy(self, drive: Drive) -> None:
        """Lose a drive that is in no bay."""
        self.drives.remove(drive)
        run("umount", "--lazy", str(drive.path))

    @property
    def running(self) -> list[Machine]:
        """The machines whose node runs."""
        return [it for it in self.machines if it.is_running]

    def named(self, name: str) -> Machine | None:
        """Return the machine, unless it is gone."""
        return next((it for it in self.machines if it.name == name), None)

    @contextlib.contextmanager
    def frozen(self) -> Iterator[None]:
        """Keep all nodes from changing their files."""
        with self._cluster.frozen():
            yield

    def logs(self) -> dict[str, str]:
        """Return the log of each node that ever ran."""
        return {node.name: node.log() for node in self._cluster}

    def save(self, target: Path) -> None:
        """Kill the nodes, and copy their logs, configurations, data directories and drives."""
        self._cluster.close()
        shutil.copytree(self.folder, target, ignore=shutil.ignore_patterns("*.mnt", "*.sock", "*.notify", "ballast"))

    def close(self) -> None:
        """Kill the nodes and unmount everything."""
        self._cluster.close()
        if self.folder.is_mount():
            run("umount", "--lazy", str(self.folder))
