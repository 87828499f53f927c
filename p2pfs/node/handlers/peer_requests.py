"""Handles the requests that members send to each other (docs/PROTOCOL.md section 4)."""

from __future__ import annotations

import time

from p2pfs import errors, green
from p2pfs.core.meta.pins import PARTITIONS, split_digests
from p2pfs.core.protocol import block_batch, wire
from p2pfs.core.protocol.wire import Line
from p2pfs.net.framed_socket import Stream
from p2pfs.net.server import Session
from p2pfs.node.handlers.health import node_health
from p2pfs.node.handlers.services import Services
from p2pfs.node.meta import catalog_snapshot
from p2pfs.node.meta.anti_entropy import format_digests
from p2pfs.node.meta.replicated_catalog import BATCH
from p2pfs.store.blocks import direct_io

MAX_HAVE_CIDS = 4096
"""Maximum number of CIDs in one HAVE."""
BUFFER_WAIT_S = 10.0
"""How long a PUT or GET waits for a buffer: longer than a full disk queue takes, shorter than the caller's timeout."""


def member_id(session: Session) -> str:
    """Return the caller's ID as authenticated by TLS. Only members may send these verbs."""
    assert session.peer.id is not None, "the listener was checked earlier"
    return session.peer.id


def hello(services: Services, session: Session, line: Line) -> None:
    """HELLO: check that the caller speaks our protocol version and that its ID matches its certificate."""
    version, id, _, _ = line.args
    if version != wire.VERSION:
        raise errors.ProtocolError(f"this node speaks {wire.VERSION}, not {version[:40]}")
    if session.peer.kind == "member" and id != session.peer.id:
        raise errors.IdentityRefused(f"HELLO says {id[:64]}, the certificate says {session.peer.id}")
    caller = services.caller
    session.reply(wire.dump_json({
        "version": wire.VERSION, "id": caller.id, "instance": caller.instance,
        "time_ms": int(time.time() * 1000), "name": caller.name, "batches_any_size": True,
    }))


def ping(services: Services, session: Session, line: Line) -> None:
    """PING: merge the caller's broadcasts, and respond with ours."""
    caller = services.gossip.receive(session.body(), member_id(session))
    session.reply(services.gossip.encode_updates(caller))


def pingreq(services: Services, session: Session, line: Line) -> None:
    """PINGREQ: probe a member on behalf of the caller."""
    peer = services.cluster.peer(line.args[0])
    try:
        services.gossip.ping(peer, services.cluster.membership.probe_timeout_s)
    except errors.P2pfsError as error:
        # Do not pass the target's error on unchanged: the caller would take it for a fault of this node.
        raise errors.NotFound(f"no answer: {error}") from None
    session.reply()


def reverse_dial(services: Services, session: Session, line: Line) -> None:
    """LEND: accept this connection for requests to the caller. Responds when it is needed, or after a timeout."""
    def reverse() -> Stream:
        session.reply(wire.dump_json({"is_taken": True}))
        return session.reverse()

    session.is_reversed = True
    if not services.cluster.peer(member_id(session)).reverse.offer(reverse):
        session.reply(wire.dump_json({"is_taken": False}))


def members(services: Services, session: Session, line: Line) -> None:
    """MEMBERS: merge the caller's membership table, and respond with ours."""
    services.gossip.receive_table(session.body(), member_id(session))
    session.reply(services.gossip.encode_table())


def have(services: Services, session: Session, line: Line) -> None:
    """HAVE: respond with `1` or `0` for each block, depending on whether this node has it, or with its copies."""
    cids = block_batch.unpack_cids(session.body(), MAX_HAVE_CIDS)
    if line.args[0] == "count":
        session.reply(b"".join(b"%d" % min(9, it) for it in services.local.count_copies([it.multihash for it in cids])))
        return
    flags = services.local.have([cid.multihash for cid in cids], renew=line.args[0] == "renew")
    session.reply(bytes(b"01"[flag] for flag in flags))


def put(services: Services, session: Session, line: Line) -> None:
    """PUT: read a block from the socket into a buffer, and write it durably to disk."""
    services.local.await_recount(BUFFER_WAIT_S)
    with services.serve_buffers.share_for(session.quota_key).buffer(BUFFER_WAIT_S) as view, view[: line.length] as data:
        session.body_into(data)
        token = services.local.put(line.args[0].multihash, data)
    session.reply(block_batch.format_outcome(token))


def get(services: Services, session: Session, line: Line) -> None:
    """GET: return a block after verifying its hash."""
    with services.serve_buffers.share_for(session.quota_key).buffer(BUFFER_WAIT_S) as view:
        length = services.local.read(line.args[0].multihash, view)
        with view[:length] as data:
            session.reply(data)


def get_unverified(services: Services, session: Session, line: Line) -> None:
    """TAKE: return a block for the caller to verify. On a mismatch it sends GET, which checks the replica here."""
    with services.serve_buffers.share_for(session.quota_key).buffer(BUFFER_WAIT_S) as view:
        length = services.local.read(line.args[0].multihash, view, skip_verify=True)
        with view[:length] as data:
            session.reply(data)


def put_batch(services: Services, session: Session, line: Line) -> None:
    """PUTS: like PUT, for a batch of blocks that are synced together."""
    services.local.await_recount(BUFFER_WAIT_S)
    with services.serve_buffers.share_for(session.quota_key).buffer(BUFFER_WAIT_S) as view, view[: line.length] as data:
        session.body_into(data)
        blocks = block_batch.unpack(data, wire.MAX_BLOCK)
        contents = direct_io.align(view, line.length, [content for _, content in blocks])
        outcomes = services.local.put_many([(cid.multihash, it) for (cid, _), it in zip(blocks, contents, strict=True)])
    session.reply(block_batch.format_outcomes(outcomes))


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


def pin(services: Services, session: Session, line: Line) -> None:
    """PIN: merge catalog records durably. An empty request asks for this node's watermarks and catalog size."""
    replicated_catalog = services.replicated_catalog
    records = replicated_catalog.parse_records(session.body())
    refused = sum(map(replicated_catalog.is_too_far_ahead, records))
    changed = replicated_catalog.merge_remote(records, member_id(session))
    full = replicated_catalog.count_rejected(records)
    response = {"changed": changed, "refused": refused, "full": full}
    if changed < len(records) and (tombstone := replicated_catalog.outranking_stamp(records)):
        response["outranked_by"] = tombstone
    anti_entropy = services.anti_entropy
    summary = {} if records else {
        "seen": anti_entropy.watermarks.snapshot(), "records": anti_entropy.snapshot.records,
        "takes_snapshot": anti_entropy.snapshot.is_possible,
    }
    session.reply(wire.dump_json(response | summary))


def digests(services: Services, session: Session, line: Line) -> None:
    """DIGESTS: return one line for each catalog partition."""
    session.reply(format_digests(services.replicated_catalog.run(services.replicated_catalog.catalog.digests)))


def partition(services: Services, session: Session, line: Line) -> None:
    """BUCKET: stream a catalog partition's records that the caller is missing, then list those only the caller has."""
    number = line.args[0]
    if number >= PARTITIONS:
        raise errors.ProtocolError(f"there is no bucket {number}")
    peer_digests = split_digests(session.body())
    records, peer_only = services.replicated_catalog.run(
        services.replicated_catalog.catalog.differences, number, peer_digests
    )
    for start in range(0, len(records), BATCH):
        session.part(wire.dump_json([record.to_wire() for record in records[start : start + BATCH]]))
        green.sleep(0)
    session.reply(b"".join(peer_only))


def catalog_page(services: Services, session: Session, line: Line) -> None:
    """CATALOG: stream a page of the catalog's records in key order, after the given record."""
    replicated_catalog = services.replicated_catalog
    last = next(iter(replicated_catalog.parse_records(session.body())), None)
    records_left, bytes_left = catalog_snapshot.PAGE_RECORDS, catalog_snapshot.PAGE_BYTES
    while records_left and bytes_left > 0:
        records = replicated_catalog.run(replicated_catalog.catalog.records_after, last, min(BATCH, records_left))
        if not records:
            break
        part = b"[%s]" % b",".join(record.to_bytes() for record in records)
        session.part(part)
        last, records_left, bytes_left = records[-1], records_left - len(records), bytes_left - len(part)
    session.reply()


def health(services: Services, session: Session, line: Line) -> None:
    """HEALTH: return this node's audit results."""
    lacks_records = services.replicated_catalog.run(services.replicated_catalog.catalog.lacks_records)
    extra = {
        "lacks_records": lacks_records, "missing_shards": services.audit.missing_shards,
        "oldest_store_s": services.replicator.oldest_store_s(),
    }
    session.reply(wire.dump_json(node_health(services).to_wire() | extra))
