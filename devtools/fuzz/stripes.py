"""Fuzz targets for erasure coding: the stripe map, a record's coding, and the messages about stripes."""

from __future__ import annotations

import re

from p2pfs.content.stripes.rules import counts
from p2pfs.content.stripes.rules.counts import StripeCounts
from p2pfs.errors import P2pfsError
from p2pfs.formats.ipld.cid import CID, DAG_JSON
from p2pfs.formats.ipld.multihash import SHA2_256, multihash
from p2pfs.formats.json_records import decode, encode
from p2pfs.formats.redundancy import MAX_DATA, MAX_PARITY, Coding
from p2pfs.formats.stripes import stripe_map
from p2pfs.formats.stripes.stripe_map import MapBlock
from p2pfs.protocol import stripe_messages, wire


def parse_map(data: bytes) -> MapBlock:
    """One block of a stripe map."""
    return stripe_map.decode(CID(DAG_JSON, multihash(SHA2_256, data)), data)


def check_map(content: MapBlock) -> None:
    """Check what the codec and the placement rely on, and that the block round-trips."""
    for stripe in content.stripes:
        assert stripe.policy.is_valid_code and 0 < stripe.needed <= stripe.policy.data and stripe.shard >= 0
        assert len(set(stripe.blocks)) == len(stripe.sizes) and max(stripe.sizes) <= wire.MAX_BLOCK
        assert stripe.cut not in stripe.blocks and all(0 < it <= wire.MAX_BLOCK for it in stripe.contents.values())
    assert stripe_map.decode(*stripe_map.encode(content)) == content


def parse_coding(data: bytes) -> tuple[str, Coding]:
    """Return the text of a record's `coding` and its parsed form."""
    text = data.decode("utf-8", "replace")
    return text, Coding.parse(text)


def check_coding(parsed: tuple[str, Coding]) -> None:
    """Check that a coding has one encoding, which `Pin.to_bytes` can put into JSON as it is."""
    text, coding = parsed
    assert str(coding) == text and wire.parse_json(f'["{text}"]'.encode("ascii"), list) == [text]


def parse_earlier(data: bytes) -> list[CID]:
    """The argument of PLACE that lists the earlier blocks."""
    return stripe_messages.parse_earlier(data.decode("utf-8", "surrogateescape"))


def check_earlier(cids: list[CID]) -> None:
    """Check the limit, and that the CIDs round-trip."""
    assert len(cids) <= MAX_DATA + MAX_PARITY
    assert stripe_messages.parse_earlier(stripe_messages.format_earlier(cids)) == cids


def parse_blocks(data: bytes) -> list[tuple[CID, int]]:
    """The argument of STOW, for a body of the length that it claims."""
    length = sum(map(int, re.findall(rb":([0-9]{1,7})", data)))
    return stripe_messages.parse_blocks(data.decode("utf-8", "surrogateescape"), length)


def check_blocks(blocks: list[tuple[CID, int]]) -> None:
    """Check the limit, and that the blocks round-trip."""
    assert len(blocks) <= stripe_messages.MAX_PLACED
    assert parse_blocks(stripe_messages.format_blocks(blocks).encode()) == blocks


def parse_groups(data: bytes) -> list[list[CID]]:
    """The argument of STOW that lists the earlier blocks, for up to the limit of blocks."""
    count = min(data.count(b"/") + 1, stripe_messages.MAX_PLACED)
    return stripe_messages.parse_groups(data.decode("utf-8", "surrogateescape"), count)


def check_groups(groups: list[list[CID]]) -> None:
    """Check that the groups round-trip."""
    assert parse_groups(stripe_messages.format_groups(groups).encode()) == groups


def parse_stowed(body: bytes) -> list[tuple[str, int | None] | P2pfsError]:
    """The response to a STOW of one block per line."""
    return stripe_messages.parse_stowed(body, body.count(b"\n") + 1)


def check_stowed(outcomes: list[tuple[str, int | None] | P2pfsError]) -> None:
    """Check that the disks, tokens and kinds of errors round-trip."""
    for before, after in zip(outcomes, parse_stowed(stripe_messages.format_stowed(outcomes)), strict=True):
        assert before == after if isinstance(before, tuple) else type(before) is type(after)


def parse_lengths(body: bytes) -> list[int]:
    """The response to a TAKES of two blocks of up to 100 bytes."""
    header_bytes = 2 * stripe_messages.LENGTH.size
    return stripe_messages.parse_lengths(body[:header_bytes], [100, 100], len(body) - header_bytes)


def check_lengths(lengths: list[int]) -> None:
    """Check that each block fits its slot."""
    assert len(lengths) == 2 and max(lengths) <= 100


def parse_locations(body: bytes) -> list[list[str]]:
    """The response to a LOCATE of one block per line, up to the limit of a request."""
    return stripe_messages.parse_locations(body, min(body.count(b"\n"), stripe_messages.MAX_LOCATED))


def check_locations(locations: list[list[str]]) -> None:
    """Check that the locations round-trip."""
    assert parse_locations(stripe_messages.format_locations(locations)) == locations


def parse_counts(body: bytes) -> StripeCounts:
    """The field `stripes` of HEALTH."""
    return decode(StripeCounts, wire.parse_json(body, dict))


def check_counts(value: StripeCounts) -> None:
    """Check that the counts round-trip, and that `status` can add and describe them."""
    assert parse_counts(wire.dump_json(encode(value))) == value
    totals = counts.total_counts([value, value])
    assert all(counts.stripe_problems(totals, ["node"], []))
    assert bool(counts.summary(totals)) == (value.survival is not None)
