"""Turns the states of a node's disks into problems with remedies, and finds disks that share a device."""

import collections
import shlex
from collections.abc import Container, Iterable, Iterator, Mapping, Sequence
from typing import NamedTuple

from p2pfs.cluster.swim.member import Member
from p2pfs.disk_health.verbs import DiskReport
from p2pfs.formats.placement import copies_on_member
from p2pfs.formats.problems import MAX_ARGUMENTS, Advice, Problem, run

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


# --- disk replicas -------------------------------------------------------------------------------------
# Counts the replicas of a cluster that has fewer members than replicas, and so uses their disks.

def replicas_on_disks(members: Iterable[Member], unresponsive: Container[str], replicas: int) -> int | None:
    """Return the replicas that a new block can have now. Returns None if no disk adds one, so that nodes count."""
    def answers(it: Member) -> bool:
        return it.is_reachable and it.id not in unresponsive

    def usable_disks(it: Member) -> int:
        return max(0, max(1, it.disks) - len(it.full_disks)) if answers(it) and not it.fault else 0

    # In the worst shard, the members with the fewest usable disks have the ranks that keep the most replicas.
    ranked = sorted((it for it in members if not it.drains), key=usable_disks)
    if len(ranked) >= replicas or not any(it.disks > 1 and answers(it) for it in ranked):
        return None
    disks = [it.all_disks for it in ranked]
    return sum(min(usable_disks(it), copies_on_member(replicas, disks, rank)) for rank, it in enumerate(ranked))


# --- foreign disks -------------------------------------------------------------------------------------
# Turns the disks of other nodes, which this one has found in `[storage] disks`, into problems with remedies.

class Owner(NamedTuple):
    """The node that a disk belongs to."""

    id: str
    """Empty if the disk has no marker."""
    name: str = ""
    """Its name, if it is or was a member of this cluster."""

    @property
    def title(self) -> str:
        """Its name in messages."""
        return f"{self.name} ({self.id})" if self.name else f"the node {self.id}" if self.id else "an unknown node"


def foreign_problems(node: str, owners: Mapping[str, Owner], restore_into: str) -> Iterator[Problem]:
    """Yield a problem for each owner. `owners` is by path.

    `restore_into` is where a node can be restored on this machine, or empty if this node has members or seeds.
    """
    for owner in sorted(set(owners.values())):
        paths = sorted(path for path, it in owners.items() if it == owner)
        found = f"the disk {paths[0]} of {node} belongs" if len(paths) == 1 else f"{len(paths)} disks of {node} belong"
        if restore_into and owner.id and not owner.name:
            command = ("p2pfs-node", "restore", f"--data={restore_into}", *paths)
            remedy = (
                "if this machine was reinstalled, get its files back: stop the node, and run "
                f"`{shlex.join(command)}`, with --kit=FILE if you have its recovery kit"
            )
            action = "run-stopped"
        else:
            command, them = ("p2pfs-cli", "disk", "recover", *paths), "it" if len(paths) == 1 else "them"
            remedy = (
                f"`{shlex.join(command)}` there copies the blocks that the cluster lacks; when that succeeds, take "
                f"{them} out of [storage] disks, and keep {them} until nothing is lost or at risk"
            )
            if owner.id and not owner.name:
                remedy += ". Files that this cluster does not list come back only with `p2pfs-node restore`"
            action = "run"
        advice = [Advice(action, node, paths[0], command)] if len(command) <= MAX_ARGUMENTS else []
        yield Problem(
            "degraded", f"{found} to {owner.title}, and may hold the last copy of some data; {remedy}",
            (*advice, Advice("inspect", node, paths[0])),
        )
