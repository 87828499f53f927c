"""Tests which copies on another member's disks allow a node to remove its own."""

from __future__ import annotations

import functools
from types import SimpleNamespace
from typing import Any, cast

import pytest

from p2pfs import errors
from p2pfs.core.ipld.multihash import SHA2_256, multihash
from p2pfs.node.disks.disk_remote_copies import count_remote_copies
from p2pfs.node.members.cluster_view import Cluster

BLOCK = multihash(SHA2_256, b"block")


@pytest.mark.parametrize(("order", "held", "counted"), [
    (("peer", "me"), 2, 2), (("peer", "me"), 1, 1), (("peer", "me"), 0, 0), (("peer", "me"), 3, 2),
    (("me", "peer"), 2, 1), (("peer", "me"), None, 1),
])
def test_only_copies_that_belong_on_the_peer_count(order: tuple[str, ...], held: int | None, counted: int) -> None:
    def count_copies(cids: object) -> list[int]:
        if held is None:
            raise errors.ProtocolError("an older version does not know this mode")
        return [held]

    member = SimpleNamespace(id="peer", disks=3)
    peer = SimpleNamespace(member=member, have=lambda mode, cids: [held != 0], count_copies=count_copies)
    cluster = SimpleNamespace(
        id="me", ranks=lambda shard: order, order=lambda shard: order, quorum=lambda replicas: 2, name_of=str,
        members=lambda: [member], peer=lambda id: peer,
    )
    cluster.ask_peers = functools.partial(Cluster.ask_peers, cast(Any, cluster))
    assert count_remote_copies(cast(Any, cluster), [BLOCK], 3)[BLOCK] == counted
