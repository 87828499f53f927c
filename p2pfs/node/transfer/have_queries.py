"""Asks several members in parallel which blocks they have, using HAVE with a separate list for each."""

from __future__ import annotations

import itertools
from collections.abc import Mapping, Sequence

from p2pfs.core.ipld.cid import CID, RAW
from p2pfs.core.ipld.multihash import Multihash
from p2pfs.node.members.cluster_view import Cluster, PeerResponses
from p2pfs.node.members.peer_client import HAVE_BATCH, PeerClient

TIMEOUT_S = 60.0
"""The overall deadline for all requests."""


def query_have(
    cluster: Cluster, mode: str, queries: Mapping[str, Sequence[Multihash]]
) -> PeerResponses[set[Multihash]]:
    """Ask each member (by id) which of its list of blocks it has, in HAVE's `mode`. Failures are returned."""
    def ask(peer: PeerClient) -> set[Multihash]:
        blocks, present = queries[peer.member.id], set[Multihash]()
        for start in range(0, len(blocks), HAVE_BATCH):
            batch = blocks[start : start + HAVE_BATCH]
            present.update(itertools.compress(batch, peer.have(mode, [CID(RAW, block) for block in batch])))
        return present

    return cluster.ask_peers(ask, TIMEOUT_S, queries)
