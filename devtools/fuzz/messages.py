"""Fuzz targets for the bodies of requests and responses."""

import contextlib
import functools
import json
import random
import zlib
from collections.abc import Iterable
from typing import Any

from devtools.harness.all_verbs import DECLARED
from p2pfs import errors
from p2pfs.catalog import pins
from p2pfs.catalog.pins import Pin
from p2pfs.catalog.verbs import Digests, PinBatch, PinResponse
from p2pfs.client.library import RESULTS
from p2pfs.cluster.hlc import MAX_STAMP
from p2pfs.cluster.swim.member import Member
from p2pfs.cluster.swim.membership import Membership
from p2pfs.cluster.swim.table import SwimTiming
from p2pfs.cluster.verbs import Table
from p2pfs.formats.ipld import dag
from p2pfs.formats.ipld.cid import CID
from p2pfs.formats.json_records import encode
from p2pfs.formats.version_refs import AgedRef, DatedRef, ShortCid
from p2pfs.health import console_verbs
from p2pfs.health.console_verbs import Traffic
from p2pfs.health.verbs import NodeHealth
from p2pfs.ledger.verbs import Learner, LedgerState, LedgerUpdate, Outcomes, Payload, Proposal, ReadIndex, StateQuery
from p2pfs.pins import resolve_ref
from p2pfs.pins.search.path_pattern import PathPattern
from p2pfs.protocol import arguments, block_batch, wire
from p2pfs.protocol.block_verbs import MAX_TOKENS, Listing, PutOutcomes, Tokens
from p2pfs.protocol.rights import Right
from p2pfs.protocol.verbs import NOTHING
from p2pfs.protocol.wire import decode_body

SHAPES: list[Any] = sorted({
    shape for module in RESULTS for shape in vars(module).values()
    if isinstance(shape, type) and hasattr(shape, "_fields") and shape.__module__ == module.__name__
    if not hasattr(shape, "to_body")
}, key=lambda shape: shape.__name__)
"""The types that a node can return to a client."""
USER_VERBS = [verb for verb in DECLARED if Right.MEMBER not in verb.needs and verb.body_type not in (NOTHING, bytes)]


def check_json(value: Any) -> None:
    """Check that the value round-trips through JSON."""
    assert wire.parse_json(wire.dump_json(value), type(value)) == value


# --- blocks --------------------------------------------------------------------------------------------

def parse_blocks(body: bytes) -> list[tuple[CID, bytes]]:
    """A body of several small blocks."""
    return [(cid, bytes(data)) for cid, data in block_batch.unpack(memoryview(body))]


def check_blocks(blocks: list[tuple[CID, bytes]]) -> None:
    """Check the batch limits, and that the blocks round-trip."""
    assert len(blocks) <= block_batch.MAX_BLOCKS_PER_BATCH and all(len(data) <= wire.MAX_SMALL for _, data in blocks)
    # An identity CID contains its data, so it is never sent as a block.
    sent = [(cid, data) for cid, data in blocks if not cid.is_identity]
    assert parse_blocks(block_batch.pack(sent)) == sent


def parse_cids(body: bytes) -> list[CID]:
    """A body of CIDs."""
    return block_batch.unpack_cids(body, block_batch.MAX_BLOCKS_PER_BATCH)


def check_cids(cids: list[CID]) -> None:
    """Check the batch limit, and that the CIDs round-trip."""
    assert len(cids) <= block_batch.MAX_BLOCKS_PER_BATCH
    assert parse_cids(block_batch.pack_cids(cids)) == cids


def check_tokens(tokens: Tokens) -> None:
    """Check the limit of a DISCARD, and that the tokens round-trip."""
    assert len(tokens) <= MAX_TOKENS
    assert Tokens.from_body(tokens.to_body()) == tokens


def check_listing(listing: Listing) -> None:
    """Check the limits, and that the blocks round-trip."""
    assert all(it.size <= wire.MAX_BLOCK for it in listing)
    assert len(listing) > block_batch.MAX_BLOCKS_PER_BATCH or Listing.from_body(listing.to_body()) == listing


def check_outcomes(outcomes: PutOutcomes) -> None:
    """Check that the outcomes round-trip, except that long messages are truncated."""
    for one, other in zip(outcomes, PutOutcomes.from_body(outcomes.to_body()), strict=True):
        if isinstance(one, errors.P2pfsError):
            assert isinstance(other, errors.P2pfsError) and one.token == other.token
            assert str(one)[:300] == str(other)
        else:
            assert one == other


# --- the catalog ---------------------------------------------------------------------------------------

def parse_digests_body(body: bytes) -> tuple[bytes, Digests]:
    """Return the body of a DIGESTS response and its parsed form."""
    return body, Digests.from_body(body)


def check_digests(parsed: tuple[bytes, Digests]) -> None:
    """Check that digests have one encoding. Only the trailing time may have leading zeros."""
    body, digests = parsed
    again = digests.to_body()
    assert again.rpartition(b"\n")[0] == body.rpartition(b"\n")[0] and Digests.from_body(again) == digests


def check_pin_response(response: PinResponse) -> None:
    """Check that the value round-trips, and that a later timestamp exists that every catalog accepts."""
    assert decode_body(PinResponse, wire.dump_json(encode(response))) == response
    assert 0 <= response.outranked_by < MAX_STAMP


def parse_pins(body: bytes) -> list[Pin]:
    """Parse the body of PIN, or a PART of a DIFFPINS response."""
    return list(PinBatch(body).parse())


def check_pins(records: Iterable[Pin]) -> None:
    """Check that each pin has one canonical form and a partition, and that pins are totally ordered."""
    last = None
    for pin in records:
        assert Pin.from_wire(json.loads(pin.to_bytes())) == pin
        assert 0 <= pins.partition_of(pin.key) < pins.PARTITIONS
        pins.record_digest(pin)
        if last is not None:
            assert pins.supersedes(pin, last) + pins.supersedes(last, pin) == (pin != last)
        last = pin


# --- members -------------------------------------------------------------------------------------------

def check_gossip(gossip: Table) -> None:
    """Check the round trip, and that a membership table merges the rows in any order and stays within its bounds."""
    sender, rows = gossip.sender, gossip.rows
    assert Table.from_body(gossip.to_body()) == gossip
    tables = [_merged([sender, *rows], sender.id), _merged([*reversed(rows), sender], sender.id)]
    views = [sorted((row.id, row.precedence[:2]) for row in table.snapshot()[1:]) for table in tables]
    is_full = any(table.rejected_rows for table in tables)
    assert is_full or views[0] == views[1]


def _merged(rows: list[Member], source_id: str) -> Membership:
    me = Member("me", "me", ("127.0.0.1:1",), incarnation=1000)
    table = Membership(me, SwimTiming(), random.Random(0))
    table.tick(0.0)
    table.merge(0.1, rows, source_id)
    assert table.me.incarnation >= me.incarnation and table.me.state == "alive"
    assert len(table.snapshot()) <= SwimTiming().max_members
    table.tick(0.2)
    for member in (table.next_probe(0.3), table.next_sync(0.4)):
        if member is not None:
            table.updates(10, member.id)
    return table


def check_checkup(checkup: NodeHealth) -> None:
    """Check that the value round-trips."""
    assert decode_body(NodeHealth, wire.dump_json(encode(checkup))) == checkup


def check_shards(shards: str) -> None:
    """Check that merging the states with themselves changes nothing."""
    assert console_verbs.merge_shard_maps([shards, shards]) == shards


def check_traffic(hour: list[console_verbs.TrafficSample]) -> None:
    """Check that the traffic round-trips, and that sums of it can be sent too."""
    assert wire.decode_body(Traffic, wire.encode_body(Traffic.of(hour))).samples() == hour
    wire.decode_body(Traffic, wire.encode_body(Traffic.of(console_verbs.sum_traffic([hour, hour])))).samples()


# --- the ledger ----------------------------------------------------------------------------------------

LEDGER_MESSAGES = (Payload, Learner, LedgerUpdate, Proposal, Outcomes, ReadIndex, StateQuery, LedgerState)


def parse_ledger_message(data: bytes) -> Any:
    """Parse a request or response of the ledger's verbs. The first byte selects the type."""
    return decode_body(LEDGER_MESSAGES[sum(data[:1]) % len(LEDGER_MESSAGES)], data[1:])


def check_ledger_message(message: Any) -> None:
    """Check that what is sent on can be parsed."""
    decode_body(type(message), wire.encode_body(message))


# --- clients -------------------------------------------------------------------------------------------

def parse_options(body: bytes) -> None:
    """The JSON of each request that users and gateways send."""
    wire.parse_json(body, dict)
    for verb in USER_VERBS:
        with contextlib.suppress(errors.UsageError, errors.ProtocolError):
            wire.decode_request(verb, (), body)


def parse_response(data: bytes) -> Any:
    """Parse a line of a node's response. The first byte selects the type."""
    return wire.decode_body(shape_of(data[:1]), data[1:])


@functools.cache
def shape_of(byte: bytes) -> Any:
    """Select a type by rendezvous hashing, so that adding a type remaps few bytes and the corpus stays useful."""
    return max(SHAPES, key=lambda shape: zlib.crc32(byte + shape.__name__.encode()))


def check_response(response: Any) -> None:
    """Check that the response round-trips through JSON and can be printed."""
    row = encode(response)
    assert wire.decode_body(type(response), wire.dump_json(row)) == response
    assert json.dumps(row, ensure_ascii=False).encode("utf-8", "surrogateescape")


class _NoPins:
    """A catalog without pins, and a store without blocks."""

    catalog: Any = None

    def __init__(self) -> None:
        self.catalog = self

    def run(self, fn: Any, *args: Any) -> Any:
        return fn(*args)

    def now_ms(self) -> int:
        return 10**12

    def get_meta(self, key: str) -> None:
        return None

    def find_name(self, name: str) -> None:
        assert isinstance(name, str)

    def named_in_trash(self, name: str, since_ms: int, after: None, limit: int) -> list[Pin]:
        assert isinstance(name, str)
        return []

    def find_sha256(self, digest: str) -> None:
        assert len(digest) == 64 and int(digest, 16) >= 0

    def branch(self, cid: CID) -> bytes:
        raise errors.NotFound(f"no {cid}")


def parse_ref(data: bytes) -> resolve_ref.ResolvedRef:
    """Resolve a REF as it arrives in a request argument."""
    nothing: Any = _NoPins()
    return resolve_ref.resolve(arguments.decode_text(data.decode("latin-1")), nothing, nothing, grace_s=60.0)


def parse_version(data: bytes) -> None:
    """Parse a short CID or a dated REF, and compute what the node searches for."""
    text = data.decode("utf-8", "surrogateescape")
    if short := ShortCid.parse(text):
        low, high = short.bounds()
        assert (short.start.startswith("Qm") or low <= high) and all(len(it) == 3 for it in short.endings())
    if dated := DatedRef.parse(text):
        first_s, last_s = dated.period()
        assert last_s - first_s in (0, 59, 86399) and dated.head + dated.path == text
    for aged in AgedRef.all_in(text, len(text)):
        first_s, last_s = aged.at(now_s=2e9).period()
        assert 0 <= first_s == last_s <= 2e9 and aged.head + aged.path == text


def parse_find_pattern(data: bytes) -> None:
    """Compile a pattern of `find`, and match it against its own text."""
    text = data.decode("utf-8", "surrogateescape")
    pattern = PathPattern(text)
    if pattern.matches(text, is_directory=True):
        assert pattern.may_end_with(text.rpartition("/")[2])


def check_ref(parsed: resolve_ref.ResolvedRef) -> None:
    """Without pins, only a bare CID is found."""
    assert parsed.pin is None and not parsed.path
    assert dag.resolve(_NoPins().branch, parsed.cid, ()) == parsed.cid
