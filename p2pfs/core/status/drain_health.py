"""Reports draining members and disks that leave new content with fewer replicas than the cluster could give it.

A drain is refused if too few would remain. But the setting may be raised later, or others may be forgotten.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from p2pfs.core.advice import run
from p2pfs.core.disk_report import DiskReport
from p2pfs.core.problems import Problem
from p2pfs.core.swim.member import Member


def member_drain_problems(members: Sequence[Member], replicas: int, write_quorum: int) -> Iterator[Problem]:
    """Yield a problem for each draining member that is needed. Every node produces the same text."""
    staying, wanted = sum(not it.drains for it in members), min(replicas, len(members))
    effect = _effect("nodes", staying, wanted, write_quorum)
    for member in (it for it in members if it.drains and staying < wanted):
        yield Problem(
            "degraded", f"{member.name} is draining, {effect}; run `p2pfs-cli drain --cancel` there, or add a node",
            (run("drain", "--cancel", node=member.name),),
        )


def disk_drain_problems(disks: Sequence[DiskReport], copies: int, write_quorum: int) -> Iterator[Problem]:
    """Like `member_drain_problems`, for the listed disks of one node, which should keep each block `copies` times."""
    leaving = [it for it in disks if it.state in ("draining", "drained")]
    staying = sum(bool(it.id) for it in disks) - len(leaving)
    wanted = min(copies, staying + len(leaving))
    effect = _effect("disks", staying, wanted, write_quorum)
    for disk in leaving if staying < wanted else ():
        yield Problem("degraded", (
            f"{disk.title} is {disk.state}, {effect}; run `p2pfs-cli disk drain --cancel {disk.id}` there, or add a "
            "disk"
        ), (run("disk", "drain", "--cancel", disk.id, node=disk.node, subject=disk.path),))


def restarted_problem(name: str) -> Problem:
    """Return the problem of a node that runs again although its drain is complete."""
    return Problem("degraded", (
        f"{name} was drained, has been started again, and takes no data; run `p2pfs-cli drain --cancel` there to use "
        "it, or stop it for good"
    ), (run("drain", "--cancel", node=name),))


def _effect(what: str, staying: int, wanted: int, write_quorum: int) -> str:
    quorum = min(wanted, write_quorum)
    lowered = f", and writes are acknowledged by {staying} instead of {quorum}" if 0 < staying < quorum else ""
    return f"so only {staying} of the {wanted} {what} needed for the replicas can take new content{lowered}"
