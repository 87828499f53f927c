"""Handles the requests with which members find, store and read blocks, also those of stripes.

See docs/internals/PROTOCOL.md.
"""

from __future__ import annotations

import contextlib
from collections.abc import Sequence

from p2pfs import errors
from p2pfs.content.slots import Slots, read_local
from p2pfs.disks.blocks import direct_io
from p2pfs.disks.set.stripe_disks import Placed, StripeBlock
from p2pfs.formats.ipld.cid import CID
from p2pfs.formats.redundancy import is_map_cid
from p2pfs.formats.stripes.stripe_map import MAX_STRIPES, MapBlock, cuts_in, encode
from p2pfs.net.server import Session
from p2pfs.node.services import Services
from p2pfs.protocol import block_batch, stripe_messages, wire
from p2pfs.protocol.wire import Line

MAX_HAVE_CIDS = 4096
"""Maximum number of CIDs in one HAVE."""
QUICK_MAP_BYTES = 4096
"""Decoding this takes less time than starting a job."""
BUFFER_WAIT_S = 10.0
"""How long a PUT or GET waits for a buffer: longer than a full disk queue takes, shorter than the caller's timeout."""
LATER_WAIT_S = 2.0
"""The same once some blocks of a request are stored, so that an impatient caller still learns of them."""


def have(services: Services, session: Session, line: Line) -> None:
    """HAVE: respond with `1` or `0` for each block, depending on whether this node has it, or with its copies."""
    cids = block_batch.unpack_cids(session.body(), MAX_HAVE_CIDS)
    if line.args[0] == "count":
        session.reply(b"".join(b"%d" % min(9, it) for it in services.local.count_copies([it.multihash for it in cids])))
        return
    blocks, mode = [cid.multihash for cid in cids], line.args[0]
    if mode in ("index", "verify"):
        flags = [bool(disks) for disks in services.stripes.here.locate(blocks, mode)]
    else:
        flags = services.local.have(blocks, renew=mode == "renew")
    session.reply(bytes(b"01"[flag] for flag in flags))


def put(services: Services, session: Session, line: Line) -> None:
    """PUT: read a block from the socket into a buffer, and write it durably to disk."""
    services.local.await_recount(BUFFER_WAIT_S)
    with services.serve_buffers.share_for(session.quota_key).buffer(BUFFER_WAIT_S) as view, view[: line.length] as data:
        session.body_into(data)
        token = services.local.put(line.args[0].multihash, data)
        _note_cuts(services, line.args[0], data)
    session.reply(block_batch.format_outcome(token))


def get(services: Services, session: Session, line: Line) -> None:
    """GET, TAKE: return a block. GET verifies it here; the caller of TAKE does so itself, and then may send GET."""
    with services.serve_buffers.share_for(session.quota_key).buffer(BUFFER_WAIT_S) as view:
        length = services.local.read(line.args[0].multihash, view, skip_verify=line.verb.name == "TAKE")
        with view[:length] as data:
            session.reply(data)


def get_run(services: Services, session: Session, line: Line) -> None:
    """TAKES: like TAKE, for those of several blocks that are here and have at most the given sizes."""
    sized = stripe_messages.parse_blocks(line.args[0])
    with _slots_for(services, session, sized) as slots:
        wanted = [(cid.multihash, view) for (cid, _), view in zip(sized, slots.views, strict=False)]
        lengths = [it if isinstance(it, int) else 0 for it in read_local(services.local, wanted, [slots])]
        lengths += [0] * (len(sized) - len(lengths))
        blocks = [view[:length] for view, length in zip(slots.views, lengths, strict=False)]
        session.reply(b"".join(map(stripe_messages.LENGTH.pack, lengths)), *blocks)


def _slots_for(
    services: Services, session: Session, sized: Sequence[tuple[CID, int]], wait_s: float = BUFFER_WAIT_S
) -> contextlib.closing[Slots]:
    share = services.serve_buffers.share_for(session.quota_key)
    return contextlib.closing(Slots(share, [size for _, size in sized], wait_s))


def put_batch(services: Services, session: Session, line: Line) -> None:
    """PUTS: like PUT, for a batch of blocks that are synced together."""
    services.local.await_recount(BUFFER_WAIT_S)
    with services.serve_buffers.share_for(session.quota_key).buffer(BUFFER_WAIT_S) as view, view[: line.length] as data:
        session.body_into(data)
        blocks = block_batch.unpack(data, wire.MAX_BLOCK)
        contents = direct_io.align(view, line.length, [content for _, content in blocks])
        outcomes = services.local.put_many([(cid.multihash, it) for (cid, _), it in zip(blocks, contents, strict=True)])
        for (cid, _), content in zip(blocks, contents, strict=True):
            _note_cuts(services, cid, content)
    session.reply(block_batch.format_outcomes(outcomes))


def _note_cuts(services: Services, cid: CID, data: memoryview) -> None:
    """Every member is sent a new stripe map before its store is acknowledged."""
    if is_map_cid(cid):
        is_quick = len(data) <= QUICK_MAP_BYTES
        services.stripes.note_cuts(cuts_in(cid, data) if is_quick else services.local.run(cuts_in, cid, data))


def get_batch(services: Services, session: Session, line: Line) -> None:
    """GETS: return a batch of verified small blocks, omitting those that are missing or do not fit."""
    cids = block_batch.unpack_cids(session.body(), block_batch.MAX_BLOCKS_PER_BATCH)
    with services.serve_buffers.share_for(session.quota_key).buffer(BUFFER_WAIT_S) as view:
        results = services.local.read_small([cid.multihash for cid in cids], view)
    session.reply(block_batch.pack(
        (cid, data) for cid, data in zip(cids, results, strict=True) if isinstance(data, bytes)
    ))


def discard(services: Services, session: Session, line: Line) -> None:
    """DISCARD: roll back the blocks that a failed store wrote here."""
    blocks = block_batch.unpack_tokens(session.body())
    session.reply(b"%d" % services.local.discard([(cid.multihash, token) for cid, token in blocks]))


def stow(services: Services, session: Session, line: Line) -> None:
    """STOW: like PUT for each block of some stripes, on one disk that has none of its stripe's earlier blocks."""
    sized = stripe_messages.parse_blocks(line.args[0], line.length)
    groups = stripe_messages.parse_groups(line.args[1], len(sized))
    session.reply(stripe_messages.format_stowed(_place(services, session, sized, groups)))


def place(services: Services, session: Session, line: Line) -> None:
    """PLACE: like STOW, for one block. A node of 0.9.0 sends it until it has had a response to HELLO."""
    (placed,) = _place(services, session, [(line.args[0], line.length)], [stripe_messages.parse_earlier(line.args[1])])
    if isinstance(placed, errors.P2pfsError):
        raise placed
    session.reply(stripe_messages.format_placed(*placed))


def _place(
    services: Services, session: Session, sized: Sequence[tuple[CID, int]], groups: Sequence[Sequence[CID]]
) -> list[Placed | errors.P2pfsError]:
    """Read the blocks of the request's body and store them, as many at a time as fit into the buffers of a run."""
    services.local.await_recount(BUFFER_WAIT_S)
    outcomes: list[Placed | errors.P2pfsError] = []
    try:
        while (done := len(outcomes)) < len(sized):
            with _slots_for(services, session, sized[done:], LATER_WAIT_S if done else BUFFER_WAIT_S) as slots:
                session.body_into(*slots.views)
                blocks = [
                    StripeBlock(cid.multihash, view, [it.multihash for it in earlier])
                    for (cid, _), earlier, view in zip(sized[done:], groups[done:], slots.views, strict=False)
                ]
                outcomes += services.stripes.here.put_many(blocks, is_verified=False)
    except (errors.Busy, errors.NoSpace) as error:
        if not outcomes:
            raise
        session.skip_body()  # the caller needs the tokens so far, to roll those blocks back
        outcomes += [error] * (len(sized) - len(outcomes))
    return outcomes


def locate(services: Services, session: Session, line: Line) -> None:
    """LOCATE: respond with the disks that have each block, or with a map of those that are cut leaves."""
    body = session.body()
    cids = block_batch.unpack_cids(body, stripe_messages.MAX_LOCATED) if body else []
    if line.args[0] == "cuts":
        known = services.stripes.here.stripes_of([it.multihash for it in cids])
        session.reply(encode(MapBlock([it for row in known for it in row if it.cut][:MAX_STRIPES])).data)
        return
    locations = services.stripes.here.locate([cid.multihash for cid in cids], line.args[0])
    session.reply(stripe_messages.format_locations(locations))
