"""Handles COMPOSE, which concatenates stored files into one without copying their data."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Annotated, NamedTuple

from p2pfs import errors
from p2pfs.core.buckets.names import is_bucket_name
from p2pfs.core.content_coding import redundancy_fields
from p2pfs.core.ipld import dag
from p2pfs.core.ipld.balanced import BalancedLayout, DagLink
from p2pfs.core.ipld.cid import CID
from p2pfs.core.json_records import satisfies
from p2pfs.core.protocol import wire
from p2pfs.core.protocol.wire import Line
from p2pfs.core.redundancy import Coding, Redundancy
from p2pfs.core.stripes.allowance import PLANNED, TOLERATED
from p2pfs.core.stripes.pieces import MIN_LEAF_BYTES
from p2pfs.net.handler_session import Session
from p2pfs.node.content.bucket_parity import bucket_policy
from p2pfs.node.content.commit_uploads import await_row
from p2pfs.node.content.ingest_setup import new_ingest, run_ingest
from p2pfs.node.content.replicate_and_pin import renew_leases
from p2pfs.node.services import Services
from p2pfs.node.stripes.joined_map import JoinedMap

MAX_PARTS = 10_000


class _Request(NamedTuple):
    parts: list[tuple[CID, int]]
    codings: list[str | None] | None = None
    bucket: Annotated[str, satisfies(is_bucket_name, "a bucket's name")] | None = None


def compose(services: Services, session: Session, line: Line) -> None:
    """COMPOSE: build new branch blocks over the leaves of the parts.

    If every part but the last is a whole number of MiB, the result is the CID of the whole file. The caller must keep
    the parts live until something references the new root. The parts' stripe maps are joined, too.
    """
    parts, texts, bucket = wire.decode_body(_Request, session.body())
    if not 0 < len(parts) <= MAX_PARTS:
        raise errors.UsageError(f"COMPOSE requires 1 to {MAX_PARTS} parts")
    codings = [None] * len(parts) if texts is None else [None if it is None else Coding.parse(it) for it in texts]
    if len(codings) != len(parts):
        raise errors.ProtocolError("the codings of COMPOSE must be a list with one entry for each part")
    policy = bucket_policy(services, bucket) if bucket else Redundancy.of_replicas(services.config.cluster.replicas)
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
        if coding and services.stripes.may_cut and _has_costly_tail(policy, link.size, parts[-1][1], codings[-1]):
            coding = coding._replace(is_pending=True)
        ingest.join()
        renew_leases(services, ingest)
        receipt = {"cid": str(link.cid), "size": link.size, "blocks": leaves + ingest.blocks}
        receipt |= redundancy_fields(policy, coding)
        await_row(services, receipt, ingest.relied_since, policy.replicas)
    session.reply(wire.dump_json(receipt))


def _has_costly_tail(policy: Redundancy, size: int, last_size: int, last: Coding | None) -> bool:
    """Return whether the replicas of a last part that was too short for a stripe are worth a conversion."""
    if not policy.is_coded or (last and last.map) or not MIN_LEAF_BYTES < last_size < size:
        return False
    return last_size * (policy.replicas - policy.overhead) > (TOLERATED - PLANNED) * policy.overhead * size


def _leaves(services: Services, parts: list[tuple[CID, int]]) -> Iterator[DagLink]:
    for root, size in parts:
        if size and root.is_leaf:
            yield DagLink(root, size, size)
        elif size:
            for span in dag.spans(services.fetcher.branch, root, 0, size):
                yield DagLink(span.cid, span.length, span.length)
