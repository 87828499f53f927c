"""Counts the copies of blocks on the other members' disks, so that this node can remove its surplus ones."""

from __future__ import annotations

import collections
import contextlib
from collections.abc import Iterable

from p2pfs import errors
from p2pfs.core.ipld.cid import CID, RAW
from p2pfs.core.ipld.multihash import Multihash, shard_of
from p2pfs.core.placement import copies_on_member
from p2pfs.node.members.cluster_view import Cluster
from p2pfs.node.members.peer_client import HAVE_BATCH
from p2pfs.node.transfer.have_queries import query_have


def count_remote_copies(cluster: Cluster, blocks: Iterable[Multihash], replicas: int) -> collections.Counter[Multihash]:
    """Return the copies that other members confirm, for each block.

    A member's surplus copies do not count: two members could otherwise each remove theirs because of the other's.
    """
    queries: dict[str, list[Multihash]] = collections.defaultdict(list)
    for block in blocks:
        for id in [id for id in cluster.ranks(shard_of(block)) if id != cluster.id][:replicas]:
            queries[id].append(block)
    copies: collections.Counter[Multihash] = collections.Counter()
    for id, present in query_have(cluster, "check", queries).results.items() if queries else ():
        copies.update(present)
        copies.update(_further_copies(cluster, id, present, replicas))
    return copies


def _further_copies(cluster: Cluster, id: str, blocks: Iterable[Multihash], replicas: int) -> dict[Multihash, int]:
    """Return a member's copies beyond the first. There are none if it fails, or is too old to count them."""
    members, disks = cluster.quorum(replicas), next((it.disks for it in cluster.members() if it.id == id), 0)
    wanted = {
        block: min(disks, copies_on_member(replicas, members, order.index(id)))
        for block in blocks if id in (order := cluster.order(shard_of(block)))
    }
    asked = [block for block, count in wanted.items() if count > 1]
    further: dict[Multihash, int] = {}
    with contextlib.suppress(errors.P2pfsError):  # the surplus copies stay, and are planned again later
        for start in range(0, len(asked), HAVE_BATCH):
            batch = asked[start : start + HAVE_BATCH]
            counts = cluster.peer(id).count_copies([CID(RAW, block) for block in batch])
            further |= {block: min(count, wanted[block]) - 1 for block, count in zip(batch, counts, strict=True)}
    return further
