"""Finds out which members have the blocks of a root, and whether those that none has can be rebuilt."""

from collections.abc import Callable, Iterator, Sequence, Set
from itertools import islice

from p2pfs import errors
from p2pfs.content.stripes.components import StripeStore
from p2pfs.formats.ipld import dag
from p2pfs.formats.ipld.cid import CID

BATCH_SIZE = 1024
"""Number of blocks in one query to all members."""


def find_incomplete(
    stripes: StripeStore, roots: list[CID], check: Callable[[], None] = lambda: None, mode: str = "check"
) -> dict[CID, str]:
    """Return the roots that cannot be read, each with the reason. This renews no lease. `check` may raise to stop."""
    incomplete: dict[CID, str] = {}
    for _ in locate_roots(stripes, roots, incomplete, mode):
        check()
    return incomplete


def locate_roots(
    stripes: StripeStore, roots: list[CID], incomplete: dict[CID, str], mode: str
) -> Iterator[list[tuple[dag.WalkedBlock, set[str]]]]:
    """Yield batches of blocks with their holders. A root that lacks one is added to `incomplete`, and given up."""
    def walk_all() -> Iterator[tuple[CID, dag.WalkedBlock]]:
        for root in roots:
            try:
                for node in dag.walk(stripes.fetcher.branch, root):
                    if root in incomplete:
                        break
                    yield root, node
            except (errors.NotFound, errors.Unavailable, errors.Corrupt, errors.Malformed) as error:
                incomplete[root] = str(error)[:300]

    blocks = walk_all()
    while batch := list(islice(blocks, BATCH_SIZE)):
        holder_sets, missing = find_blocks(stripes, [node.cid for _, node in batch], mode)
        located = []
        for (root, node), holders in zip(batch, holder_sets, strict=True):
            if not holders and node.cid in missing:
                incomplete.setdefault(root, f"block {node.cid} is on no reachable node")
            elif root not in incomplete:
                located.append((node, holders))
        yield located


def find_blocks(
    stripes: StripeStore, cids: Sequence[CID], mode: str = "renew", among: Set[str] | None = None
) -> tuple[list[set[str]], list[CID]]:
    """Return the holders of each block, and those that can be neither read nor rebuilt. `renew` renews their leases.

    Of the other members, only those `among` these are asked.
    """
    holder_sets, _ = stripes.fetcher.holders(list(cids), mode, among)
    absent = [cid for cid, holders in zip(cids, holder_sets, strict=True) if not holders]
    if not absent:
        return holder_sets, absent
    reader, blocks = stripes.reader, [it.multihash for it in absent]
    rebuildable = reader.rebuildable(blocks, mode, among)
    if unknown := [it for it in blocks if it not in rebuildable]:
        stripes.loader.await_index()
        rebuildable |= reader.rebuildable(unknown, mode, among)
    return holder_sets, [cid for cid in absent if cid.multihash not in rebuildable]
