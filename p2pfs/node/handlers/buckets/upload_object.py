"""Handles UPLOAD, which lasts from the first byte of an object or a part to the commit of its row.

The commit comes over the same connection as the content. So when a gateway gives up or dies, the upload closes, and no
row can arrive for blocks that the node has stopped protecting.
"""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Iterator

from p2pfs import errors
from p2pfs.buckets.rows import ObjectContent
from p2pfs.buckets.uploads import Part, UploadRequest, Written
from p2pfs.content.stripes.joined_map import JoinedMap
from p2pfs.content.stripes.rules.allowance import PLANNED, TOLERATED
from p2pfs.content.upload import Content, Upload
from p2pfs.formats.ipld import dag
from p2pfs.formats.ipld.balanced import BalancedLayout, DagLink
from p2pfs.formats.json_records import encode
from p2pfs.formats.redundancy import Coding, Redundancy
from p2pfs.formats.stripes.pieces import MIN_LEAF_BYTES
from p2pfs.ledger.rows import RowKey, Txn
from p2pfs.net.handler_session import Session
from p2pfs.node.content.redundancy_policy import bucket_policy
from p2pfs.node.content.store_records import RecordParser, ingest_progress, new_intake, reading_own_blocks
from p2pfs.node.services import Services
from p2pfs.protocol import wire
from p2pfs.protocol.wire import Line


def upload_object(services: Services, session: Session, line: Line) -> None:
    """UPLOAD: write the content, describe it to the gateway, and try its transactions until one is committed."""
    request = wire.decode_body(UploadRequest, session.body())
    upload = services.uploads.open_upload(
        bucket_policy(services, request.bucket), has_stripes=not request.parts, chunker=request.chunker,
        is_one_of_many=not request.parts,
    )
    with contextlib.ExitStack() as until_commit:
        with ingest_progress(session, upload.ingest):
            until_commit.enter_context(upload)
            if request.parts:
                written = _compose(services, upload, request.parts)
            else:
                written = _receive(services, session, upload, request.md5)
        session.part(wire.dump_json(encode(written)))
        while True:
            change = _read_commit(session)
            outcome = upload.commit(functools.partial(services.proposer.commit, change))
            if not isinstance(outcome, RowKey):
                break
            session.part(wire.dump_json(outcome))
    session.reply(wire.dump_json({"outcome": outcome}))


def _read_commit(session: Session) -> Txn:
    if (record := session.next_record()).verb.name != "COMMIT":
        raise errors.ProtocolError(f"{record.verb.name} is not allowed here")
    # A copy that has uploaded its content again does not depend on its source.
    return Txn.from_wire(wire.parse_json(session.record_body(record), dict))._replace(source=None)


def _receive(services: Services, session: Session, upload: Upload, wants_md5: bool) -> Written:
    services.uploads.check_disk()
    ingest = upload.ingest
    parser = RecordParser(session, ingest, new_intake(services, session, ingest), False, wants_md5)
    with reading_own_blocks():
        link, _ = parser.read()
        upload.finish()
    replicas = upload.policy.replicas if upload.coding else ingest.min_replicas
    content = ObjectContent(str(link.cid), ingest.bytes, ingest.blocks, replicas, str(upload.coding or ""))
    return Written(content, parser.checksums)


def _compose(services: Services, upload: Upload, parts: list[Part]) -> Written:
    """Build new branches over the leaves of the parts, and join their stripe maps. No data is copied.

    If every part but the last is a whole number of MiB, the result is the CID of the whole file.
    """
    ingest, policy = upload.ingest, upload.policy
    layout, leaves, joined = BalancedLayout(ingest.profile), 0, JoinedMap(ingest, policy)
    for leaf in _leaves(services, parts):
        leaves += 1
        ingest.add_branches(layout.add(leaf))
        ingest.check()
    link, blocks = layout.finish()
    ingest.add_branches(blocks)
    for part in dict.fromkeys(parts):
        joined.add(part.cid, _coding_of(part))
    coding = joined.finish()
    if coding and services.stripes.may_cut and _has_costly_tail(policy, link.size, parts[-1]):
        coding = coding._replace(is_pending=True)
    upload.finish()
    upload.borrow(Content(link.cid, coding))
    content = ObjectContent(str(link.cid), link.size, leaves + ingest.blocks, policy.replicas, str(coding or ""))
    return Written(content, {})


def _coding_of(part: Part) -> Coding | None:
    return Coding.parse(part.coding) if part.coding else None


def _has_costly_tail(policy: Redundancy, size: int, last: Part) -> bool:
    """Return whether the replicas of a last part that was too short for a stripe are worth a conversion."""
    coding = _coding_of(last)
    if not policy.is_coded or (coding and coding.map) or not MIN_LEAF_BYTES < last.size < size:
        return False
    return last.size * (policy.replicas - policy.overhead) > (TOLERATED - PLANNED) * policy.overhead * size


def _leaves(services: Services, parts: list[Part]) -> Iterator[DagLink]:
    for root, size, _ in parts:
        if size and root.is_leaf:
            yield DagLink(root, size, size)
        elif size:
            for span in dag.spans(services.fetcher.branch, root, 0, size):
                yield DagLink(span.cid, span.length, span.length)
