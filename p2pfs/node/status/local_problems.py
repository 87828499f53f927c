"""Collects the faults that make the cluster unhealthy: those of the workers, and those that no worker watches."""

from __future__ import annotations

from p2pfs import green
from p2pfs.core.advice import Advice
from p2pfs.core.problems import Problem, limit_problems
from p2pfs.core.status.drain_health import disk_drain_problems, member_drain_problems, restarted_problem
from p2pfs.core.status.duplicate_members import duplicate_problems
from p2pfs.node.services import Services
from p2pfs.node.status.free_space import write_problems
from p2pfs.store.disks.mounted_disk import DATA_DIR_ID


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
