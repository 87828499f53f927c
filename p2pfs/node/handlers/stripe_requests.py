"""Handles PLACE, PLACES and LOCATE, with which members store and find the blocks of stripes (docs/PROTOCOL.md)."""

from __future__ import annotations

import itertools

from p2pfs.core.protocol import block_batch, stripe_messages
from p2pfs.core.protocol.wire import Line
from p2pfs.net.server import Session
from p2pfs.node.handlers.peer_requests import BUFFER_WAIT_S
from p2pfs.node.handlers.services import Services


def place(services: Services, session: Session, line: Line) -> None:
    """PLACE: like PUT, on one disk that has none of the stripe's earlier blocks."""
    services.local.await_recount(BUFFER_WAIT_S)
    with services.serve_buffers.share_for(session.quota_key).buffer(BUFFER_WAIT_S) as view, view[: line.length] as data:
        session.body_into(data)
        earlier = [cid.multihash for cid in stripe_messages.parse_earlier(line.args[1])]
        placed = services.stripes.here.put(line.args[0].multihash, data, earlier, is_verified=False)
    session.reply(stripe_messages.format_placed(*placed))


def place_batch(services: Services, session: Session, line: Line) -> None:
    """PLACES: like PLACE, for several blocks that are hashed and synced together."""
    sized = stripe_messages.parse_blocks(line.args[0], line.length)
    services.local.await_recount(BUFFER_WAIT_S)
    with services.serve_buffers.share_for(session.quota_key).buffer(BUFFER_WAIT_S) as view:
        session.body_into(view[: line.length])
        ends = itertools.accumulate(size for _, size in sized)
        blocks = [(cid.multihash, view[end - size : end]) for (cid, size), end in zip(sized, ends, strict=True)]
        outcomes = services.stripes.here.put_many(blocks, is_verified=False)
    session.reply(block_batch.format_outcomes(outcomes))


def locate(services: Services, session: Session, line: Line) -> None:
    """LOCATE: respond with the disks that have each block."""
    body = session.body()
    cids = block_batch.unpack_cids(body, stripe_messages.MAX_LOCATED) if body else []
    locations = services.stripes.here.locate([cid.multihash for cid in cids], renew=line.args[0] == "renew")
    session.reply(stripe_messages.format_locations(locations))
