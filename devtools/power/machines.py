"""Real nodes whose data directories and disks are all file systems on disks with a volatile cache."""

import contextlib
import ctypes
import os
import random
import select
import shutil
import time
import uuid
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

from devtools.harness import cluster
from devtools.harness.cluster import Cluster, Node, free_port
from devtools.harness.lifecycle import Started
from devtools.harness.loop_disk import NoDisk
from devtools.harness.pidfds import kill_pidfd, open_pidfd
from devtools.harness.processes import process_tree, run
from devtools.harness.slow_disk import SlowDisk
from p2pfs import Client

DISK_BYTES = 1 << 30
GC_GRACE_S = 3
TIMEOUT_S = 90.0
_CLONE_NEWNS = 0x20000


class Layout(NamedTuple):
    """The machines of a run, and their redundancy."""

    disks: tuple[int, ...]
    """For each node, the number of `[storage] disks`."""
    replicas: int
    parity: str = "off"


# The first two have no second copy that could hide the loss of the first.
LAYOUTS = {
    "plain": Layout((0,), 1), "disks": Layout((2,), 1), "parity": Layout((4,), 2, "3+1"),
    "cluster": Layout((0, 0, 2), 2),
}


class Machine:
    """A node and its disks. The first of them has `data_dir`."""

    def __init__(self, node: Node, disks: int, file_system: str) -> None:
        self.node = node
        self.s3_port = free_port()
        self.disks = [
            SlowDisk(node.folder / f"{node.name}-disk{it}", DISK_BYTES, 0.0, 1e12, True, file_system)
            for it in range(1 + disks)
        ]
        node.data_dir, *self.listed = (it.path / "p2pfs" for it in self.disks)
        node.control = node.folder / f"{node.name}.sock"
        node.options |= {
            "node.data_dir": str(node.data_dir), "node.control": str(node.control), "s3.processes": "1",
            "storage.disks": ",".join(map(str, self.listed)), "s3.listen": f"127.0.0.1:{self.s3_port}",
        }

    def client(self) -> Client:
        """Return a new client of the node."""
        return Client(str(self.node.control), timeout_s=TIMEOUT_S)

    @contextlib.contextmanager
    def killing(self) -> Iterator[None]:
        """Kill all its processes. After the block, which must let their disks answer, wait until they have ended."""
        with contextlib.ExitStack() as stack:
            process = self.node.process
            for pid in process_tree(process.pid) if process and process.poll() is None else ():
                with contextlib.suppress(ProcessLookupError):
                    stack.callback(os.close, pidfd := open_pidfd(pid))
                    kill_pidfd(pidfd)
                    stack.callback(select.select, [pidfd], [], [], TIMEOUT_S)
            yield
        self.node.kill()

    def kill(self) -> None:
        """Kill all its processes, and leave the power on."""
        with self.killing():
            pass


class Machines(Started):
    """All machines of a run. Starting them moves this process, which must have one thread, to a mount namespace."""

    def __init__(self, folder: Path, layout: Layout, file_system: str) -> None:
        self.cluster = Cluster(
            folder, len(layout.disks), cluster__replicas=str(layout.replicas), cluster__parity=layout.parity,
            cluster__write_quorum=str(layout.replicas), repair__sync_interval="1s", storage__gc_grace=f"{GC_GRACE_S}s",
        )
        self.all = [Machine(*it, file_system) for it in zip(self.cluster, layout.disks, strict=True)]
        self._boot_id = folder / "boot_id"
        self._cleanup = contextlib.ExitStack()

    def start(self) -> None:
        """Format the disks and start the nodes. Raises NoDisk."""
        if ctypes.CDLL(None, use_errno=True).unshare(_CLONE_NEWNS):
            raise NoDisk(f"power cuts need root, for a mount namespace: {os.strerror(ctypes.get_errno())}")
        run("mount", "--make-rprivate", "/")
        self._renew_boot_id()
        run("mount", "--bind", str(self._boot_id), "/proc/sys/kernel/random/boot_id")
        for machine in self.all:
            for disk in machine.disks:
                self._cleanup.enter_context(disk)
            self._cleanup.callback(machine.kill)
            for path in machine.listed:
                path.mkdir()
        self.cluster.start()

    def _renew_boot_id(self) -> None:
        """A node tells a power cut from a kill by this ID."""
        self._boot_id.write_text(f"{uuid.uuid4()}\n")

    def cut_machines(self, machines: Sequence[Machine], chance: random.Random) -> None:
        """Cut the power of these machines at once, and mount their disks again. No process lives to see an error."""
        disks = [disk for it in machines for disk in it.disks]
        _freeze(disks, chance)
        with contextlib.ExitStack() as stack:
            for machine in machines:
                stack.enter_context(machine.killing())
            _cut(disks, chance)
        self._renew_boot_id()
        for disk in disks:
            disk.remount()

    def cut_disk(self, machine: Machine, disk: SlowDisk, chance: random.Random) -> None:
        """Cut the power of one disk, and let its node go on for a while. Then end that, and mount the disk again."""
        _freeze([disk], chance)
        _cut([disk], chance)
        time.sleep(chance.uniform(0, 2))
        if chance.random() < 0.5:
            machine.node.stop()
        machine.kill()
        disk.remount()

    def restore_data_dir(self, machine: Machine) -> None:
        """Erase the `data_dir` of a stopped machine, and restore it from the other disks."""
        shutil.rmtree(machine.node.data_dir)
        machine.node.data_dir.mkdir()
        options = [f"-o{name}={value}" for name, value in machine.node.options.items()]
        _node_command("restore", "-c", str(machine.node.config), *options)
        self.start_stopped()
        if len(self.all) == 1:  # a member's state is confirmed by the others
            _node_command("accept", "--yes", f"--node={machine.node.control}")

    def start_stopped(self) -> None:
        """Start the nodes that do not run, and wait until all see each other."""
        with contextlib.ExitStack() as stack:
            for node in set(self.cluster).difference(self.cluster.running()):
                stack.enter_context(node.starting())
        self.cluster.wait_alive()

    def close(self) -> None:
        """Kill the nodes and release the disks."""
        with self._cleanup, contextlib.suppress(AttributeError):  # a disk may not have been started
            for machine in self.all:
                for disk in machine.disks:
                    disk.resume()


def _node_command(*argv: str) -> None:
    done = cluster.run(cluster.NODE, *argv, timeout=TIMEOUT_S)
    if done.returncode:
        raise RuntimeError(f"p2pfs-node {argv[0]} has failed: {done.stdout}{done.stderr}")


def _freeze(disks: Sequence[SlowDisk], chance: random.Random) -> None:
    """Stop the disks. Some stop earlier, before a flush, so that a node has time to acknowledge what they lack."""
    for disk in disks:
        if chance.random() < 0.7:
            disk.hang_at_sync()
    time.sleep(chance.uniform(0, 0.5))
    for disk in disks:
        disk.hang()


def _cut(disks: Sequence[SlowDisk], chance: random.Random) -> None:
    for disk in disks:
        disk.cut_power(chance.getrandbits(32), chance.choice((0.0, 0.5, 0.9)))
