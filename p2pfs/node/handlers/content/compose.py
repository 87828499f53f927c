"""Handles COMPOSE, which concatenates stored files into one without copying their data."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from p2pfs import errors
from p2pfs.core.buckets.names import is_bucket_name
from p2pfs.core.content_coding import redundancy_fields
from p2pfs.core.ipld import dag
from p2pfs.core.ipld.balanced import BalancedLayout, DagLink
from p2pfs.core.ipld.cid import CID
from p2pfs.core.protocol import wire
from p2pfs.core.protocol.wire import Line
from p2pfs.core.redundancy import Coding, Redundancy
from p2pfs.net.handler_session import Session
from p2pfs.node.content.bucket_parity import bucket_policy
from p2pfs.node.content.ingest_setup import new_ingest, run_ingest
from p2pfs.node.services import Services
from p2pfs.node.stripes.joined_map import JoinedMap

MAX_PARTS = 10_000


def compose(services: Services, session: Session, line: Line) -> None:
    """COMPOSE: build new branch blocks over the leaves of the parts.

    If every part but the last is a whole number of MiB, the result is the CID of the whole file. The caller must keep
    the parts live until something references the new root. The parts' stripe maps are joined, too.
    """
    request = wire.parse_json(session.body(), dict)
    parts = _parse_parts(request.get("parts"))
    codings = _parse_codings(request.get("codings", [None] * len(parts)), len(parts))
    policy = _policy(services, request.get("bucket"))
    ingest = new_ingest(services, {"replicas": policy.replicas})
    layout, leaves, joined = BalancedLayout(ingest.profile), 0, JoinedMap(ingest, policy)
    with run_ingest(session, ingest):
        for leaf in _leaves(services, parts):
            leaves += 1
            ingest.add_branches(layout.add(leaf))
            ingest.check()
        link, blocks = layout.finish()
        ingest.add_branches(blocks)
        for (root, _), coding in dict.fromkeys(zip(parts, codings, strict=True)):
            joined.add(root, coding)
        coding = joined.finish()
        ingest.join()
    session.reply(wire.dump_json({
        "cid": str(link.cid), "size": link.size, "blocks": leaves + ingest.blocks, **redundancy_fields(policy, coding),
    }))


def _policy(services: Services, bucket: object) -> Redundancy:
    if bucket is None:
        return Redundancy.of_replicas(services.config.cluster.replicas)
    if not isinstance(bucket, str) or not is_bucket_name(bucket):
        raise errors.ProtocolError("the bucket of COMPOSE must be a bucket's name")
    return bucket_policy(services, bucket)


def _parse_codings(codings: object, count: int) -> list[Coding | None]:
    if not isinstance(codings, list) or len(codings) != count:
        raise errors.ProtocolError("the codings of COMPOSE must be a list with one entry for each part")
    return [None if it is None else Coding.parse(it) for it in codings]


def _leaves(services: Services, parts: list[tuple[CID, int]]) -> Iterator[DagLink]:
    for root, size in parts:
        if size and root.is_leaf:
            yield DagLink(root, size, size)
        elif size:
            for span in dag.spans(services.fetcher.branch, root, 0, size):
                yield DagLink(span.cid, span.length, span.length)


def _parse_parts(parts: Any) -> list[tuple[CID, int]]:
    if not isinstance(parts, list) or not 0 < len(parts) <= MAX_PARTS:
        raise errors.UsageError(f"COMPOSE requires 1 to {MAX_PARTS} parts")
    try:
        return [(CID.parse(cid), int(size)) for cid, size in parts]
    except (TypeError, ValueError, AttributeError) as error:
        raise errors.ProtocolError(f"each part of COMPOSE must be a CID and a size: {str(error)[:80]}") from None
