"""Handles FACTS, which collects the environment, settings and connectivity of one or all nodes in bounded time."""

import contextlib
import math
import os
import platform
import resource
import tempfile
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass

from p2pfs import errors, green, metrics
from p2pfs.access import auto_https
from p2pfs.access.gateway_endpoints import Gateways
from p2pfs.access.node_identity import Identity
from p2pfs.admin.status_verbs import FACTS, Facts, FactsRequest, Reach
from p2pfs.backup.kit_maker import KitMaker
from p2pfs.base import linux
from p2pfs.buckets.master_keys.master_key_status import cluster_warnings
from p2pfs.buckets.master_keys.master_keys import MasterKeys
from p2pfs.buckets.master_keys.verbs import KeyWarning
from p2pfs.cluster.cluster_view import Cluster
from p2pfs.cluster.peer_client import PeerClient
from p2pfs.config import ALL_OPTIONS, CLUSTER_WIDE, Config, is_loopback
from p2pfs.disk_health.reports import DiskReports
from p2pfs.disks.datadir import TEMP_SUFFIX, file_system_type
from p2pfs.disks.local_store import LocalStore
from p2pfs.health.member_states import shown_state
from p2pfs.net.handler_session import handles
from p2pfs.net.server import Session
from p2pfs.protocol import wire
from p2pfs.repair.disks.disk_manager import DiskManager
from p2pfs.transfers.streams import send_rows
from p2pfs.version import VERSION

PROBE_TIMEOUT_S = 3.0
"""Timeout for a node's own checks of its disk and of its connection to each member."""
PEER_TIMEOUT_S = 8.0
"""Timeout for the responses of all members."""
MAX_BYTES = 256 * 1024
"""Maximum size of one member's response; enough to list a thousand peers."""
UNIFORM_OPTIONS = (*CLUSTER_WIDE, "storage.max_pins")
"""Options that should be equal on all nodes. None of them is secret."""
CACHE_TTL_S = 2.0
"""How long the local facts are cached. Collecting them writes to the disk and probes every member."""
_disk_probes = green.Group("facts-disk")


@dataclass
class Diagnostics:
    """Collects what `p2pfs-cli doctor` judges."""

    config: Callable[[], Config]
    identity: Identity
    started: float
    local: LocalStore
    cluster: Cluster
    master_keys: MasterKeys
    disk_manager: DiskManager
    disk_reports: DiskReports
    gateways: Gateways
    kits: KitMaker

    def __post_init__(self) -> None:
        self._gathering, self._collecting = green.Semaphore(1), green.Semaphore(1)
        self._cached_at, self._cached = -math.inf, Facts("", "", "")

    @handles(FACTS)
    def facts(self, session: Session, request: FactsRequest) -> Facts:
        """Return this node's facts, after sending those of the others if they are wanted."""
        if not request.all:
            return self.own_facts()
        # Every member probes every other one, so run only one round at a time.
        if not self._gathering.acquire(timeout=2 * PEER_TIMEOUT_S):
            raise errors.Busy("too many concurrent requests of this kind; try again in a moment")
        try:
            own, *others = self.gather()
        finally:
            self._gathering.release()
        send_rows(session, others)
        return own

    def gather(self) -> list[Facts]:
        """Return this node's facts, then the others' in name order. A member that does not respond gets an error."""
        cluster = self.cluster
        others = [member for member in cluster.members() if member.id != cluster.id]
        own, warnings = [Facts(cluster.name, cluster.id, VERSION)], list[KeyWarning]()
        with _alongside(
            PEER_TIMEOUT_S, lambda: own.append(self.own_facts()),
            lambda: warnings.extend(cluster_warnings(self.master_keys)),
        ):
            responses = cluster.ask_peers(_query_peer, PEER_TIMEOUT_S, [it.id for it in others if it.is_reachable])
        rows = [own[-1]._replace(state=cluster.membership.me.shown_state, clock_ahead_s=0.0, key_warnings=warnings)]
        for it in others:
            error = str(responses.failures.get(it.id, f"no answer within {PEER_TIMEOUT_S:g} s"))
            facts = responses.results.get(it.id, Facts("", "", "", error=error))
            # Trust our membership table over what the member says about itself.
            rows.append(facts._replace(name=it.name, id=it.id, version=it.version, state=shown_state(cluster, it)))
        return rows

    def own_facts(self) -> Facts:
        """Return this node's facts and current time. Concurrent callers share one collection."""
        with self._collecting:
            if time.monotonic() - self._cached_at > CACHE_TTL_S:
                self._cached = self._collect_facts()
                self._cached_at = time.monotonic()
        # These are not cached, since `p2pfs-cli https on` checks its result with them.
        config = self.config()
        plain = [it for it in config.http_addresses if config.scheme(it) == "http" and not is_loopback(it)]
        return self._cached._replace(
            plain_addresses=[] if config.gateway.trusted_proxies else plain,
            https_ca="" if config.gateway.tls_cert else auto_https.authorities(config, self.identity.https_roots),
            time_ms=int(time.time() * 1000),
        )

    def _collect_facts(self) -> Facts:
        config, me = self.config(), self.cluster.membership.me
        facts = Facts(
            me.name, me.id, VERSION, python=platform.python_version(), uptime_s=round(time.time() - self.started, 1),
            settings={name: ALL_OPTIONS[name].kind.show(config.value(ALL_OPTIONS[name])) for name in UNIFORM_OPTIONS},
            open_files=len(os.listdir("/proc/self/fd")), max_open_files=resource.getrlimit(resource.RLIMIT_NOFILE)[0],
            connections=int(metrics.CONNECTIONS.value), max_connections=config.node.max_connections,
            memory_bytes=_proc_bytes("/proc/self/status", "VmRSS"),
            available_bytes=_proc_bytes("/proc/meminfo", "MemAvailable"),
            stored_bytes=self.local.usage().bytes, disk_fault=me.fault,
            console_url=self.gateways.url_of(self.gateways.http),
            is_s3_local=is_loopback(config.s3.listen) if config.s3.listen else None,
            has_packs=not self.disk_manager.disks.without_packs(),
            has_slow_hash=config.storage.hash == "sha2-256" and linux.lacks_sha_instructions(),
            disks=self.disk_reports.own(),
        )
        if self.disk_manager.disks.is_used:
            shared, on_data_dir_device = self.disk_reports.hardware.shared
            facts = facts._replace(shared_devices=shared, on_data_dir_device=on_data_dir_device)
        names = {it.id: it.name for it in self.cluster.members() if it.is_reachable and it.id != me.id}
        delays_s = [0.0]

        def probe_disk() -> None:
            nonlocal facts
            facts = facts._replace(write_s=PROBE_TIMEOUT_S)  # overwritten if the write finishes sooner
            facts = self.local.run(_with_disk_facts, facts, str(config.node.data_dir))
            facts = facts._replace(free_bytes=self.local.run(self.local.store.free_bytes))
            facts = facts._replace(kit_remark=self.kits.kit_remark())

        def measure_loop_lag() -> None:
            for _ in range(10):
                due = time.monotonic() + 0.05
                green.sleep(0.05)
                delays_s.append(time.monotonic() - due)

        # A hung disk blocks its thread and anyone who joins it, so keep this job out of the group that is joined.
        disk = [] if me.fault else [_disk_probes.spawn("probe", probe_disk)]
        with _alongside(PROBE_TIMEOUT_S, measure_loop_lag):
            probes = self.cluster.ask_peers(lambda it: it.read_clock("probe", PROBE_TIMEOUT_S), PROBE_TIMEOUT_S, names)
        green.wait(disk, 1.0)
        reach = [Reach(name, id, str(probes.failures.get(id, ""))) for id, name in names.items()]
        return facts._replace(late_s=round(max(delays_s), 3), reach=reach)


def _query_peer(peer: PeerClient) -> Facts:
    facts = peer.call("bulk", lambda it: it.call(FACTS, FactsRequest(), PEER_TIMEOUT_S), PEER_TIMEOUT_S)
    if (size := len(wire.encode_body(facts))) > MAX_BYTES:
        raise errors.TooBig(f"its diagnostics take {size} bytes; the limit is {MAX_BYTES}")
    ahead_s = None if facts.time_ms is None else round(facts.time_ms / 1000 - time.time(), 3)
    return facts._replace(error=None, clock_ahead_s=ahead_s)


@contextlib.contextmanager
def _alongside(seconds: float, *jobs: Callable[[], object]) -> Iterator[None]:
    """Run the jobs concurrently with the `with` block, and kill those that have not finished after `seconds`."""
    end = time.monotonic() + seconds
    with contextlib.closing(green.Group("facts")) as group:
        for job in jobs:
            group.spawn("job", job)
        yield
        group.join(max(0.0, end - time.monotonic()))


def _proc_bytes(path: str, name: str) -> int | None:
    """Return a KiB field of a /proc file in bytes, or None if it cannot be read."""
    with contextlib.suppress(OSError, ValueError), open(path, encoding="ascii", errors="replace") as file:
        for line in file:
            if line.startswith(f"{name}:"):
                return int(line.split()[1]) * 1024
    return None


def _with_disk_facts(facts: Facts, data_dir: str) -> Facts:
    """Add the file system type, free inodes and the latency of a synced write. Runs in a native thread."""
    facts = facts._replace(file_system=file_system_type(data_dir))
    with contextlib.suppress(OSError):
        fs_stat = os.statvfs(data_dir)
        facts = facts._replace(free_files=fs_stat.f_favail if fs_stat.f_files else None)
    with contextlib.suppress(OSError), tempfile.NamedTemporaryFile(dir=data_dir, suffix=TEMP_SUFFIX) as file:
        start = time.monotonic()
        file.write(bytes(4096))
        file.flush()
        os.fsync(file.fileno())
        facts = facts._replace(write_s=round(time.monotonic() - start, 3))
    return facts
