"""Asks several members in parallel which blocks they have, using HAVE with a separate list for each."""

from __future__ import annotations

import itertools
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from p2pfs import errors, green
from p2pfs.core.ipld.cid import CID, RAW
from p2pfs.core.ipld.multihash import Multihash
from p2pfs.node.members.cluster import Cluster
from p2pfs.node.members.peer import HAVE_BATCH

ASK_S = 60.0
"""The overall deadline for all requests."""


class HaveResponses(NamedTuple):
    """The results of `ask`, by member id."""

    having: dict[str, set[Multihash]]
    """Which of the requested blocks each member reports having."""
    silent: dict[str, errors.P2pfsError]
    """The error of each member that did not answer all its requests."""


def ask(cluster: Cluster, mode: str, questions: Mapping[str, Sequence[Multihash]]) -> HaveResponses:
    """Ask each member (by id) about its list of blocks, in HAVE's `mode`. Failures are returned, not raised."""
    answers = HaveResponses({}, {id: errors.DeadlinePassed(f"no answer within {ASK_S:g} s") for id in questions})

    def ask_one(id: str, blocks: Sequence[Multihash]) -> None:
        having: set[Multihash] = set()
        try:
            peer = cluster.peer(id)
            for start in range(0, len(blocks), HAVE_BATCH):
                batch = blocks[start : start + HAVE_BATCH]
                flags = peer.have(mode, [CID(RAW, block) for block in batch])
                having.update(itertools.compress(batch, flags))
        except errors.P2pfsError as error:
            answers.silent[id] = error
            return
        answers.having[id] = having
        del answers.silent[id]

    group = green.Group("ask")
    try:
        for id, blocks in questions.items():
            group.spawn(cluster.name_of(id), ask_one, id, blocks)
        group.join(ASK_S)
    finally:
        group.close()
    return answers
