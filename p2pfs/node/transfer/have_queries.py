"""Asks several members in parallel which blocks they have, using HAVE with a separate list for each."""

from __future__ import annotations

import itertools
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from p2pfs import errors, green
from p2pfs.core.ipld.cid import CID, RAW
from p2pfs.core.ipld.multihash import Multihash
from p2pfs.node.members.cluster_view import Cluster
from p2pfs.node.members.peer_client import HAVE_BATCH

TIMEOUT_S = 60.0
"""The overall deadline for all requests."""


class HaveResponses(NamedTuple):
    """The results of `query_have`, by member id."""

    present: dict[str, set[Multihash]]
    """Which of the requested blocks each member reports having."""
    failures: dict[str, errors.P2pfsError]
    """The error of each member that did not answer all its requests."""


def query_have(cluster: Cluster, mode: str, queries: Mapping[str, Sequence[Multihash]]) -> HaveResponses:
    """Ask each member (by id) about its list of blocks, in HAVE's `mode`. Failures are returned, not raised."""
    responses = HaveResponses({}, {id: errors.DeadlinePassed(f"no answer within {TIMEOUT_S:g} s") for id in queries})

    def query_one(id: str, blocks: Sequence[Multihash]) -> None:
        present: set[Multihash] = set()
        try:
            peer = cluster.peer(id)
            for start in range(0, len(blocks), HAVE_BATCH):
                batch = blocks[start : start + HAVE_BATCH]
                flags = peer.have(mode, [CID(RAW, block) for block in batch])
                present.update(itertools.compress(batch, flags))
        except errors.P2pfsError as error:
            responses.failures[id] = error
            return
        responses.present[id] = present
        del responses.failures[id]

    group = green.Group("have")
    try:
        for id, blocks in queries.items():
            group.spawn(cluster.name_of(id), query_one, id, blocks)
        group.join(TIMEOUT_S)
    finally:
        group.close()
    return responses
