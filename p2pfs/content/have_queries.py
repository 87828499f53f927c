"""Asks several members in parallel which blocks they have, using HAVE with a separate list for each."""

import itertools
from collections.abc import Iterable, Mapping, Sequence, Sized

from p2pfs.cluster.cluster_view import Cluster, PeerResponses
from p2pfs.cluster.peer_client import HAVE_BATCH, PeerClient
from p2pfs.formats.ipld.cid import CID, RAW
from p2pfs.formats.ipld.multihash import Multihash

TIMEOUT_S = 60.0
"""The overall deadline for all requests."""
VERIFY_BATCH = 32
"""The blocks that a busy hard disk can read before a request times out."""


def query_have(
    cluster: Cluster, mode: str, queries: Mapping[str, Sequence[Multihash]]
) -> PeerResponses[set[Multihash]]:
    """Ask each member (by id) which of its list of blocks it has, in HAVE's `mode`. Failures are returned."""
    def ask(peer: PeerClient) -> set[Multihash]:
        blocks, present = queries[peer.member.id], set[Multihash]()
        for start in range(0, len(blocks), size):
            batch = blocks[start : start + size]
            present.update(itertools.compress(batch, peer.have(mode, [CID(RAW, block) for block in batch])))
        return present

    size, timeout_s = limits_for(mode, queries.values(), HAVE_BATCH, TIMEOUT_S)
    return cluster.ask_peers(ask, timeout_s, queries)


def limits_for(mode: str, queries: Iterable[Sized], size: int, timeout_s: float) -> tuple[int, float]:
    """Return the blocks in a request and the overall deadline: these, unless the members have to read the blocks."""
    if mode != "verify":
        return size, timeout_s
    return VERIFY_BATCH, timeout_s * (1 + max(map(len, queries), default=0) // VERIFY_BATCH)
