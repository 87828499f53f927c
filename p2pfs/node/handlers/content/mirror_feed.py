"""Handles FOLLOW and PULL, the only requests that a mirror may send to its source."""

from __future__ import annotations

import bisect
from contextlib import closing

from p2pfs import errors
from p2pfs.content.reading.read_ahead import ReadAhead
from p2pfs.mirror.messages import FRAME, MAX_PULLED, Follow, Page
from p2pfs.net.handler_session import Session
from p2pfs.net.pacing.sending import Chunks
from p2pfs.node.handlers.responses import send_parts
from p2pfs.node.mirror import feed
from p2pfs.node.services import Services
from p2pfs.protocol import block_batch, wire
from p2pfs.protocol.wire import Line


def follow(services: Services, session: Session, line: Line) -> None:
    """FOLLOW: return a page of rows, or take a mirror's report."""
    request, page = wire.decode_body(Follow, session.body()), Page()
    row_keys = [row.row_key for row in request.keys]
    if request.do == "head":
        page = feed.head(services)
    elif request.do == "changes":
        page = feed.changes(services, request.cursor)
    elif request.do == "lookup":
        page = feed.lookup(services, row_keys)
    elif request.do == "report":
        feed.record_report(services, session.peer.name, session.peer.id or "", request.lag_ms, request.coverage)
    elif len(row_keys) == 1:
        page = feed.scan(services, row_keys[0], request.knows_notes)
    else:
        raise errors.ProtocolError("a scan starts after one key")
    session.reply(wire.dump_json(page._asdict()))


def pull(services: Services, session: Session, line: Line) -> None:
    """PULL: stream verified blocks, each after its length. An error concerns the first block that was not sent."""
    cids, offsets = block_batch.unpack_cids(session.body(), MAX_PULLED), [0]

    def chunks(sent: int, ahead: ReadAhead) -> Chunks:
        first = bisect.bisect(offsets, sent) - 1
        del offsets[first + 1 :]
        with closing(services.reader.in_order(cids[first:], ahead)) as blocks:
            for _, data in blocks:
                skip, header = max(0, sent - offsets[-1]), FRAME.pack(len(data))
                offsets.append(offsets[-1] + FRAME.size + len(data))
                if len(data) <= wire.MAX_SMALL:
                    yield (header + data)[skip:]
                else:
                    yield header[skip:]
                    yield data[max(0, skip - FRAME.size) :]

    send_parts(services, session, chunks)
    session.reply()
