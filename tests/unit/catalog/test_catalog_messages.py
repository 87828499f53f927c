"""The responses to PIN and DIGESTS."""

import pytest

from p2pfs import errors
from p2pfs.catalog.verbs import Digests, PinResponse
from p2pfs.protocol import wire


@pytest.mark.parametrize("stamp", [-1, 2**63, "1", 1.5, None])
def test_invalid_outranked_by_is_rejected(stamp: object) -> None:
    with pytest.raises(errors.ProtocolError, match="outranked_by"):
        wire.decode_body(PinResponse, wire.dump_json({"outranked_by": stamp}))


def test_digests_round_trip_with_purge_time() -> None:
    digests = Digests(list(range(256)), 1_800_000_000_000)
    assert Digests.from_body(digests.to_body()) == digests
    good = digests.to_body()
    for bad in (b"", good[:-14], good + b"x", good.replace(b"\n", b"\ng", 1), good + b"\n", good[33:], good + b"0" * 9):
        with pytest.raises(errors.ProtocolError):
            Digests.from_body(bad)
