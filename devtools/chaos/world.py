"""The cluster of a chaos run. Where possible, each node has its own network namespace and a small disk.

Without root or `ip netns`, all nodes use loopback and plain directories, and faults that need more are skipped with a
remark. A node's S3 clients act as if on its machine: they use its namespace and its clock.
"""

import contextlib
import ctypes
import os
import re
import shutil
import threading
import time
from collections.abc import Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from devtools.chaos.drives import Drives, has_drives
from devtools.harness import clocks
from devtools.harness.cluster import Cluster, Node, free_port, wait_until
from devtools.harness.lifecycle import Started
from devtools.harness.network import Network
from devtools.harness.processes import run
from devtools.harness.s3 import S3Client, S3Response
from p2pfs import errors
from p2pfs.buckets.gateway_verbs import RowQuery
from p2pfs.formats.redundancy import Redundancy
from p2pfs.gateway.common.node_client import NodeClient as LedgerClient
from p2pfs.gateway.s3.signing import UNSIGNED_PAYLOAD
from p2pfs.ledger.raft.voter_selection import target_voter_count
from p2pfs.ledger.rows import RowKey

DISK_BYTES = 3 << 30
"""Size limit of a node's private disk, a tmpfs that uses memory only as it fills."""
SETTLED_S = 4.0
"""This long after a fault, all nodes have caught up on what they missed."""
GC_GRACE_S = 20
RECOVER_S = 120.0
"""Time limit for the ledger to recover if no further fault occurs."""
CLONE_NEWNET = 0x40000000


class InvariantError(Exception):
    """An invariant was violated. The arguments are the invariant and the evidence."""


class _S3Client(S3Client):
    """Signs with the time in the header `x-amz-date`."""

    def sign(self, port: int, method: str, path: str, payload: str = UNSIGNED_PAYLOAD, query: Mapping[str, str] = {},
             headers: Mapping[str, str] = {}) -> dict[str, str]:
        fields = super().sign(port, method, path, payload, query, headers)
        return fields | {"authorization": re.sub(r"/\d{8}/", f"/{fields['x-amz-date'][:8]}/", fields["authorization"])}


def _enter_namespace(descriptor: int) -> None:
    if ctypes.CDLL(None, use_errno=True).setns(descriptor, CLONE_NEWNET):
        raise RuntimeError(f"setns: {os.strerror(ctypes.get_errno())}")


class ChaosCluster(Started):
    """Nodes with short timers. As a context manager, it starts them and cleans up afterward."""

    def __init__(
        self, folder: Path, size: int, *, use_netns: bool | None = None, shifts_clocks: bool = False,
        parity: Redundancy | None = None,
    ) -> None:
        """`use_netns` is None to use namespaces if available, or True to require them. `shifts_clocks` takes effect
        only if libfaketime is installed. `parity` becomes the cluster's default.
        """
        self.folder = folder
        self.parity = parity
        self.remarks: list[str] = []
        """What could not be tested on this machine, and why."""
        self.cluster = Cluster(
            folder, size, cluster__replicas="3", cluster__write_quorum="2", repair__out_after="5s",
            repair__sync_interval="1s", repair__audit_interval="10s", repair__push_pull_interval="2s",
            storage__gc_grace=f"{GC_GRACE_S}s", storage__scrub_period="1m", cluster__parity=str(parity or "off"),
        )
        self.nodes = self.cluster.nodes
        self._locks = {node.name: threading.Lock() for node in self.nodes}
        self._guard = threading.Lock()
        self._active_faults = dict.fromkeys((node.name for node in self.nodes), 0)
        self._last_fault_at = -SETTLED_S
        self._network = Network(size)
        self.has_netns = use_netns is not False and self._probe_netns(use_netns is True)
        self.has_disks = self.has_netns
        self.has_slow_links = self.has_netns and self._probe_slow_links()
        self.has_clocks = shifts_clocks and clocks.LIBRARY is not None
        self.clocks = {node.name: clocks.ShiftedClock(node) for node in self.nodes if self.has_clocks}
        self.were_ahead: set[str] = set()
        """Names of the nodes whose clock was ahead. What they stored or dropped then is collected that much later."""
        self._s3_ports = {node.name: free_port() for node in self.nodes}
        self._ledger_users: list[threading.Lock] = []
        self.drives = {
            node.name: Drives(folder / f"{node.name}-disks") for node in self.nodes if has_drives(self.number(node))
        }
        for node in self.nodes:
            self._prepare(node)

    def _probe_netns(self, is_required: bool) -> bool:
        try:
            if os.getuid():
                raise RuntimeError("not root")
            with Network(1):
                pass
        except (OSError, RuntimeError) as error:
            if is_required:
                raise RuntimeError(f"no network namespaces: {error}") from error
            self.remarks.append(f"no network namespaces ({error}): all on loopback, without disks of their own")
            return False
        return True

    def _probe_slow_links(self) -> bool:
        try:
            with Network(1) as network, network.slow(0, 0.0):
                return True
        except (OSError, RuntimeError) as error:
            self.remarks.append(f"no delay and loss: {error}")
            return False

    def _prepare(self, node: Node) -> None:
        node.options["s3.listen"] = f"127.0.0.1:{self._s3_ports[node.name]}"
        if drives := self.drives.get(node.name):
            node.options["storage.disks"] = ",".join(map(str, drives.paths))
        # Use a configuration file, so that SIGHUP can change the options.
        node.config = self.folder / f"{node.name}.ini"
        self.set_max_size(node, 0)
        if self.has_netns:
            node.address = f"{self._network.ip(self.number(node))}:4801"
            node.options["node.listen"] = node.address
            node.prefix = self._network.inside(self.number(node))
            if node is not self.nodes[0]:
                node.options["cluster.seeds"] = self.nodes[0].address

    # --- names ---------------------------------------------------------------------------------------

    def number(self, node: Node) -> int:
        """Return the node's index, which is also its index in the network."""
        return self.nodes.index(node)

    def ahead_s(self, node: Node) -> int:
        """Return how far the node's clock is ahead."""
        return self.clocks[node.name].ahead_s if self.has_clocks else 0

    def set_max_size(self, node: Node, size: int) -> None:
        """Write max_size to the node's configuration. It takes effect at the next start or SIGHUP."""
        node.config.write_text(f"[storage]\nmax_size = {size}\n")

    # --- buckets -------------------------------------------------------------------------------------

    def s3(self, node: Node, method: str, path: str, body: bytes = b"", query: Mapping[str, str] = {},
           headers: Mapping[str, str] = {}) -> S3Response:
        """Send a signed S3 request to the node. Raises OSError, HTTPException."""
        now = time.strftime("%Y%m%dT%H%M%SZ", time.gmtime(time.time() + self.ahead_s(node)))
        with self._in_namespace(node):
            return _S3Client([self._s3_ports[node.name]])(method, path, body, query, {**headers, "x-amz-date": now})

    @contextlib.contextmanager
    def _in_namespace(self, node: Node) -> Iterator[None]:
        """Move only the calling thread into the node's network namespace."""
        if not self.has_netns:
            yield
            return
        name = self._network.names[self.number(node)]
        with open("/proc/thread-self/ns/net", "rb") as home, open(f"/run/netns/{name}", "rb") as target:
            _enter_namespace(target.fileno())
            try:
                yield
            finally:
                _enter_namespace(home.fileno())

    def is_current(self, node: Node) -> bool:
        """Return whether the node serves a ledger read, which proves that it has every acknowledged change."""
        with contextlib.suppress(errors.P2pfsError), LedgerClient(str(node.control)) as client:
            return bool(client.ledger.rows(RowQuery(places=[RowKey("chaos", "", "")])))
        return False

    def await_voters(self) -> list[Node]:
        """Wait until all nodes have caught up and the right number vote, and return the voters. Raises TimeoutError."""
        count = target_voter_count(len(self.nodes))

        def voters() -> list[Node] | None:
            with contextlib.suppress(errors.P2pfsError):
                if all(self.is_current(node) and node.metric("p2pfs_raft_voters") == count for node in self.nodes):
                    nodes = [node for node in self.nodes if node.metric("p2pfs_raft_is_voter")]
                    return nodes if len(nodes) == count else None
            return None

        nodes: list[Node] = wait_until(voters, RECOVER_S, f"all nodes have caught up, and {count} of them vote")
        return nodes

    def new_ledger_user(self) -> threading.Lock:
        """Return a lock that a ledger client must hold during each operation."""
        lock = threading.Lock()
        self._ledger_users.append(lock)
        return lock

    @contextlib.contextmanager
    def without_ledger_users(self) -> Iterator[None]:
        """Wait for the ledger clients to finish their current operations, and block new ones."""
        with contextlib.ExitStack() as stack:
            for lock in self._ledger_users:
                stack.enter_context(lock)
            yield

    # --- active faults -------------------------------------------------------------------------------

    @contextlib.contextmanager
    def faulting(self, nodes: list[Node]) -> Iterator[None]:
        """Mark these nodes as faulty for the duration."""
        with self._guard:
            for node in nodes:
                self._active_faults[node.name] += 1
        try:
            yield
        finally:
            with self._guard:
                self._last_fault_at = time.monotonic()
                for node in nodes:
                    self._active_faults[node.name] -= 1

    @contextlib.contextmanager
    def locking(self, nodes: list[Node]) -> Iterator[None]:
        """Lock these nodes, so that no other fault starts or stops them."""
        with contextlib.ExitStack() as stack:
            for node in sorted(nodes, key=lambda node: node.name):
                stack.enter_context(self._locks[node.name])
            yield

    def healthy(self) -> list[Node]:
        """Return the nodes with no active fault."""
        with self._guard:
            return [node for node in self.nodes if not self._active_faults[node.name]]

    def quiet_since(self) -> float:
        """Return the monotonic time at which the last fault had settled, or infinity while one is active."""
        with self._guard:
            return float("inf") if any(self._active_faults.values()) else self._last_fault_at + SETTLED_S

    # --- start and stop ------------------------------------------------------------------------------

    def start(self) -> None:
        """Create the namespaces and disks, and start the nodes."""
        if self.has_netns:
            self._network.start()
        for node in self.nodes if self.has_disks else []:
            node.data_dir.mkdir(parents=True)
            run("mount", "-t", "tmpfs", "-o", f"size={DISK_BYTES},mode=0700", "p2pfs-chaos", str(node.data_dir))
        for drives in self.drives.values() if self.has_disks else ():
            drives.mount()
        self.cluster.start()

    def run_only(self, nodes: list[Node]) -> None:
        """Kill all other nodes, and start any of these that are down."""
        running = self.cluster.running()
        for node in set(running) - set(nodes):
            node.kill()
        with ThreadPoolExecutor(len(self.nodes)) as threads:
            list(threads.map(Node.start, set(nodes) - set(running)))

    def close(self) -> None:
        """Stop the nodes, unmount their disks and remove the namespaces, skipping any that do not exist."""
        self.cluster.close()
        for node in self.nodes:
            if self.has_disks and os.path.ismount(node.data_dir):
                run("umount", "--lazy", str(node.data_dir))
        if self.has_netns:
            self._network.close()
        for drives in self.drives.values():
            drives.close()

    def save_evidence(self) -> None:
        """Kill the nodes and copy diagnostic files from the disks before they are unmounted. Logs are kept anyway."""
        self.cluster.close()
        for node in self.nodes if self.has_disks else []:
            target = self.folder / "evidence" / node.name
            target.mkdir(parents=True, exist_ok=True)
            for pattern in ("catalog*", "ledger.sqlite*", "ledger.jsonl", "disks.json", "quarantine/*", "superseded/*"):
                for path in filter(Path.is_file, node.data_dir.glob(pattern)):
                    shutil.copy(path, target)
            lines = [f"{path.stat().st_size:>9} {path.stat().st_mtime:.3f} {path}\n"
                     for folder in (node.data_dir, *self.drives_of(node)) for path in sorted(folder.glob("*/???/*"))]
            (target / "files.txt").write_text("".join(lines))

    # --- disks ---------------------------------------------------------------------------------------

    def drives_of(self, node: Node) -> list[Path]:
        """Return the directories other than `data_dir` that hold the node's blocks, also while they are pulled."""
        return self.drives[node.name].drives if node.name in self.drives else []

    def resize_disk(self, node: Node, size_bytes: int = DISK_BYTES) -> None:
        """Resize the node's disk. Raises RuntimeError if more than that is in use."""
        run("mount", "-o", f"remount,size={size_bytes}", str(node.data_dir))

    @contextlib.contextmanager
    def failing_disk(self, node: Node, is_gone: bool) -> Iterator[None]:
        """Temporarily unmount the node's disk or make it read-only. Files that the node has open are unaffected."""
        disk, aside = str(node.data_dir), str(self.folder / "aside")
        os.makedirs(aside, exist_ok=True)
        assert node.process is not None
        # `ip netns exec` gave the node its own mount namespace.
        inside = ["nsenter", "--mount", f"--target={node.process.pid}"]
        mount = [*inside, "mount"]
        if is_gone:
            run(*mount, "--move", disk, aside)
        else:
            run(*mount, "--bind", disk, aside)
            run(*mount, "-o", "remount,bind,ro", aside)  # not in place: a starting node may be writing there
            run(*mount, "--move", aside, disk)
        try:
            yield
        finally:
            if is_gone:
                run(*mount, "--move", aside, disk)
            else:
                run(*inside, "umount", "--lazy", disk)

    # --- network -------------------------------------------------------------------------------------

    def cut(self, sender: Node, receiver: Node) -> contextlib.AbstractContextManager[None]:
        """Temporarily drop the packets from `sender` to `receiver`. The other direction is unaffected."""
        return self._network.cut(self.number(sender), self.number(receiver))

    def slow(self, node: Node, delay_s: float, loss: float) -> contextlib.AbstractContextManager[None]:
        """Temporarily delay the node's outgoing packets, and drop the fraction `loss` of them."""
        return self._network.slow(self.number(node), delay_s, loss)
