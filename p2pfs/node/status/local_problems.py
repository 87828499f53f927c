"""Collects the faults that make the cluster unhealthy: those of the workers, and those that no worker watches.

A drain is refused if too few would remain. But the setting may be raised later, or others may be forgotten.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any

from p2pfs import green
from p2pfs.cluster.swim.member import Member
from p2pfs.disks.disk_report import DiskReport
from p2pfs.disks.set.mounted_disk import DATA_DIR_ID
from p2pfs.formats.problems import Advice, Problem, limit_problems, run
from p2pfs.health.duplicate_members import duplicate_problems
from p2pfs.ledger.raft_transport import member_of
from p2pfs.node.gateway_process import GatewaySupervisor
from p2pfs.node.services import Services
from p2pfs.node.status.capacity import write_problems


def own_problems(services: Services) -> list[Problem]:
    """Return this node's problems, worst first, without querying other nodes."""
    return limit_problems([
        *(problem for worker in services.workers for problem in worker.problems()),
        *_catalog_problems(services), *_key_problems(services), *_worker_problems(services.caller.name),
        *_map_problems(services), *duplicate_problems(services.cluster.members()), *_drain_problems(services),
        *write_problems(services), *_provisioning_problems(services), *_index_problems(services),
    ])


def is_catalog_incomplete(services: Services) -> bool:
    """Report whether the catalog has lost records.

    Returns False while the disk is failing: that is reported anyway, and a read might hang.
    """
    return not services.cluster.has_disk_fault and services.replicated_catalog.run(
        services.replicated_catalog.catalog.lacks_records
    )


def _catalog_problems(services: Services) -> list[Problem]:
    if not is_catalog_incomplete(services):
        return []
    members = "it recovers from any member with a complete catalog. Otherwise, " * (services.cluster.size > 1)
    return [Problem("at-risk", (
        f"the catalog of {services.caller.name} was damaged or restored and may lack the last changes, so it frees no "
        f"space; {members}run `p2pfs-node accept` on its machine, which shows what the node has before it asks. If "
        "files from `p2pfs-cli store` are missing, put catalog.jsonl back from a backup (p2pfs-cli manual recovery)"
    ), (*[Advice("wait")] * (services.cluster.size > 1), Advice("inspect", services.caller.name)))]


def _drain_problems(services: Services) -> list[Problem]:
    cluster, config = services.cluster, services.config.cluster
    problems = list(member_drain_problems(cluster.members(), config.replicas, config.write_quorum))
    if cluster.is_drain_resumed and services.audit.is_drained:
        problems.append(restarted_problem(services.caller.name))
    disks = [it for it in services.disk_reports.own() if it.id != DATA_DIR_ID or it.is_working]
    quorum = config.write_quorum if cluster.size == 1 else 1
    return [*problems, *disk_drain_problems(disks, services.disk_reports.target_copies(), quorum)]


def _index_problems(services: Services) -> list[Problem]:
    return [] if services.stripes.loader.is_loaded else [Problem("degraded", (
        f"{services.caller.name} is still indexing its stripes; until then it repairs none, and a read that needs a "
        "rebuild may fail there unless it names a pin or an object"
    ), (Advice("wait"),))]


def _map_problems(services: Services) -> list[Problem]:
    if not (count := sum(services.stripes.loader.unreadable.values())):
        return []
    text = (
        f"{services.caller.name} cannot read {count} block{'s' * (count > 1)} of stripe maps, so it cannot rebuild the "
        "leaves in their stripes"
    )
    if services.audit.passes.has_untried_gaps:
        return [Problem("at-risk", f"{text}; wait, since it is trying a disk that has just arrived", (Advice("wait"),))]
    return [Problem(
        "at-risk", f"{text}; bring back the nodes or disks that are away, or store the affected files again",
        (*(Advice("bring-back-node", it.name) for it in services.cluster.dead_members()[:5]), Advice("store-again")),
    )]


def _key_problems(services: Services) -> list[Problem]:
    if services.cluster.has_disk_fault or not services.ledger.status().voters:
        return []
    if not (keys := services.access_keys.unusable()):
        return []
    return [Problem("degraded", (
        f"{services.caller.name} cannot decrypt the access keys {', '.join(keys[:5])}{' and more' * (len(keys) > 5)}: "
        "put back the secret that they were made with, as `p2pfs-node restore` does with a recovery kit; or replace "
        f"them (`p2pfs-cli s3 key rm {keys[0]}`, `p2pfs-cli s3 key new`)"
    ), (Advice("inspect", services.caller.name),))]


def _provisioning_problems(services: Services) -> list[Problem]:
    node = services.caller.name
    text = f"{node} has not created the access key and buckets of its environment yet; its log says why"
    return [Problem("degraded", text, (Advice("inspect", node),))] if services.is_provisioning else []


def _worker_problems(node: str) -> list[Problem]:
    return [
        Problem(
            "degraded", f"worker {it.name} of {node} keeps failing ({it.error[:300]}); see the log of that node",
            (Advice("inspect", node),),
        )
        for it in green.failing_workers()
    ]


# --- readiness -----------------------------------------------------------------------------------------
# Says from this node's own state, without a request to a peer, whether S3 writes would succeed.

def unserved(services: Services) -> list[str]:
    """Return the names of the gateways that are configured, and would not serve a new client."""
    return [it.name for it in services.workers if isinstance(it, GatewaySupervisor) and it.is_down]


def readiness(services: Services) -> dict[str, Any]:
    """Return the `readiness` of a ROWS response. A linearizable read has to show that the Raft leader answers."""
    cluster, raft = services.cluster, services.raft_node.raft
    members = cluster.members()
    reachable = {it.id for it in members if cluster.is_reachable(it)} | {cluster.id}
    writable = {it.id for it in members if it.id in reachable and it.capacity and not it.drains and not it.is_full}
    quorum = cluster.quorum(services.config.cluster.write_quorum)
    voters = [member_of(it) for it in raft.voters]
    can_commit = bool(voters) or not cluster.dead_members()  # the first change needs every member
    has_majority_without = 2 * sum(it in reachable and it != cluster.id for it in voters) > len(voters)
    return {
        "is_down": services.s3_gateway.is_down,
        "is_provisioning": services.is_provisioning, "write_quorum": quorum,
        "can_write": can_commit and len(writable) >= quorum,
        "others_can_read": has_majority_without,
        "others_can_write": has_majority_without and len(writable - {cluster.id}) >= quorum,
    }


# --- drain health --------------------------------------------------------------------------------------
# Reports draining members and disks that leave new content with fewer replicas than the cluster could give it.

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
