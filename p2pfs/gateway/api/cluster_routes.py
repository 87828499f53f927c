"""The API's routes for the cluster: its health, its members and disks, and their maintenance."""

import re
import shlex
from typing import NamedTuple

from p2pfs import errors
from p2pfs.admin.status_verbs import Peer, Status
from p2pfs.admin.verbs import Audited, DiskChange, Drained, Impact
from p2pfs.client.doctor import Finding, beyond_status, diagnose
from p2pfs.config import is_loopback
from p2pfs.disk_health.verbs import DiskReport
from p2pfs.gateway.api.route_types import DRY_RUN, ApiCall, Parameter, Route
from p2pfs.health.capacity_trend import ClusterUsage
from p2pfs.health.console_verbs import HISTORY, USAGE
from p2pfs.health.event_history import Events
from p2pfs.protocol.rights import Right
from p2pfs.repair.verbs import Scrubbed, ScrubState
from p2pfs.transfers.verbs import Transfer
from p2pfs.units import format_size

_URL = re.compile(r"https?://((?:[\w.-]+|\[[0-9a-fA-F:.]+\]):[0-9]{1,5})/")
"""The form of a console's URL. It comes from another member, and ends up in a link."""

READ, ADMINISTER = Right.READ, Right.ADMINISTER
NODE = Parameter("node", str, "the ID of the node that is meant; any other node refuses the request")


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


class NewInvitation(NamedTuple):
    """An invitation to create."""

    expires_s: int = 3600
    once: bool = False
    """Admit only one machine."""


class Invitation(NamedTuple):
    """An invitation to join the cluster. Anyone who has the token can join until it expires."""

    token: str
    command: str
    """What to run on the new machine."""
    expires: int
    once: bool
    address: str
    """The address that the new machine connects to."""
    note: str
    """Why other machines may not reach that address, or empty."""


class DrainState(NamedTuple):
    """The drain of the node that responds."""

    node: str
    node_id: str
    is_draining: bool
    is_drained: bool
    """Whether the other nodes have everything, so that this one can be stopped."""
    left_blocks: int
    left_bytes: int
    waits_for: str
    lost: list[str]
    dry_run: bool


class ForgottenPeer(NamedTuple):
    """The result of forgetting a member."""

    id: str
    name: str
    lost: list[str]
    dry_run: bool


class ForgottenDisk(NamedTuple):
    """The result of forgetting a disk."""

    impact: Impact | None
    """What would be lost. Only a dry run has it, because it looks up every block."""
    dry_run: bool


def _overview(call: ApiCall) -> ClusterOverview:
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


def _doctor(call: ApiCall) -> Diagnosis:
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


def _this_node(call: ApiCall) -> Peer:
    """Return the node that an action applies to. Raises Refused if another one was meant, as behind a load balancer."""
    me = next(it for it in call.ctx.node.peers() if it.self)
    if call.query.get(NODE.name, me.id) != me.id:
        raise errors.Refused(f"this request reached {me.name} ({me.id}); send it to the node that it is for")
    return me


def _audit(call: ApiCall) -> Audited:
    _this_node(call)
    return call.ctx.node.audit()


def _scrub(call: ApiCall) -> Scrubbed:
    _this_node(call)
    return call.ctx.node.scrub()


def _drain_state(call: ApiCall, me: Peer, state: Drained, *lost: str) -> DrainState:
    return DrainState(
        me.name, me.id, state.is_draining, state.is_drained, state.left_blocks, state.left_bytes, state.waits_for,
        list(lost), call.is_dry_run,
    )


def _get_drain(call: ApiCall) -> DrainState:
    return _drain_state(call, _this_node(call), call.ctx.node.drain(cancel=True, dry_run=True))


def _drain(call: ApiCall) -> DrainState:
    me = _this_node(call)
    return _drain_state(
        call, me, call.ctx.node.drain(dry_run=call.is_dry_run),
        f"{me.name} will take no new data, and will move its {format_size(me.used or 0)} to the other nodes.",
        f"The cluster will lose the space of {me.name}, but no data.",
    )


def _cancel_drain(call: ApiCall) -> DrainState:
    return _drain_state(call, _this_node(call), call.ctx.node.drain(cancel=True))


def _invite(call: ApiCall) -> Invitation:
    invited = call.ctx.node.invite(lasts_s=call.body.expires_s, once=call.body.once)
    note = f"Only this machine can reach the node at {invited.address}; see [node] listen and advertise."
    return Invitation(
        invited.token, f"echo {shlex.quote(invited.token)} | p2pfs-node join --listen=HOST:PORT", invited.expires,
        invited.once, invited.address, note if is_loopback(invited.address) else "",
    )


def _forget_peer(call: ApiCall) -> ForgottenPeer:
    peer = next((it for it in call.ctx.node.peers() if it.id == call.path_arg), None)
    if peer is None:
        raise errors.NotFound(f"no member has the ID {call.path_arg[:80]!r}")
    if peer.state not in ("dead", "away"):
        raise errors.Refused(f"{peer.name} is {peer.state}: only a dead member can be forgotten; stop it first")
    lost = [f"The cluster will no longer wait for {peer.name}. What only that node holds is lost unless it returns."]
    lost += [f"{it[0].upper()}{it[1:]}." for it in call.ctx.node.forget_impact(peer.id).warnings]
    if (status := call.ctx.node.status()).verdict != "healthy":
        lost.append(f"Stored data is {status.verdict} now: {'; '.join(status.reasons[:3])}.")
    if not call.is_dry_run:
        call.ctx.node.forget(peer.id)
    return ForgottenPeer(peer.id, peer.name, lost, call.is_dry_run)


def _forget_disk(call: ApiCall) -> ForgottenDisk:
    if not call.is_dry_run:
        call.ctx.node.forget_disk(call.path_arg)
        return ForgottenDisk(None, False)
    try:
        impact = call.ctx.node.forget_disk_impact(call.path_arg)
    except (errors.Unready, errors.Corrupt, errors.NoSpace, errors.Busy) as error:  # as in `p2pfs-cli disk forget`
        impact = Impact([f"what this may lose cannot be determined: {error}"], None, [], 0)
    return ForgottenDisk(impact, True)


ROUTES = (
    Route("GET", "status", READ, lambda call: call.ctx.node.status(),
          "cluster health (lost, at-risk or under-replicated blocks) and repair progress", Status),
    Route("GET", "peers", READ, lambda call: call.ctx.node.peers(), "every member of the cluster", list[Peer]),
    Route("GET", "transfers", READ, lambda call: call.ctx.node.transfers(),
          "uploads and downloads in progress on this node", list[Transfer]),
    Route("GET", "cluster", READ, _overview, "the nodes with their disks, and the Raft leader", ClusterOverview),
    Route("GET", "usage", READ, lambda call: call.ctx.node.transport.call(USAGE, None),
          "totals, the used space over time, and when the cluster will be full", ClusterUsage),
    Route("GET", "activity", READ, lambda call: call.ctx.node.transport.call(HISTORY, None),
          "this node's last failures, repairs, scrubs and alerts", Events),
    Route("GET", "doctor", READ, _doctor, "check all nodes, and list the findings with advice", Diagnosis),
    Route("POST", "audit", ADMINISTER, _audit, "start an audit: compare the node's disk with the live set", Audited,
          (NODE,), status=202),
    Route("POST", "scrub", ADMINISTER, _scrub, "start a scrub: re-read and verify all of the node's blocks", Scrubbed,
          (NODE,), status=202),
    Route("GET", "drain", READ, _get_drain, "the progress of this node's drain", DrainState, (NODE,)),
    Route("POST", "drain", ADMINISTER, _drain, "start moving this node's data to the other nodes", DrainState,
          (NODE, DRY_RUN)),
    Route("DELETE", "drain", ADMINISTER, _cancel_drain, "cancel this node's drain", DrainState, (NODE,)),
    Route("POST", "invitations", ADMINISTER, _invite, "invite machines to join the cluster", Invitation, status=201,
          json_body=NewInvitation),
    Route("DELETE", "peers/{id}", ADMINISTER, _forget_peer, "forget a dead member", ForgottenPeer, (DRY_RUN,)),
    Route("POST", "disks/{id}/drain", ADMINISTER, lambda call: call.ctx.node.drain_disk(call.path_arg),
          "start moving a disk's blocks to this node's other disks", DiskChange),
    Route("DELETE", "disks/{id}/drain", ADMINISTER, lambda call: call.ctx.node.drain_disk(call.path_arg, cancel=True),
          "cancel a disk's drain, and use it again", DiskChange),
    Route("DELETE", "disks/{id}", ADMINISTER, _forget_disk, "forget a drained, failed or missing disk of this node",
          ForgottenDisk, (DRY_RUN,)),
)
