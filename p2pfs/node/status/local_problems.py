"""Collects from this node's components the faults that make the cluster unhealthy."""

from __future__ import annotations

from p2pfs import green
from p2pfs.core.advice import Advice
from p2pfs.core.problems import Problem, limit_problems
from p2pfs.core.status.drain_health import disk_drain_problems, member_drain_problems, restarted_problem
from p2pfs.core.status.duplicate_members import duplicate_problems
from p2pfs.node.keys.master_key_status import master_key_problems
from p2pfs.node.services import Services
from p2pfs.node.status.free_space import write_problems
from p2pfs.store.disks.disk import DATA_DIR_ID


def own_problems(services: Services) -> list[Problem]:
    """Return this node's problems, worst first, without querying other nodes."""
    return limit_problems([
        *services.ledger.problems(), *services.notifier.problems(),
        *services.clock.problems(), *_catalog_problems(services), *_key_problems(services),
        *_worker_problems(services.caller.name), *_metadata_copy_problems(services),
        *services.parity_check.problems(), *_map_problems(services), *master_key_problems(services.master_keys),
        *services.disk_manager.problems(), *duplicate_problems(services.cluster.members()), *_drain_problems(services),
        *write_problems(services),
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
    return [Problem("at-risk", (
        f"the catalog of {services.caller.name} was damaged or restored and may lack pins, so it collects no garbage; "
        "it recovers from any member with a complete catalog. Otherwise stop it, copy its catalog files to a safe "
        "place, and put catalog.jsonl back from a backup (docs/STORE.md); or create the file `catalog.accept-loss` in "
        "its data directory to give those pins up, and restart it"
    ), (*[Advice("wait")] * (services.cluster.size > 1), Advice("inspect", services.caller.name)))]


def _drain_problems(services: Services) -> list[Problem]:
    cluster, config = services.cluster, services.config.cluster
    problems = list(member_drain_problems(cluster.members(), config.replicas, config.write_quorum))
    if cluster.is_drain_resumed and services.audit.is_drained:
        problems.append(restarted_problem(services.caller.name))
    disks = [it for it in services.disk_reports.own() if it.id != DATA_DIR_ID or it.is_working]
    quorum = config.write_quorum if cluster.size == 1 else 1
    return [*problems, *disk_drain_problems(disks, services.disk_reports.target_copies(), quorum)]


def _metadata_copy_problems(services: Services) -> list[Problem]:
    guard, name = services.metadata_copier.guard, services.caller.name
    if guard.newer:
        path = min(guard.newer.values())
        return [Problem("at-risk", (
            f"the disk {path} of {name} has newer metadata than its data_dir, so files are missing and no garbage is "
            f"collected; restart the node, or stop it and run `{guard.restore_command()}` first"
        ), (Advice("restart-node", name, path),))]
    if not (reason := services.metadata_copier.problem):
        return []
    return [Problem("degraded", (
        f"{name} cannot copy its metadata to any of its disks ({reason}), so the loss of its data_dir "
        "would lose recent changes; repair a disk, or free some space on one"
    ), (Advice("inspect", name), Advice("add-space", name)))]


def _map_problems(services: Services) -> list[Problem]:
    if not (count := sum(services.stripes.loader.unreadable.values())):
        return []
    return [Problem("at-risk", (
        f"{services.caller.name} cannot read {count} block{'s' * (count > 1)} of stripe maps, so it cannot rebuild the "
        "leaves in their stripes; bring back the members that are down, or store the affected files again"
    ), (*(Advice("bring-back-node", it.name) for it in services.cluster.dead_members()[:5]), Advice("store-again")))]


def _key_problems(services: Services) -> list[Problem]:
    if services.cluster.has_disk_fault or not services.ledger.status().voters:
        return []
    if not (keys := services.access_keys.unusable()):
        return []
    return [Problem("degraded", (
        f"{services.caller.name} cannot decrypt the access keys {', '.join(keys[:5])}{' and more' * (len(keys) > 5)}: "
        "put back the secret that they were made with, or replace them (`p2pfs-cli s3 key`)"
    ), (Advice("inspect", services.caller.name),))]


def _worker_problems(node: str) -> list[Problem]:
    return [
        Problem(
            "degraded", f"worker {it.name} of {node} keeps failing ({it.error[:300]}); see the log of that node",
            (Advice("inspect", node),),
        )
        for it in green.failing_workers()
    ]
