"""Turns the nodes' diagnostics into the findings and advice of `doctor`, for the command line and the HTTP API."""

import collections
import re
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from p2pfs import errors
from p2pfs.admin.status_verbs import Facts, Status
from p2pfs.client.client import Client
from p2pfs.formats.json_records import encode
from p2pfs.formats.problems import KIT_ADVICE
from p2pfs.health.duplicate_members import RENAME_ADVICE
from p2pfs.health.status_summary import digest
from p2pfs.pins.verbs import OVERLAPS
from p2pfs.units import format_duration, format_size

MAX_CLOCK_SKEW_S = 10.0
"""The same clock skew as in the alert rule. From one minute of skew, garbage collection stops."""
MAX_LOOP_LAG_S = 0.5
SLOW_WRITE_S = 1.0
LOW_FILES = 1024
"""Open files needed to store many small files (docs/OPERATIONS.md#size-a-machine)."""
LOW_FRACTION = 0.1
LOW_INODES = 10_000
LOW_MEMORY_BYTES = 128 * 1024 * 1024
LARGE_STORE_BYTES = 10 * 1024**3
"""With less on a node, the speed of its hash hardly matters."""
VOLATILE_FS = {"tmpfs", "ramfs", "overlay"}
NETWORK_FS = {"nfs", "nfs4", "cifs", "smb3", "9p", "fuse.sshfs", "ceph", "glusterfs", "fuse.glusterfs"}

_SUMMARY = "stored data is"
_IN_STATUS = {
    "it is dead": "^dead: NODE",
    "it did not report": "^no answer from .*NODE",
    "it is nearly full": "^NODE is nearly full",
    "its disk accepts no writes": "^the disk of NODE rejects writes|^on NODE, no disk",
    "its clock is": "clock of NODE",
    "cannot reach it": "^NODE reaches ",
    "members are called": "members are called",
}
"""Words of a finding, and the pattern of the reason in which `status` says the same."""


class Finding(NamedTuple):
    """A problem or notice, with advice."""

    node: str
    """The node's name, or empty if the finding concerns several nodes."""
    what: str
    do: str
    is_wrong: bool = True
    """False if the finding is only informational, or the state cannot be determined."""


def findings(nodes: Sequence[Facts]) -> list[Finding]:
    """Return all findings, problems first. `nodes` comes from `Client.facts`, with the connected node first."""
    results = [*_check_clocks(nodes), *_check_settings(nodes), *_check_connectivity(nodes), *_check_versions(nodes)]
    results += [*_check_names(nodes), *_check_format(nodes), *_check_hash(nodes), *_check_s3(nodes)]
    for node in nodes:
        results += _check_node(node)
    return sorted(results, key=lambda one: not one.is_wrong)


def _check_format(nodes: Sequence[Facts]) -> Iterator[Finding]:
    older = [it.name for it in nodes if it.has_packs is False]
    if older and all(it.has_packs is not None for it in nodes):  # every member has responded
        yield Finding("", f"blocks that could be packed get files on {', '.join(older)}, which costs time and inodes",
                      "once you no longer need a way back to the earlier version, run `p2pfs-cli disk upgrade`", False)


def _check_hash(nodes: Sequence[Facts]) -> Iterator[Finding]:
    if slow := [it.name for it in nodes if it.has_slow_hash and (it.stored_bytes or 0) >= LARGE_STORE_BYTES]:
        yield Finding("", f"the processor of {', '.join(slow)} has no SHA instructions, so uploads take more CPU time",
                      "if that limits you, set [storage] hash = blake3 on all nodes; new content then gets other CIDs, "
                      "and shares no blocks with older content", False)


def _check_s3(nodes: Sequence[Facts]) -> Iterator[Finding]:
    if serving := [it.name for it in nodes if it.is_s3_local is False]:
        for node in (it for it in nodes if it.is_s3_local):
            yield Finding(node.name, f"it serves S3 only to its own machine, unlike {', '.join(serving)}",
                          "unless that is intended, set [s3] listen there to its address, and reload", False)


def _check_names(nodes: Sequence[Facts]) -> Iterator[Finding]:
    ids: dict[str, list[str]] = collections.defaultdict(list)
    for node in nodes:
        ids[node.name].append(f"{node.id} ({node.state})")
    for name, same in sorted(ids.items()):
        if len(same) > 1:
            yield Finding("", f"{len(same)} members are called {name}: {', '.join(sorted(same))}", RENAME_ADVICE)


def _check_clocks(nodes: Sequence[Facts]) -> Iterator[Finding]:
    offsets = sorted((node.clock_ahead_s, node.name) for node in nodes if node.clock_ahead_s is not None)
    if not offsets:
        return
    # Compare with the median, because the connected node's own clock may be the wrong one.
    median = offsets[(len(offsets) - 1) // 2][0]
    for ahead_s, name in offsets:
        skew_s = ahead_s - median
        if abs(skew_s) > MAX_CLOCK_SKEW_S:
            direction = "ahead of" if skew_s > 0 else "behind"
            others = "the majority's" if len(offsets) > 2 else "the other node's; either may be wrong"
            yield Finding(name, f"its clock is {format_duration(abs(skew_s))} {direction} {others}",
                          "set up NTP there (`timedatectl set-ntp true`), and check that it runs on the other nodes")


def _check_settings(nodes: Sequence[Facts]) -> Iterator[Finding]:
    values: dict[str, dict[str, list[str]]] = collections.defaultdict(lambda: collections.defaultdict(list))
    for node in nodes:
        for name, value in (node.settings or {}).items():
            values[name][value].append(node.name)
    for name, by_value in sorted(values.items()):
        if len(by_value) > 1:
            section, _, key = name.partition(".")
            summary = "; ".join(
                f"{value or 'empty'} on {', '.join(sorted(names))}" for value, names in by_value.items()
            )
            yield Finding("", f"[{section}] {key} differs: {summary}",
                          "set the same value on all nodes, and run `systemctl reload p2pfs-node`")


def _check_connectivity(nodes: Sequence[Facts]) -> Iterator[Finding]:
    """Check connectivity in both directions. `_check_node` reports silent nodes that no peer can reach."""
    silent = {node.id for node in nodes if node.error or node.state == "dead"}
    probes = [(probe, node.name) for node in nodes for probe in node.reach or []]
    reached = {probe.id for probe, _ in probes if not probe.error}
    unreachable: dict[str, list[tuple[str, str]]] = collections.defaultdict(list)
    for probe, source in probes:
        if probe.error and (probe.id in reached or probe.id not in silent):
            unreachable[probe.name].append((source, probe.error))
    for name, failures in sorted(unreachable.items()):
        yield Finding(name, f"{', '.join(sorted(source for source, _ in failures))} cannot reach it: {failures[0][1]}",
                      "open the port of its address (`p2pfs-cli peers`) to all members, or set [node] advertise there")


def _check_versions(nodes: Sequence[Facts]) -> Iterator[Finding]:
    by_version: dict[str, list[str]] = collections.defaultdict(list)
    for node in nodes:
        by_version[node.version or "unknown"].append(node.name)
    if len(by_version) > 1:
        summary = "; ".join(f"{version} on {', '.join(sorted(names))}" for version, names in sorted(by_version.items()))
        yield Finding("", f"versions differ: {summary}", "they are compatible; upgrade the older nodes later", False)


def _check_node(node: Facts) -> Iterator[Finding]:
    if node.state == "dead":
        yield Finding(node.name, "it is dead", "run `p2pfs-cli doctor` on that machine for the cause; "
                      "`p2pfs-cli forget` removes a permanently lost member")
    elif node.error and node.state != "away":
        yield Finding(node.name, f"it did not report its status: {node.error}", "run `p2pfs-cli doctor` on that host; "
                      "if the node answers there, open its port to the others")
    yield from _check_disk(node)
    yield from _check_devices(node)
    yield from _check_limits(node)
    yield from (Finding(*warning, is_wrong=False) for warning in node.key_warnings or [])
    if node.plain_addresses:
        yield Finding(node.name, f"it serves plain HTTP at {', '.join(node.plain_addresses)}, so data is unencrypted",
                      "unless a VPN or a proxy encrypts it, run `p2pfs-cli https on` there, as root; its clients then "
                      "need https:// and `p2pfs-cli https ca`", False)
    if node.kit_remark:
        yield Finding(node.name, node.kit_remark, KIT_ADVICE, False)


def _check_disk(node: Facts) -> Iterator[Finding]:
    if node.disk_fault:
        yield Finding(node.name, f"its disk accepts no writes: {node.disk_fault}",
                      "look at `dmesg`; stop the node, repair and mount the disk, start the node")
    elif node.write_s is not None and node.write_s >= SLOW_WRITE_S:
        yield Finding(node.name, f"its disk takes {node.write_s:.1f} s to sync 4 KiB",
                      "look at `dmesg`, `smartctl` and `iostat -x 1`: the disk is failing or overloaded")
    if node.free_bytes is not None and node.stored_bytes is not None:
        capacity = node.free_bytes + node.stored_bytes
        if node.free_bytes <= LOW_FRACTION * capacity:
            yield Finding(node.name, f"it is nearly full: {format_size(node.free_bytes)} are left",
                          "add a node, remove something, or raise [storage] max_size")
    if node.free_files is not None and node.free_files < LOW_INODES:
        yield Finding(node.name, f"its disk has only {node.free_files} free inodes",
                      "see `df -i`; remove files there, or move the node to a file system with more")
    for disk in node.disks or []:
        if disk.free_inodes is not None and disk.free_inodes < max(LOW_INODES, LOW_FRACTION * (disk.inodes or 0)):
            yield Finding(node.name, f"its disk {disk.path} has only {disk.free_inodes} free inodes",
                          "see `df -i`; remove other programs' files there, or add a disk")
    if node.file_system in VOLATILE_FS:
        yield Finding(node.name, f"its data is on {node.file_system}, which may not survive a restart",
                      "unless this is a test, put [node] data_dir on a disk", False)
    if node.file_system in NETWORK_FS:
        yield Finding(node.name, f"its data is on {node.file_system}, a network file system",
                      "put [node] data_dir on a local disk, so that synced writes are durable")


def _check_devices(node: Facts) -> Iterator[Finding]:
    for paths in node.shared_devices or []:
        yield Finding(node.name, f"{' and '.join(paths)} are on one device, so they fail together",
                      "see `findmnt -T PATH`: mount the missing disk, or drain all but one (`p2pfs-cli disk drain`)")
    if paths := node.on_data_dir_device or []:
        yield Finding(node.name, f"data_dir is on the same device as {' and '.join(paths)}",
                      "unless that is intended, a disk is not mounted there: see `findmnt -T PATH`", False)


def _check_limits(node: Facts) -> Iterator[Finding]:
    if node.max_open_files is not None:
        used = node.open_files or 0
        if node.max_open_files < LOW_FILES or used > (1 - LOW_FRACTION) * node.max_open_files:
            yield Finding(node.name, f"its limit is {node.max_open_files} open files, and it has {used}",
                          "raise LimitNOFILE in its unit (`ulimit -n` without systemd), and restart it")
    if node.connections is not None and node.max_connections is not None \
            and node.connections > (1 - LOW_FRACTION) * node.max_connections:
        yield Finding(node.name, f"{node.connections} of {node.max_connections} connections are in use",
                      "raise [node] max_connections there, and restart it")
    if node.late_s is not None and node.late_s > MAX_LOOP_LAG_S:
        yield Finding(node.name, f"its event loop runs {format_duration(node.late_s)} late",
                      "its machine is short of CPU or swaps: see `top` there; peers may declare the node dead")
    if node.available_bytes is not None and node.available_bytes < LOW_MEMORY_BYTES:
        yield Finding(node.name, f"its machine has {format_size(node.available_bytes)} of memory left",
                      "check memory use (`top`, M); [node] buffers sizes the node's buffers")


def diagnose(client: Client, status: Status | None = None) -> tuple[list[Facts], list[Finding]]:
    """Check all members through one node, and return their facts and all findings."""
    nodes = client.facts()
    return nodes, [*findings(nodes), *_health_findings(status or client.status())]


def overlap_findings(client: Client) -> list[Finding]:
    """Report names that lie inside stored directories. The node reads all names for this."""
    try:
        overlaps = client._call(OVERLAPS, None)
    except errors.UnknownVerb:  # a node of 0.10.0
        return []
    except errors.Unavailable as error:
        return [Finding("", f"cannot tell whether names lie inside stored directories: {error}", "", is_wrong=False)]
    return [
        Finding(
            "", f"the name {overlap.name!r} lies inside the stored directory {overlap.directory!r}, so a path can have "
            "two contents, and the directory cannot be stored again", f"move such names away: {overlap.advice}",
        )
        for overlap in overlaps
    ]


def beyond_status(results: Sequence[Finding], reasons: Sequence[str]) -> list[Finding]:
    """Leave out the findings that repeat a reason of `status`. The two have other thresholds, so each is looked up."""
    def is_repeated(finding: Finding) -> bool:
        node = rf"(?<![\w.-]){re.escape(finding.node)}(?![\w.-])"
        patterns = [it.replace("NODE", node) for words, it in _IN_STATUS.items() if words in finding.what]
        return any(
            reason.startswith(finding.what) or any(re.search(it, reason) for it in patterns) for reason in reasons
        )

    return [it for it in results if not it.what.startswith(_SUMMARY) and not is_repeated(it)]


def _health_findings(status: Status) -> list[Finding]:
    others = [
        Finding(it.node, f"its disk {it.path} is full", "free some space on it, add a disk, or raise its limits")
        for it in status.disks or [] if it.state == "full"
    ]
    others += [Finding("", it.what, it.do, it.is_wrong) for it in status.parity_notes or []]
    if status.verdict == "healthy":
        return others
    texts = [problem.text for problem in status.problems or []]
    issues = digest(encode(status)).issues
    if causes := [it for it in issues if it.is_absence and not it.what.endswith(" is dead")]:  # that is in the facts
        apart = tuple(it.what for it in issues if not it.is_absence)
        verdict = "out of reach" if status.verdict == "lost" else status.verdict
        return [
            *(Finding("", f"{_SUMMARY} {verdict}: {it.what}", it.do) for it in causes),
            *(Finding("", text, "") for text in texts if text.startswith(apart)),
            *(it for it in others if it.node or not it.is_wrong),
        ]
    results = [Finding("", text, "") for text in texts]
    if not status.reasons or status.reasons[0] not in texts:
        reason = f": {status.reasons[0]}" if status.reasons else ""
        advice = "`p2pfs-cli status` shows the details"
        results.insert(0, Finding("", f"{_SUMMARY} {status.verdict}{reason}", advice))
    return results + others
