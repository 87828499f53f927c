"""The arguments and responses of PUTBLOCKS and LOCATE."""

import pytest

from p2pfs import errors
from p2pfs.protocol import block_verbs
from p2pfs.protocol.block_verbs import Listed, Listing, PutOutcomes
from tests.unit.catalog.sample_pins import cid


@pytest.mark.parametrize("count", [0, 1, 11])
def test_earlier_blocks_round_trip_as_one_word(count: int) -> None:
    cids = [cid(number) for number in range(count)]
    (word,) = block_verbs.format_earlier(cids).split()
    assert block_verbs.parse_earlier(word.encode()) == cids
    listing = Listing([Listed(cid(20), 5, cids), Listed(cid(21), 0)])
    assert Listing.from_body(listing.to_body()) == listing


@pytest.mark.parametrize("text", ["x", f"-,{cid(1)}", "\ud800", ",".join([str(cid(1))] * 12)], ids=ascii)
def test_bad_earlier_blocks_are_refused(text: str) -> None:
    with pytest.raises(errors.ProtocolError):
        block_verbs.parse_earlier(text.encode("utf-8", "replace"))


@pytest.mark.parametrize("token", [None, 0, 1_790_000_000 * 10**9])
def test_placed_round_trips(token: int | None) -> None:
    assert PutOutcomes.from_body(PutOutcomes([("disk-1", token)]).to_body()) == [("disk-1", token)]


@pytest.mark.parametrize("body", [b"", b"disk", b" old", b"\xff old", b"d" * 65 + b" old", b"disk new x"])
def test_a_bad_response_to_a_put_is_no_confirmation(body: bytes) -> None:
    with pytest.raises(errors.ProtocolError):
        PutOutcomes.from_body(body)


@pytest.mark.parametrize("locations", [[], [[]], [["a"], [], ["a", "b"], []]])
def test_locations_round_trip(locations: list[list[str]]) -> None:
    assert block_verbs.parse_locations(block_verbs.format_locations(locations), len(locations)) == locations


@pytest.mark.parametrize("body", [b"", b"a\n", b"a\nb", b"a\nb\nc", b"a\nb\n\n", b"a\n\0\n"])
def test_locations_must_answer_exactly_the_blocks_asked_for(body: bytes) -> None:
    with pytest.raises(errors.ProtocolError):
        block_verbs.parse_locations(body, 2)


@pytest.mark.parametrize("text", ["", "-", "X", "X:", "X:1,", "X:-1", "X:1:1", "X:2097153", "no:1"])
def test_malformed_lists_of_blocks(text: str) -> None:
    text = text.replace("X", str(cid(1)))
    with pytest.raises(errors.ProtocolError):
        Listing.from_body(text.replace(":", " ").replace(",", "\n").encode())
