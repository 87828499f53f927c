"""Fuzz targets for erasure coding: the stripe map, a record's coding, and the messages about stripes."""

from p2pfs.content.stripes.rules import decisions
from p2pfs.formats.ipld.cid import CID, DAG_JSON
from p2pfs.formats.ipld.multihash import SHA2_256, multihash
from p2pfs.formats.json_records import decode, encode
from p2pfs.formats.redundancy import Coding
from p2pfs.formats.stripes import stripe_map
from p2pfs.formats.stripes.status_records import StripeCounts
from p2pfs.formats.stripes.stripe_map import MapBlock
from p2pfs.health import stripe_health
from p2pfs.protocol import block_verbs, wire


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


def parse_lengths(body: bytes) -> list[int]:
    """The response to a GETBLOCKS of two blocks of up to 100 bytes."""
    header_bytes = 2 * block_verbs.LENGTH.size
    return block_verbs.parse_lengths(body[:header_bytes], [100, 100], len(body) - header_bytes)


def check_lengths(lengths: list[int]) -> None:
    """Check that each block fits its slot."""
    assert len(lengths) == 2 and max(lengths) <= 100


def parse_locations(body: bytes) -> list[list[str]]:
    """The response to a LOCATE of one block per line, up to the limit of a request."""
    return block_verbs.parse_locations(body, min(body.count(b"\n"), block_verbs.MAX_LOCATED))


def check_locations(locations: list[list[str]]) -> None:
    """Check that the locations round-trip."""
    assert parse_locations(block_verbs.format_locations(locations)) == locations


def parse_counts(body: bytes) -> StripeCounts:
    """The field `stripes` of HEALTH."""
    return decode(StripeCounts, wire.parse_json(body, dict))


def check_counts(value: StripeCounts) -> None:
    """Check that the counts round-trip, and that `status` can add and describe them."""
    assert parse_counts(wire.dump_json(encode(value))) == value
    totals = decisions.total_counts([value, value])
    assert all(stripe_health.stripe_problems(totals, ["node"], []))
    assert bool(stripe_health.summary(totals)) == (value.survival is not None)
