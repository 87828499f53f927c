"""The API's routes for the cluster: its health, its members and their maintenance."""

from __future__ import annotations

from p2pfs.client.answers import Peer, Transfer
from p2pfs.client.reports import Audited, Scrubbed, Status
from p2pfs.core.auth.rights import Right
from p2pfs.gateway.api.route_types import Route

READ, ADMINISTER = Right.READ, Right.ADMINISTER

ROUTES = (
    Route(
        "GET",
        "status",
        READ,
        lambda call: call.ctx.node.status(),
        "cluster health (lost, at-risk or under-replicated blocks) and repair progress",
        Status,
    ),
    Route("GET", "peers", READ, lambda call: call.ctx.node.peers(), "every member of the cluster", list[Peer]),
    Route(
        "GET",
        "transfers",
        READ,
        lambda call: call.ctx.node.transfers(),
        "uploads and downloads in progress on this node",
        list[Transfer],
    ),
    Route(
        "POST",
        "audit",
        ADMINISTER,
        lambda call: call.ctx.node.audit(),
        "start an audit: compare the node's disk with the live set",
        Audited,
        status=202,
    ),
    Route(
        "POST",
        "scrub",
        ADMINISTER,
        lambda call: call.ctx.node.scrub(),
        "start a scrub: re-read and verify all of the node's blocks",
        Scrubbed,
        status=202,
    ),
)
