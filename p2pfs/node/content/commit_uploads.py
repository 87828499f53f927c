"""Protects the content of an upload or a copy until its row is committed."""

from __future__ import annotations

import contextlib
import itertools
import json
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any

from p2pfs import errors
from p2pfs.core.ipld.cid import CID
from p2pfs.core.ipld.multihash import Multihash
from p2pfs.core.meta.ledger import Txn
from p2pfs.core.redundancy import Coding, Redundancy
from p2pfs.core.stripes import stripe_map
from p2pfs.node.content.ingest_setup import new_ingest, open_ingest
from p2pfs.node.content.replicate_and_pin import ensure_quorum, find_incomplete
from p2pfs.node.meta.proposer import Outcome
from p2pfs.node.services import Services
from p2pfs.node.stripes.coded_ingest import CodedIngest
from p2pfs.node.transfer.block_leases import interval_s, lease_s
from p2pfs.node.transfer.uncommitted import Content, Upload
from p2pfs.store.age_clock import since_boot_s


def await_row(services: Services, fields: Mapping[str, Any], since: float, replicas: int) -> None:
    """Note content that was stored without a pin, by the fields of its receipt. Call this before its store ends."""
    services.replicator.uncommitted.add(Content.of(fields), since, replicas, services.cluster.order(0), writers=1)


def commit_change(services: Services, change: Txn, commit: Callable[[Txn], Outcome]) -> Outcome:
    """Like `commit_uploads` for one change, which may be a copy of an object.

    A copy renews no block, so only its source protects them. If that row has changed, they are confirmed first.
    """
    def attempt(it: Txn) -> Outcome:
        return commit_uploads(services, [it], lambda: [commit(it)])[0]

    source, change = change.source, change._replace(source=None)
    if source and (shared := {it for it in _contents(change) if it.cid == source.cid}):
        outcome = attempt(change._replace(seen=(*change.seen, (source.row_key, source.seq))))
        if outcome != source.row_key:
            return outcome
        for content in shared:
            confirm_content(services, content, services.config.cluster.replicas)
    return attempt(change)


def commit_uploads(services: Services, changes: Sequence[Txn], commit: Callable[[], list[Outcome]]) -> list[Outcome]:
    """Call `commit` for these changes. Raises TooFewNodes if an upload that they name has lost its copies meanwhile."""
    contents = [set(_contents(it)) if services.replicator.uncommitted else set() for it in changes]
    with committing(services, itertools.chain(*contents)) as committed:
        outcomes = commit()
        for named, outcome in zip(contents, outcomes, strict=True):
            committed += named if isinstance(outcome, int) else ()
    return outcomes


@contextlib.contextmanager
def committing(services: Services, contents: Iterable[Content]) -> Iterator[list[Content]]:
    """Protect the uploads of these contents during a `with` block, which adds those that it commits to the list.

    Their copies are confirmed before and after it, if they may have gone. Raises TooFewNodes.
    """
    uncommitted, grace_s = services.replicator.uncommitted, services.config.storage.gc_grace
    uploads: dict[Content, Upload] = {}
    with contextlib.ExitStack() as stack:
        lapsed = set()
        for content in contents:
            upload, has_counted = uncommitted.find(content)
            if upload is not None:
                uploads[content] = upload
                stack.enter_context(uncommitted.holding(upload.since) if has_counted else uncommitted.holding())
                lapsed.update([] if has_counted else [content])
        for content, upload in uploads.items():
            if content in lapsed or _is_outdated(services, upload, upload.ended_at + interval_s(grace_s)):
                uploads[content] = confirm_content(services, content, upload.replicas)
            _check_after_disk_loss(services, content, uploads[content])
        committed: list[Content] = []
        yield committed
        for content in filter(uploads.__contains__, committed):
            # While this node was frozen or cut off, the others kept each copy only for a lease from its renewal.
            if _is_outdated(services, upload := uploads[content], upload.since + lease_s(grace_s)):
                uploads[content] = confirm_content(services, content, upload.replicas)
            _check_after_disk_loss(services, content, uploads[content])
            uncommitted.release(content)


def _contents(change: Txn) -> Iterator[Content]:
    for _, value in change.rows:
        if value and '"cid"' in value:
            with contextlib.suppress(ValueError, KeyError):
                yield Content.of(json.loads(value))


def _is_outdated(services: Services, upload: Upload, due_at: float) -> bool:
    """Return whether its leases are due, or a member may have left with its copies."""
    return since_boot_s() > due_at or upload.placement != services.cluster.order(0)


def _check_after_disk_loss(services: Services, content: Content, upload: Upload) -> None:
    """Raise TooFewNodes if that has made the content unreadable. Lost redundancy is left to repair."""
    if not services.cluster.disk_losses.any_since(upload.since):
        return
    if content.coding and (root := Coding.parse(content.coding).map):
        services.stripes.preload(root)
    if find_incomplete(services, [CID.parse(content.cid)]):
        raise _give_up(services, content)


def confirm_content(services: Services, content: Content, replicas: int) -> Upload:
    """Renew all blocks, and make them as durable as a store does. Return the upload as if it had just ended."""
    coding = Coding.parse(content.coding) if content.coding else None
    ingest = new_ingest(services, {}, coding.policy if coding and coding.map else Redundancy.of_replicas(replicas))
    striped, placement = set[Multihash](), services.cluster.order(0)
    try:
        with open_ingest(ingest):
            if coding and coding.map and isinstance(ingest, CodedIngest):
                services.stripes.preload(coding.map)
                ingest.confirm_map(coding.map)
                for cid, block in stripe_map.walk(services.fetcher.branch, [coding.map]):
                    striped.update(leaf for it in block.stripes for leaf in it.leaves)
                    ensure_quorum(services, ingest, [cid])
            blocks = services.reader.block_cids(CID.parse(content.cid))
            ensure_quorum(services, ingest, (it for it in blocks if it.multihash not in striped))
            return services.replicator.uncommitted.add(content, ingest.relied_since, replicas, placement, writers=0)
    except (errors.NotFound, errors.Unavailable, errors.Corrupt) as error:
        raise _give_up(services, content) from error


def _give_up(services: Services, content: Content) -> errors.TooFewNodes:
    # The change may have been about a damaged object with the same content, which must stay deletable.
    services.replicator.uncommitted.release(content)
    return errors.TooFewNodes("some blocks of this upload were lost before its commit; store it again")
