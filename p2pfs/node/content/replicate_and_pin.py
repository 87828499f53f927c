"""Makes a store, import or restore durable before it is acknowledged: first the block replicas, then the pins."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import islice

from p2pfs import errors
from p2pfs.core.auth.rights import Right
from p2pfs.core.ipld import dag
from p2pfs.core.ipld.cid import CID
from p2pfs.core.meta.pins import Pin
from p2pfs.core.protocol.wire import MAX_BLOCK
from p2pfs.node.services import Services
from p2pfs.node.transfer.ingest import Ingest

BATCH_SIZE = 1024
"""Number of blocks in one query to all members."""


def ensure_replicated(services: Services, ingest: Ingest, root: CID) -> int:
    """Ensure that every block under `root` has a write quorum of replicas, and return the number of blocks.

    This is for roots whose blocks were not all just written. Under-replicated blocks are replicated; every block gets
    its lease renewed and becomes part of the ingest. An ingest with parity puts the large leaves into stripes
    instead. Raises NotFound or Unavailable if a block can be neither read nor rebuilt; also TooFewNodes, NoSpace.
    """
    blocks = 0
    nodes = services.reader.walk(root)
    while batch := list(islice(nodes, BATCH_SIZE)):
        holder_sets, missing = find_blocks(services, [node.cid for node in batch])
        if missing:
            raise (errors.Unavailable if services.cluster.may_hide_blocks else errors.NotFound)(
                f"{root} is not complete: {len(missing)} blocks or more are missing, the first is {missing[0]}; "
                "the existing blocks are kept, but the root is not pinned"
            )
        _include(services, ingest, zip(batch, holder_sets, strict=True))
        blocks += len(batch)
    return blocks


def ensure_all_replicated(services: Services, ingest: Ingest, roots: list[CID]) -> dict[CID, str]:
    """Like `ensure_replicated`, but batches the requests for many roots. Returns the incomplete roots, each with the
    reason.
    """
    incomplete: dict[CID, str] = {}
    for batch in _locate(services, roots, incomplete, "renew"):
        _include(services, ingest, batch)
    return incomplete


def ensure_quorum(services: Services, ingest: Ingest, cids: Iterable[CID]) -> None:
    """Renew these blocks, and replicate those that lack a write quorum. Raises NotFound, TooFewNodes, NoSpace."""
    stored = (it for it in cids if not it.is_identity)
    while batch := list(islice(stored, BATCH_SIZE)):
        _ensure_quorum(services, ingest, [*zip(batch, services.fetcher.holders(batch, "renew")[0], strict=True)])


def find_incomplete(
    services: Services, roots: list[CID], check: Callable[[], None] = lambda: None, mode: str = "check"
) -> dict[CID, str]:
    """Return the roots that cannot be read, each with the reason. This renews no lease. `check` may raise to stop."""
    incomplete: dict[CID, str] = {}
    for _ in _locate(services, roots, incomplete, mode):
        check()
    return incomplete


def _locate(
    services: Services, roots: list[CID], incomplete: dict[CID, str], mode: str
) -> Iterator[list[tuple[dag.WalkedBlock, set[str]]]]:
    """Yield batches of blocks with their holders. A root that lacks one is added to `incomplete`, and given up."""
    def walk_all() -> Iterator[tuple[CID, dag.WalkedBlock]]:
        for root in roots:
            try:
                for node in dag.walk(services.fetcher.branch, root):
                    if root in incomplete:
                        break
                    yield root, node
            except (errors.NotFound, errors.Unavailable, errors.Corrupt, errors.Malformed) as error:
                incomplete[root] = str(error)[:300]

    blocks = walk_all()
    while batch := list(islice(blocks, BATCH_SIZE)):
        holder_sets, missing = find_blocks(services, [node.cid for _, node in batch], mode)
        located = []
        for (root, node), holders in zip(batch, holder_sets, strict=True):
            if not holders and node.cid in missing:
                incomplete.setdefault(root, f"block {node.cid} is on no reachable node")
            elif root not in incomplete:
                located.append((node, holders))
        yield located


def find_blocks(services: Services, cids: Sequence[CID], mode: str = "renew") -> tuple[list[set[str]], list[CID]]:
    """Return the holders of each block, and those that can be neither read nor rebuilt. `renew` renews their leases."""
    holder_sets, _ = services.fetcher.holders(list(cids), mode)
    absent = [cid for cid, holders in zip(cids, holder_sets, strict=True) if not holders]
    if not absent or services.fetcher.stripes is None:
        return holder_sets, absent
    reader, blocks = services.stripes.reader, [it.multihash for it in absent]
    rebuildable = reader.rebuildable(blocks, mode)
    if unknown := [it for it in blocks if it not in rebuildable]:
        services.stripes.loader.await_index()
        rebuildable |= reader.rebuildable(unknown, mode)
    return holder_sets, [cid for cid in absent if cid.multihash not in rebuildable]


def _include(services: Services, ingest: Ingest, batch: Iterable[tuple[dag.WalkedBlock, set[str]]]) -> None:
    replicated = []
    for node, holders in batch:
        # The size of a root that is a leaf is not known without reading it.
        if ingest.is_striped(node.cid, node.size or MAX_BLOCK * (not node.cid.is_identity)):
            ingest.add_stored_leaf(node.cid)
        else:
            replicated.append((node.cid, holders))
    _ensure_quorum(services, ingest, replicated)


def _ensure_quorum(services: Services, ingest: Ingest, batch: Sequence[tuple[CID, set[str]]]) -> None:
    short = _on_too_few_disks(services, [cid for cid, _ in batch if not cid.is_identity])
    for cid, holders in batch:
        # As in a store, replicas on draining members do not count, because those members are leaving.
        replicas = len(holders.intersection(services.cluster.ranks(cid.shard)))
        if replicas < ingest.quorum or cid in short:
            _rereplicate(services, ingest, cid)
        else:
            ingest.add_existing(cid, replicas)
    ingest.join()


def _on_too_few_disks(services: Services, cids: list[CID]) -> set[CID]:
    """Return the blocks that lack the write quorum of a single machine, which counts disks."""
    if (quorum := min(services.disk_reports.quorum(), services.config.cluster.replicas)) == 1:
        return set()
    counts = services.local.count_copies([it.multihash for it in cids])
    return {cid for cid, count in zip(cids, counts, strict=True) if count < quorum}


def renew_leases(services: Services, ingest: Ingest) -> None:
    """Before pinning a long-running ingest, renew its leases and re-replicate blocks that have lost replicas.

    Raises TooFewNodes if no reachable member has a block or it cannot get enough replicas; also NoSpace.
    """
    ingest.renew(lambda cid: _rereplicate(services, ingest, cid))
    ingest.join()


def _rereplicate(services: Services, ingest: Ingest, cid: CID) -> None:
    view = ingest.buffer()

    def copy() -> None:
        try:
            length = services.fetcher.block(cid, view)
            with view[:length] as block:
                ingest.replicate(cid, block)
        finally:
            ingest.buffers.release(view)

    ingest.spawn(f"copy-{cid}", copy)


def publish_pins(services: Services, ingest: Ingest, pins: list[Pin], rights: Right) -> None:
    """Publish the catalog records that make the content visible.

    `rights` holds the caller's rights. A caller who may not remove content may not lower its redundancy either, so
    existing pins then keep theirs.

    Raises TooFewNodes if too few nodes stored the records durably. Nothing is rolled back in that case: a tombstone
    would also remove what others stored earlier under the same key, which this node may never have seen.
    """
    replicated_catalog = services.replicated_catalog
    # Take the timestamp now, however long replication took: peers that synchronized with this node in the meantime have
    # not seen these pins (docs/internals/CATALOG.md).
    may_lower = Right.ADMINISTER in rights
    if coding := ingest.coding:
        pins = [pin._replace(coding=coding, replicas=coding.policy.replicas) for pin in pins]
    pins = replicated_catalog.superseding([pin._replace(stamp=replicated_catalog.stamp()) for pin in pins], may_lower)
    # From here on, another node may have the pins even if something fails.
    ingest.commit()
    holders = replicated_catalog.publish(pins, ingest.quorum)
    if len(holders) >= ingest.quorum:
        ingest.recheck()  # now, because the caller may go on to remove older versions
        return
    roots = ", ".join(sorted({str(pin.cid) for pin in pins}))
    others = ingest.quorum - (not services.cluster.is_draining)
    where = f" ({services.cluster.names(holders)}: it stays there)" if holders else ""
    raise errors.TooFewNodes(
        f"every block of {roots} is stored, but only {len(holders)} of the {others} other nodes needed took its "
        f"pin{where}; try again, nothing is sent twice"
    )
