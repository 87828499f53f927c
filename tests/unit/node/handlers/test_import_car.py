"""Blocks with a hash function that an older member does not support are refused."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest

from p2pfs import errors
from p2pfs.core.ipld.cid import CID, RAW
from p2pfs.core.ipld.multihash import SHA2_512, multihash
from p2pfs.node.handlers.content.import_car import _check_hash_support

BLOCK = CID(RAW, multihash(SHA2_512, b"x"))


def services(*responses: list[bool] | errors.P2pfsError) -> Any:
    """Return services for a cluster whose members give these responses to HAVE."""
    def peer(response: list[bool] | errors.P2pfsError) -> Any:
        def have(mode: str, cids: list[CID]) -> list[bool]:
            assert (mode, cids) == ("check", [BLOCK])
            if isinstance(response, errors.P2pfsError):
                raise response
            return response

        return SimpleNamespace(have=have, member=SimpleNamespace(name="old"))

    return SimpleNamespace(cluster=SimpleNamespace(live_peers=lambda: [peer(response) for response in responses]))


def test_unsupported_hash_is_refused_naming_the_member() -> None:
    _check_hash_support(services([False], [True]), BLOCK)
    with pytest.raises(errors.Refused, match="old is of an older version"):
        _check_hash_support(services([False], errors.ProtocolError("is no CID")), BLOCK)
