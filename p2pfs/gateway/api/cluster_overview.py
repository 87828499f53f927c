"""Describes the cluster's nodes and what `doctor` finds, for the API."""

from __future__ import annotations

import re
from typing import NamedTuple

from p2pfs.client.doctor_diagnosis import beyond_status, diagnose
from p2pfs.client.doctor_findings import Finding
from p2pfs.client.reports import ScrubState
from p2pfs.config import is_loopback
from p2pfs.core.disk_report import DiskReport
from p2pfs.gateway.api.route_types import ApiCall

_URL = re.compile(r"https?://((?:[\w.-]+|\[[0-9a-fA-F:.]+\]):[0-9]{1,5})/")
"""The form of a console's URL. It comes from another member, and ends up in a link."""


class ClusterNode(NamedTuple):
    """A member of the cluster."""

    name: str
    id: str
    address: str | None
    state: str
    is_self: bool
    zone: str
    version: str
    used_bytes: int | None
    free_bytes: int | None
    last_seen: float | None
    raft_role: str | None
    """`leader`, `voter` or `learner`; null until the first bucket or access key is created."""
    disks: list[DiskReport]
    """Empty if the node keeps its blocks in `data_dir` alone."""


class ClusterOverview(NamedTuple):
    """The cluster as the node that responds sees it."""

    node: str
    node_id: str
    verdict: str
    reasons: list[str]
    leader: str | None
    """The name of the Raft leader, if there is one."""
    nodes: list[ClusterNode]
    scrub: ScrubState | None
    """The scrub of the node that responds."""


class Diagnosis(NamedTuple):
    """What `p2pfs-cli doctor` finds."""

    is_well: bool
    findings: list[Finding]
    consoles: dict[str, str]
    """The URL of each node's console, by node ID, as far as it is known and can be reached from this node."""
    beyond_status: list[Finding]
    """The findings that are not among the reasons of `status`."""


def overview(call: ApiCall) -> ClusterOverview:
    """Combine the status and the members."""
    status = call.ctx.node.status()
    roles = {it.id: it.role for it in status.ledger.nodes} if status.ledger else {}
    nodes = [
        ClusterNode(
            it.name, it.id, it.address, it.state, it.self, it.zone, it.version, it.used, it.free, it.last_seen,
            roles.get(it.id), [disk for disk in status.disks or [] if disk.node_id == it.id],
        )
        for it in call.ctx.node.peers()
    ]
    leader = status.ledger.leader if status.ledger else None
    return ClusterOverview(status.node, status.id, status.verdict, status.reasons, leader, nodes, status.scrub)


def doctor(call: ApiCall) -> Diagnosis:
    """Check all members, which takes a few seconds."""
    call.ctx.node.require_token("the findings of doctor")  # it writes to every disk, and describes the machines
    status = call.ctx.node.status()
    nodes, findings = diagnose(call.ctx.node, status)
    # Another machine's loopback URL would lead the browser to the wrong node.
    here = {it.id for it in call.ctx.node.peers() if it.self or (it.address and is_loopback(it.address))}
    consoles = {
        it.id: it.console_url for it in nodes
        if it.console_url and (match := _URL.fullmatch(it.console_url)) and (it.id in here or not is_loopback(match[1]))
    }
    return Diagnosis(
        not any(it.is_wrong for it in findings), findings, consoles, beyond_status(findings, status.reasons)
    )
