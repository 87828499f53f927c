"""The arguments and responses of PLACE and LOCATE."""

from __future__ import annotations

import pytest

from p2pfs import errors
from p2pfs.protocol import stripe_messages
from tests.unit.catalog.sample_pins import cid


@pytest.mark.parametrize("count", [0, 1, 11])
def test_earlier_blocks_round_trip_as_one_word(count: int) -> None:
    cids = [cid(number) for number in range(count)]
    (word,) = stripe_messages.format_earlier(cids).split()
    assert stripe_messages.parse_earlier(word) == cids


@pytest.mark.parametrize("text", ["x", f"-,{cid(1)}", "\ud800", ",".join([str(cid(1))] * 12)], ids=ascii)
def test_bad_earlier_blocks_are_refused(text: str) -> None:
    with pytest.raises(errors.ProtocolError):
        stripe_messages.parse_earlier(text)


@pytest.mark.parametrize("token", [None, 0, 1_790_000_000 * 10**9])
def test_placed_round_trips(token: int | None) -> None:
    assert stripe_messages.parse_stowed(stripe_messages.format_placed("disk-1", token), 1) == [("disk-1", token)]


@pytest.mark.parametrize("body", [b"", b"disk", b" old", b"\xff old", b"d" * 65 + b" old", b"disk new x"])
def test_a_bad_response_to_stow_is_no_confirmation(body: bytes) -> None:
    with pytest.raises(errors.ProtocolError):
        stripe_messages.parse_stowed(body, 1)


@pytest.mark.parametrize("locations", [[], [[]], [["a"], [], ["a", "b"], []]])
def test_locations_round_trip(locations: list[list[str]]) -> None:
    assert stripe_messages.parse_locations(stripe_messages.format_locations(locations), len(locations)) == locations


@pytest.mark.parametrize("body", [b"", b"a\n", b"a\nb", b"a\nb\nc", b"a\nb\n\n", b"a\n\0\n"])
def test_locations_must_answer_exactly_the_blocks_asked_for(body: bytes) -> None:
    with pytest.raises(errors.ProtocolError):
        stripe_messages.parse_locations(body, 2)
