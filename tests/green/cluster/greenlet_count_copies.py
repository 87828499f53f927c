"""Tests `HAVE count` against a member that fails."""

from types import SimpleNamespace
from typing import Any, NoReturn, cast

import pytest

from p2pfs import errors, green
from p2pfs.cluster.peer_client import PeerClient
from p2pfs.cluster.swim.member import Member
from p2pfs.formats.ipld.cid import CID, RAW
from p2pfs.formats.ipld.multihash import SHA2_256, multihash


@pytest.mark.parametrize("refusal", [errors.ProtocolError, errors.Unreachable])  # it may close the connection
def test_a_failed_count_does_not_make_the_member_avoided(refusal: type[errors.P2pfsError]) -> None:
    def refuse(*args: object, **kwargs: object) -> NoReturn:
        raise refusal("it fails")

    peer = PeerClient(Member("n", "n", ()), cast(Any, None), refuse, green.Group("test"))
    connection, cids = SimpleNamespace(call=refuse), [CID(RAW, multihash(SHA2_256, b"block"))]
    peer._pools["bulk"] = cast(Any, SimpleNamespace(use=lambda use, wait_s, is_fresh: use(connection, not is_fresh)))
    with pytest.raises(refusal):
        peer.count_copies(cids)
    assert (peer.avoid_until, peer.last_error) == (0.0, "")
    with pytest.raises(refusal):
        peer.have("check", cids)
    assert peer.avoid_until and peer.last_error
