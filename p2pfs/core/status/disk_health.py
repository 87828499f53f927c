"""Turns the states of a node's disks into problems with remedies, and finds disks that share a device."""

from __future__ import annotations

import collections
import shlex
from collections.abc import Container, Iterable, Iterator, Mapping, Sequence
from typing import NamedTuple

from p2pfs.core.advice import Advice, run
from p2pfs.core.disk_report import DiskReport
from p2pfs.core.problems import Problem

WRONG_OWNER = "owned by user "
"""How the reason of a disk begins that the node may not open. The command that corrects it follows."""


class DiskCopies(NamedTuple):
    """The state of the replicas that a node keeps on different disks of its own."""

    target: int = 1
    """The most disks on which it should keep a block."""
    short_blocks: int = 0
    single_blocks: int = 0
    """Those of the short blocks that have one replica in the whole cluster."""
    is_unchecked: bool = False
    """The counts are incomplete, after a start or a change that may have left blocks on too few disks."""


def disk_problems(disks: Iterable[DiskReport], foreign: Container[str] = ()) -> Iterator[Problem]:
    """Yield a problem for each disk that does not work. `foreign_problems` reports those at the `foreign` paths."""
    disks = list(disks)
    unmounted = unmounted_nodes(disks)
    for disk in disks:
        if disk.path in foreign:
            if disk.id:  # one of this node's disks was there
                yield from disk_problems([disk._replace(state="missing", reason="another node's disk is in its place")])
        elif remedy := _remedy(disk, disk.node_id in unmounted):
            yield Problem("degraded", f"{disk.title} is {disk.state} ({disk.reason}); {remedy}", _advice(disk))


def failing_problems(disks: Iterable[DiskReport]) -> Iterator[Problem]:
    """Yield a problem for each disk that still works, but has damaged blocks or predicts its failure."""
    for disk in (it for it in disks if it.failing and not it.is_unreadable and it.state != "drained"):
        path = shlex.quote(disk.path)
        if disk.id == "data_dir":
            replace = "replace its drive (`p2pfs-cli manual recovery`)"
        else:
            replace = f"mount a new disk at any directory NEW, and run `sudo p2pfs-cli disk replace {path} NEW`"
        yield Problem("degraded", (
            f"{disk.title}{disk.hardware and f' ({disk.hardware})'} is failing: {disk.failing}; {replace}. If the "
            f"cause was another, such as a cable, run `p2pfs-cli disk accept {path}` there"
        ), (Advice("inspect", disk.node, disk.path),))


def has_wrong_owner(disk: DiskReport) -> bool:
    """Return whether the node may not open it, as after a move to a machine where its user has another ID."""
    return disk.reason.startswith(WRONG_OWNER)


def unmounted_nodes(disks: Iterable[DiskReport]) -> set[str]:
    """Return the IDs of the nodes with several disks, of which none is mounted for the node's user.

    Disks do not all die at once, so their blocks are out of reach rather than lost.
    """
    by_node: dict[str, list[bool]] = collections.defaultdict(list)
    for disk in disks:
        if disk.id not in ("", "data_dir"):
            by_node[disk.node_id].append(disk.state == "missing" or has_wrong_owner(disk))
    return {id for id, are_away in by_node.items() if len(are_away) > 1 and all(are_away)}


def _advice(disk: DiskReport) -> tuple[Advice, ...]:
    if disk.state == "starting":
        return (Advice("wait"),)
    if disk.id in ("", "data_dir") or disk.state in ("unused", "read-only") or has_wrong_owner(disk):
        return (Advice("inspect", disk.node, disk.path),)
    forget = run("disk", "forget", disk.id, node=disk.node, subject=disk.path, only_if="gone")
    return Advice("bring-back-disk", disk.node, disk.path), forget


def _remedy(disk: DiskReport, are_all_unmounted: bool) -> str:
    if disk.state == "starting":
        return "wait for it"
    if has_wrong_owner(disk):
        return "correct its owner"
    if disk.state == "unused" or (not disk.id and disk.state == "stalled"):
        return "correct that or [storage] disks, and run `systemctl reload p2pfs-node` there"
    if disk.id == "data_dir" and disk.state in ("failed", "stalled", "read-only"):
        return "look at `dmesg` there, and repair it"
    command = f"sudo p2pfs-cli disk replace {shlex.quote(disk.path)} NEW"
    replace = f"replace it: mount a new disk, in its place or at any directory NEW, and run `{command}`"
    return {
        "missing": "mount it" if are_all_unmounted else f"mount it again. If it is gone, {replace}",
        "failed": replace,
        "stalled": f"look at `dmesg`. If it does not recover, disconnect and {replace}",
        "read-only": f"look at `dmesg`, and mount it writable. Or {replace}",
    }.get(disk.state, "")


def copy_problems(node: str, disks: Sequence[DiskReport], copies: DiskCopies) -> Iterator[Problem]:
    """Yield the problems of blocks that are on too few of a node's disks."""
    expected = sum(bool(it.id) and it.state not in ("draining", "drained") for it in disks)
    wait = (Advice("wait"),)
    if sum(it.state == "ok" for it in disks) >= min(copies.target, expected):
        remedy, advice = "they are being copied to its other disks", wait
    else:
        remedy = "too few of its disks work and have free space: repair or add one (`p2pfs-cli disk ls`)"
        advice = (Advice("add-disk", node),)
    if copies.single_blocks:
        yield Problem("at-risk", f"{_blocks_are(copies.single_blocks)} on only one disk of {node}; {remedy}", advice)
    if short := copies.short_blocks - copies.single_blocks:
        yield Problem("degraded", f"{_blocks_are(short)} on too few disks of {node}; {remedy}", advice)
    if copies.is_unchecked:
        yield Problem("degraded", f"{node} is still checking that each of its blocks is on enough disks", wait)


def space_problems(node: str, disks: Sequence[DiskReport], needed: int) -> Iterator[Problem]:
    """Yield a problem if stores fail because full disks leave a node with fewer than `needed` that have space."""
    with_space = sum(it.state == "ok" for it in disks)
    if with_space < needed and any(it.state == "full" for it in disks):
        yield Problem("degraded", (
            f"stores need {needed} disk{'s' * (needed > 1)} with free space on {node}, and it has {with_space}; free "
            "some space on a full disk, or add one"
        ), (Advice("add-disk", node), Advice("add-space", node)))


def _blocks_are(count: int) -> str:
    return "1 block is" if count == 1 else f"{count:,} blocks are"


def device_groups(disks: Iterable[DiskReport]) -> list[list[DiskReport]]:
    """Return the disks that share a device with another, by device."""
    groups: dict[tuple[str, str], list[DiskReport]] = collections.defaultdict(list)
    for it in disks:
        if it.device_group:
            groups[it.node_id, it.device_group].append(it)
    return list(groups.values())


def shared_device_text(group: Sequence[DiskReport]) -> str:
    """Describe one of `device_groups`."""
    return f"{' and '.join(it.path for it in group)} of {group[0].node} are on one device, so they fail together"


def shared_devices(devices: Mapping[str, int]) -> list[list[str]]:
    """Return the groups of paths that have the same device number. 0 means that a path's device is unknown."""
    groups: dict[int, list[str]] = collections.defaultdict(list)
    for path, device in sorted(devices.items()):
        groups[device].append(path)
    return [paths for device, paths in groups.items() if device and len(paths) > 1]
