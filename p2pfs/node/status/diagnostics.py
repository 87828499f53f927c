"""Collects the environment, settings and connectivity of one or all nodes in bounded time, for FACTS."""

from __future__ import annotations

import contextlib
import math
import os
import platform
import resource
import tempfile
import time
from collections.abc import Callable, Iterator
from typing import Any

from p2pfs import errors, green, metrics
from p2pfs.base import linux
from p2pfs.buckets.master_keys.master_key_status import cluster_warnings
from p2pfs.cluster.peer_client import PeerClient
from p2pfs.config import ALL_OPTIONS, CLUSTER_WIDE, is_loopback
from p2pfs.disks.datadir import TEMP_SUFFIX, file_system_type
from p2pfs.node import auto_https
from p2pfs.node.recovery.recovery_kit import kit_remark
from p2pfs.node.services import Services, gateway_url
from p2pfs.protocol import wire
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
_cache_lock = green.Semaphore(1)
_cache: tuple[float, dict[str, Any]] = (-math.inf, {})
_disk_probes = green.Group("facts-disk")


def gather(services: Services) -> list[dict[str, Any]]:
    """Return this node's facts, then the others' in name order. A member that does not respond gets an error row."""
    cluster = services.cluster
    others = [member for member in cluster.members() if member.id != cluster.id]
    own: dict[str, Any] = {}
    with _alongside(
        PEER_TIMEOUT_S, lambda: own.update(own_facts(services)),
        lambda: own.update(key_warnings=cluster_warnings(services.master_keys)),
    ):
        responses = cluster.ask_peers(_query_peer, PEER_TIMEOUT_S, [it.id for it in others if it.is_reachable])
    identity = {"name": services.caller.name, "id": cluster.id, "version": VERSION}
    rows = [{**own, **identity, "state": cluster.membership.me.shown_state, "clock_ahead_s": 0.0}]
    for member in others:
        # Trust our membership table over what the member says about itself.
        from_table = {"name": member.name, "id": member.id, "version": member.version, "state": member.shown_state}
        error = str(responses.failures.get(member.id, f"no answer within {PEER_TIMEOUT_S:g} s"))
        rows.append(responses.results.get(member.id, {"error": error}) | from_table)
    return rows


def _query_peer(peer: PeerClient) -> dict[str, Any]:
    body = peer.call("bulk", lambda it: it.request("FACTS", body=b"{}", first_byte_s=PEER_TIMEOUT_S), PEER_TIMEOUT_S)
    if len(body) > MAX_BYTES:
        raise errors.TooBig(f"its diagnostics take {len(body)} bytes; the limit is {MAX_BYTES}")
    row = wire.parse_json(body, dict)
    row.pop("error", None)
    time_ms = row.get("time_ms")
    if type(time_ms) is int:
        row["clock_ahead_s"] = round(time_ms / 1000 - time.time(), 3)
    return row


@contextlib.contextmanager
def _alongside(seconds: float, *jobs: Callable[[], object]) -> Iterator[None]:
    """Run the jobs concurrently with the `with` block, and kill those that have not finished after `seconds`."""
    end = time.monotonic() + seconds
    with contextlib.closing(green.Group("facts")) as group:
        for job in jobs:
            group.spawn("job", job)
        yield
        group.join(max(0.0, end - time.monotonic()))


def own_facts(services: Services) -> dict[str, Any]:
    """Return this node's facts and current time. Concurrent callers share one collection."""
    global _cache
    with _cache_lock:
        if time.monotonic() - _cache[0] > CACHE_TTL_S:
            row = _collect_facts(services)
            _cache = time.monotonic(), row
        return {**_cache[1], **_https_facts(services), "time_ms": int(time.time() * 1000)}


def _https_facts(services: Services) -> dict[str, Any]:
    """These are not cached, since `p2pfs-cli https on` checks its result with them."""
    config = services.config
    plain = [it for it in config.http_addresses if config.scheme(it) == "http" and not is_loopback(it)]
    return {
        "plain_addresses": [] if config.gateway.trusted_proxies else plain,
        "https_ca": "" if config.gateway.tls_cert else auto_https.authorities(config, services.identity.https_roots),
    }


def _collect_facts(services: Services) -> dict[str, Any]:
    config, me = services.config, services.cluster.membership.me
    row: dict[str, Any] = {
        "name": services.caller.name, "id": me.id, "version": VERSION, "python": platform.python_version(),
        "uptime_s": round(time.time() - services.started, 1),
        "settings": {name: ALL_OPTIONS[name].kind.show(config.value(ALL_OPTIONS[name])) for name in UNIFORM_OPTIONS},
        "open_files": len(os.listdir("/proc/self/fd")), "max_open_files": resource.getrlimit(resource.RLIMIT_NOFILE)[0],
        "connections": int(metrics.CONNECTIONS.value), "max_connections": config.node.max_connections,
        "memory_bytes": _proc_bytes("/proc/self/status", "VmRSS"),
        "available_bytes": _proc_bytes("/proc/meminfo", "MemAvailable"),
        "stored_bytes": services.local.usage().bytes, "disk_fault": me.fault,
        "console_url": gateway_url(services, services.http_gateway),
        "is_s3_local": is_loopback(config.s3.listen) if config.s3.listen else None,
        "has_packs": not services.disk_manager.disks.without_packs(),
        "has_slow_hash": config.storage.hash == "sha2-256" and linux.lacks_sha_instructions(),
        "disks": [it._asdict() for it in services.disk_reports.own()],
    }
    if services.disk_manager.disks.is_used:
        row["shared_devices"], row["on_data_dir_device"] = services.disk_reports.hardware.shared
    names = {it.id: it.name for it in services.cluster.members() if it.is_reachable and it.id != me.id}

    def probe_disk() -> None:
        row["write_s"] = PROBE_TIMEOUT_S  # overwritten if the write finishes sooner
        row.update(services.local.run(_disk_facts, str(config.node.data_dir)))
        row["free_bytes"] = services.local.run(services.local.store.free_bytes)
        row["kit_remark"] = kit_remark(services)

    def measure_loop_lag() -> None:
        row["late_s"] = 0.0
        for _ in range(10):
            due = time.monotonic() + 0.05
            green.sleep(0.05)
            row["late_s"] = round(max(row["late_s"], time.monotonic() - due), 3)

    # A hung disk blocks its thread and anyone who joins it, so keep this job out of the group that is joined.
    disk = [] if me.fault else [_disk_probes.spawn("probe", probe_disk)]
    with _alongside(PROBE_TIMEOUT_S, measure_loop_lag):
        probes = services.cluster.ask_peers(lambda it: it.read_clock("probe", PROBE_TIMEOUT_S), PROBE_TIMEOUT_S, names)
    green.wait(disk, 1.0)
    row["reach"] = [{"name": name, "id": id, "error": str(probes.failures.get(id, ""))} for id, name in names.items()]
    return row


def _disk_facts(data_dir: str) -> dict[str, Any]:
    """Return the file system type, free inodes and the latency of a synced write. Runs in a native thread."""
    result: dict[str, Any] = {"file_system": file_system_type(data_dir)}
    with contextlib.suppress(OSError):
        fs_stat = os.statvfs(data_dir)
        result["free_files"] = fs_stat.f_favail if fs_stat.f_files else None
    with contextlib.suppress(OSError), tempfile.NamedTemporaryFile(dir=data_dir, suffix=TEMP_SUFFIX) as file:
        start = time.monotonic()
        file.write(bytes(4096))
        file.flush()
        os.fsync(file.fileno())
        result["write_s"] = round(time.monotonic() - start, 3)
    return result


def _proc_bytes(path: str, name: str) -> int | None:
    """Return a KiB field of a /proc file in bytes, or None if it cannot be read."""
    with contextlib.suppress(OSError, ValueError), open(path, encoding="ascii", errors="replace") as file:
        for line in file:
            if line.startswith(f"{name}:"):
                return int(line.split()[1]) * 1024
    return None
