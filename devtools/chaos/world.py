"""The nodes that chaos plays with: each in a network namespace and on a small disk of its own, where that may be.

Without root, or without `ip netns`, all nodes are on loopback and their disks are folders; faults that need more are
left out then, with a remark. A node's S3 clients are on its machine: in its namespace, and with its clock.
"""

from __future__ import annotations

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

from devtools.harness import clocks
from devtools.harness.cluster import Cluster, Node, free_port, wait_until
from devtools.harness.lifecycle import Started
from devtools.harness.network import Network
from devtools.harness.processes import run
from devtools.harness.s3 import Answer, S3Client
from p2pfs import errors
from p2pfs.core.meta.ledger import RowKey
from p2pfs.core.raft.voter_selection import wanted_voters
from p2pfs.gateway.common.node_client import NodeClient as LedgerClient
from p2pfs.gateway.s3.signing import UNSIGNED_PAYLOAD

DISK_BYTES = 3 << 30
"""Limit of each node's own disk, where it has one: memory, as far as it is filled."""
SETTLED_S = 4.0
"""So long after a fault, what was missed meanwhile is known to all."""
GC_GRACE_S = 20
RECOVER_S = 120.0
"""Without a further fault, the ledger works again within this time."""
CLONE_NEWNET = 0x40000000


class Broken(Exception):
    """(promise, evidence)"""


class _S3Client(S3Client):
    """Signs with the time in the header `x-amz-date`."""

    def sign(self, port: int, method: str, path: str, payload: str = UNSIGNED_PAYLOAD, query: Mapping[str, str] = {},
             headers: Mapping[str, str] = {}) -> dict[str, str]:
        fields = super().sign(port, method, path, payload, query, headers)
        return fields | {"authorization": re.sub(r"/\d{8}/", f"/{fields['x-amz-date'][:8]}/", fields["authorization"])}


def _enter_namespace(descriptor: int) -> None:
    if ctypes.CDLL(None, use_errno=True).setns(descriptor, CLONE_NEWNET):
        raise RuntimeError(f"setns: {os.strerror(ctypes.get_errno())}")


class World(Started):
    """N nodes with fast timings. `with World(...) as world` starts them and clears everything away afterwards."""

    def __init__(self, folder: Path, size: int, *, use_netns: bool | None = None, shifts_clocks: bool = False) -> None:
        """`use_netns`: None where it may be; True insists on it. `shifts_clocks`: where libfaketime is installed."""
        self.folder = folder
        self.remarks: list[str] = []
        """What could not be played here, and why."""
        self.cluster = Cluster(
            folder, size, cluster__replicas="3", cluster__write_quorum="2", repair__out_after="5s",
            repair__sync_interval="1s", repair__audit_interval="10s", repair__push_pull_interval="2s",
            storage__gc_grace=f"{GC_GRACE_S}s", storage__scrub_period="1m",
        )
        self.nodes = self.cluster.nodes
        self._locks = {node.name: threading.Lock() for node in self.nodes}
        self._guard = threading.Lock()
        self._hurt = dict.fromkeys((node.name for node in self.nodes), 0)
        self._last_hurt = -SETTLED_S
        self._network = Network(size)
        self.has_netns = use_netns is not False and self._may_netns(use_netns is True)
        self.has_disks = self.has_netns
        self.has_detours = self.has_netns and self._may_detour()
        self.has_clocks = shifts_clocks and clocks.LIBRARY is not None
        self.clocks = {node.name: clocks.ShiftedClock(node) for node in self.nodes if self.has_clocks}
        self.were_ahead: set[str] = set()
        """Names of nodes whose clock was ahead: what they stored or dropped then is collected later by as much."""
        self._s3_ports = {node.name: free_port() for node in self.nodes}
        self._ledger_users: list[threading.Lock] = []
        for node in self.nodes:
            self._prepare(node)

    def _may_netns(self, insists: bool) -> bool:
        try:
            if os.getuid():
                raise RuntimeError("not root")
            with Network(1):
                pass
        except (OSError, RuntimeError) as error:
            if insists:
                raise RuntimeError(f"no network namespaces: {error}") from error
            self.remarks.append(f"no network namespaces ({error}): all on loopback, without disks of their own")
            return False
        return True

    def _may_detour(self) -> bool:
        try:
            with Network(1) as network, network.slow(0, 0.0):
                return True
        except (OSError, RuntimeError) as error:
            self.remarks.append(f"no delay and loss: {error}")
            return False

    def _prepare(self, node: Node) -> None:
        node.options["s3.listen"] = f"127.0.0.1:{self._s3_ports[node.name]}"
        # In a file, so that a SIGHUP can change them.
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
        """0 for the first node, as in the network."""
        return self.nodes.index(node)

    def ahead_s(self, node: Node) -> int:
        """Of its clock."""
        return self.clocks[node.name].ahead_s if self.has_clocks else 0

    def set_max_size(self, node: Node, size: int) -> None:
        """Write it to the configuration; it counts from the next start or SIGHUP on."""
        node.config.write_text(f"[storage]\nmax_size = {size}\n")

    # --- buckets -------------------------------------------------------------------------------------

    def s3(self, node: Node, method: str, path: str, body: bytes = b"", query: Mapping[str, str] = {},
           headers: Mapping[str, str] = {}) -> Answer:
        """A signed request to this node. Raises OSError, HTTPException."""
        now = time.strftime("%Y%m%dT%H%M%SZ", time.gmtime(time.time() + self.ahead_s(node)))
        with self._in_namespace(node):
            return _S3Client([self._s3_ports[node.name]])(method, path, body, query, {**headers, "x-amz-date": now})

    @contextlib.contextmanager
    def _in_namespace(self, node: Node) -> Iterator[None]:
        """Only the calling thread."""
        if not self.has_netns:
            yield
            return
        name = self._network.names[self.number(node)]
        with open("/proc/thread-self/ns/net", "rb") as home, open(f"/run/netns/{name}", "rb") as there:
            _enter_namespace(there.fileno())
            try:
                yield
            finally:
                _enter_namespace(home.fileno())

    def is_current(self, node: Node) -> bool:
        """It answers a read of the ledger, so its copy has every change that was acknowledged before."""
        with contextlib.suppress(errors.P2pfsError), LedgerClient(str(node.control)) as client:
            return bool(client.rows(places=[RowKey("chaos", "", "")]))
        return False

    def await_voters(self) -> list[Node]:
        """Until there are as many voters as there should be, and all nodes have caught up. Raises TimeoutError."""
        count = wanted_voters(len(self.nodes))

        def voters() -> list[Node] | None:
            with contextlib.suppress(errors.P2pfsError):
                if all(self.is_current(node) and node.metric("p2pfs_raft_voters") == count for node in self.nodes):
                    found = [node for node in self.nodes if node.metric("p2pfs_raft_is_voter")]
                    return found if len(found) == count else None
            return None

        found: list[Node] = wait_until(voters, RECOVER_S, f"all nodes have caught up, and {count} of them vote")
        return found

    def new_ledger_user(self) -> threading.Lock:
        """To be held during each of its operations."""
        lock = threading.Lock()
        self._ledger_users.append(lock)
        return lock

    @contextlib.contextmanager
    def without_ledger_users(self) -> Iterator[None]:
        """They end their operations, and begin no new ones meanwhile."""
        with contextlib.ExitStack() as stack:
            for lock in self._ledger_users:
                stack.enter_context(lock)
            yield

    # --- who is hurt ---------------------------------------------------------------------------------

    @contextlib.contextmanager
    def hurting(self, nodes: list[Node]) -> Iterator[None]:
        """These nodes cannot be relied on meanwhile."""
        with self._guard:
            for node in nodes:
                self._hurt[node.name] += 1
        try:
            yield
        finally:
            with self._guard:
                self._last_hurt = time.monotonic()
                for node in nodes:
                    self._hurt[node.name] -= 1

    @contextlib.contextmanager
    def owning(self, nodes: list[Node]) -> Iterator[None]:
        """Nobody else starts or stops these nodes meanwhile."""
        with contextlib.ExitStack() as stack:
            for node in sorted(nodes, key=lambda node: node.name):
                stack.enter_context(self._locks[node.name])
            yield

    def healthy(self) -> list[Node]:
        """Nodes that no fault touches just now."""
        with self._guard:
            return [node for node in self.nodes if not self._hurt[node.name]]

    def quiet_since(self) -> float:
        """When the last fault was over and had settled, by the monotonic clock; infinity while there is one."""
        with self._guard:
            return float("inf") if any(self._hurt.values()) else self._last_hurt + SETTLED_S

    # --- begin and end -------------------------------------------------------------------------------

    def start(self) -> None:
        """Namespaces, disks, nodes."""
        if self.has_netns:
            self._network.start()
        for node in self.nodes if self.has_disks else []:
            node.data_dir.mkdir(parents=True)
            run("mount", "-t", "tmpfs", "-o", f"size={DISK_BYTES},mode=0700", "p2pfs-chaos", str(node.data_dir))
        self.cluster.start()

    def run_only(self, nodes: list[Node]) -> None:
        """Kill all others, and start those of these that are down."""
        running = self.cluster.running()
        for node in set(running) - set(nodes):
            node.kill()
        with ThreadPoolExecutor(len(self.nodes)) as threads:
            list(threads.map(Node.start, set(nodes) - set(running)))

    def close(self) -> None:
        """End the nodes, unmount their disks, remove the namespaces; what is not there is no error."""
        self.cluster.close()
        for node in self.nodes:
            if self.has_disks and os.path.ismount(node.data_dir):
                run("umount", "--lazy", str(node.data_dir))
        if self.has_netns:
            self._network.close()

    def save_evidence(self) -> None:
        """Kill the nodes, and copy from disks that are about to go what tells what happened; logs stay anyway."""
        self.cluster.close()
        for node in self.nodes if self.has_disks else []:
            target = self.folder / "evidence" / node.name
            target.mkdir(parents=True, exist_ok=True)
            for pattern in ("catalog*", "ledger.sqlite*", "ledger.jsonl", "quarantine/*", "superseded/*"):
                for path in filter(Path.is_file, node.data_dir.glob(pattern)):
                    shutil.copy(path, target)
            lines = [f"{path.stat().st_size:>9} {path.stat().st_mtime:.3f} {path.relative_to(node.data_dir)}\n"
                     for path in sorted(node.data_dir.glob("*/???/*"))]
            (target / "files.txt").write_text("".join(lines))

    # --- disks ---------------------------------------------------------------------------------------

    def resize_disk(self, node: Node, size_bytes: int = DISK_BYTES) -> None:
        """Raises RuntimeError if more is in use."""
        run("mount", "-o", f"remount,size={size_bytes}", str(node.data_dir))

    @contextlib.contextmanager
    def failing_disk(self, node: Node, is_gone: bool) -> Iterator[None]:
        """The node's disk is unmounted under it meanwhile, or read-only; what the node has open of it stays so."""
        disk, aside = str(node.data_dir), str(self.folder / "aside")
        os.makedirs(aside, exist_ok=True)
        assert node.process is not None
        # `ip netns exec` gave it mounts of its own.
        inside = ["nsenter", "--mount", f"--target={node.process.pid}"]
        mount = [*inside, "mount"]
        if is_gone:
            run(*mount, "--move", disk, aside)
        else:
            run(*mount, "--bind", disk, aside)
            run(*mount, "-o", "remount,bind,ro", aside)  # not in its place: a node that starts there may be writing
            run(*mount, "--move", aside, disk)
        try:
            yield
        finally:
            if is_gone:
                run(*mount, "--move", aside, disk)
            else:
                run(*inside, "umount", "--lazy", disk)

    # --- cables --------------------------------------------------------------------------------------

    def cut(self, sender: Node, receiver: Node) -> contextlib.AbstractContextManager[None]:
        """What the one sends to the other is lost meanwhile; the other direction stays."""
        return self._network.cut(self.number(sender), self.number(receiver))

    def slow(self, node: Node, delay_s: float, loss: float) -> contextlib.AbstractContextManager[None]:
        """Delay and lose some of what the node sends meanwhile; `loss` is a share, 0 to 1."""
        return self._network.slow(self.number(node), delay_s, loss)
