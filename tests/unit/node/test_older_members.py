"""Blocks with a hash function that an older member does not support are refused."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest

from p2pfs import errors
from p2pfs.core.ipld.cid import CID, RAW
from p2pfs.core.ipld.multihash import SHA2_512, multihash
from p2pfs.node.handlers.import_car import _check_members

BLOCK = CID(RAW, multihash(SHA2_512, b"x"))


def services(*answers: list[bool] | errors.P2pfsError) -> Any:
    """Return services for a cluster whose members give these responses to HAVE."""
    def peer(answer: list[bool] | errors.P2pfsError) -> Any:
        def have(mode: str, cids: list[CID]) -> list[bool]:
            assert (mode, cids) == ("check", [BLOCK])
            if isinstance(answer, errors.P2pfsError):
                raise answer
            return answer

        return SimpleNamespace(have=have, member=SimpleNamespace(name="old"))

    return SimpleNamespace(cluster=SimpleNamespace(live_peers=lambda: [peer(answer) for answer in answers]))


def test_blocks_of_a_hash_that_a_member_does_not_know_are_refused_and_it_is_named() -> None:
    _check_members(services([False], [True]), BLOCK)
    with pytest.raises(errors.Refused, match="old is of an older version"):
        _check_members(services([False], errors.ProtocolError("is no CID")), BLOCK)
