"""Declares the verbs with which members replicate the pin catalog (docs/internals/CATALOG.md)."""

import re
from collections.abc import Iterable, Iterator
from typing import Annotated, NamedTuple

from p2pfs import errors
from p2pfs.catalog.pins import DIGEST_BYTES, MAX_COUNT, PARTITIONS, Pin
from p2pfs.cluster import hlc
from p2pfs.formats.json_records import at_most, between
from p2pfs.protocol import wire
from p2pfs.protocol.arguments import NumberWord
from p2pfs.protocol.hello import MemberId
from p2pfs.protocol.rights import MEMBER, Right
from p2pfs.protocol.verbs import MAX_BLOCK, MAX_MESSAGE, NOTHING, Streaming, Verb

MAX_WATERMARKS = 8192
"""Limit on indirect watermarks, in a response and in memory. Pins removed by members beyond it may reappear."""
CUT_OFF = "and cannot be asked"
"""Is in the message of Unavailable if this node lacks other members' pins, so that another node may do better."""
_DIGEST = re.compile(rb"[0-9a-f]{32}")


class PinBatch(NamedTuple):
    """A JSON list of records. It stays encoded: one is sent to many members, and a receiver yields while it parses."""

    body: bytes

    @classmethod
    def of(cls, records: Iterable[Pin]) -> PinBatch:
        """Encode records."""
        return cls(b"[%s]" % b",".join(pin.to_bytes() for pin in records))

    def parse(self) -> Iterator[Pin]:
        """Decode the records one by one. Raises ProtocolError."""
        return map(Pin.from_wire, wire.parse_json(self.body, list))

    def to_body(self) -> bytes:
        """Encode it."""
        return self.body

    @classmethod
    def from_body(cls, body: bytes) -> PinBatch:
        """Leave the decoding to `parse`."""
        return cls(body)


class PinResponse(NamedTuple):
    """The response to PIN. Only an empty request gets the last three fields."""

    changed: int = 0
    refused: int = 0
    full: int = 0
    outranked_by: Annotated[int, between(0, hlc.MAX_STAMP - 1)] = 0
    """The stamp of the member's tombstone that supersedes a sent record, or 0 if none does."""
    is_caller_dead: bool = False
    """Whether the member lists the sender as dead."""
    seen: Annotated[dict[MemberId, Annotated[int, between(0, 10**15 - 1)]], at_most(MAX_WATERMARKS)] | None = None
    """Its watermarks in Unix milliseconds."""
    records: Annotated[int, between(0, MAX_COUNT)] = 0
    takes_snapshot: bool = False

    @property
    def rejection(self) -> errors.P2pfsError | None:
        """The error if the member rejected some records."""
        if self.refused:
            return errors.Refused("it rejects a timestamp so far in the future; check the clocks of both nodes")
        return errors.NoSpace("its catalog is full; see [storage] max_pins there") if self.full else None


class Digests(NamedTuple):
    """The summary that two nodes compare during anti-entropy."""

    buckets: list[int]
    """For each partition, the XOR of its records' digests."""
    purged_ms: int
    """Tombstones older than this (milliseconds since 1970) have been purged. 0 if there has been no purge."""

    def to_body(self) -> bytes:
        """Encode it."""
        return b"\n".join([*(b"%032x" % digest for digest in self.buckets), b"%d" % self.purged_ms])

    @classmethod
    def from_body(cls, body: bytes) -> Digests:
        """Decode it. Raises ProtocolError."""
        *lines, purged = body.split(b"\n")
        if len(lines) != PARTITIONS or not all(map(_DIGEST.fullmatch, lines)):
            raise errors.ProtocolError("a DIGESTS response must have 256 lines of 32 hex digits and one of a time")
        if not purged.isdigit() or len(purged) > 15:
            raise errors.ProtocolError("the last line of a DIGESTS response is not a number of milliseconds")
        return cls([int(line, 16) for line in lines], int(purged))


class RecordDigests(set[bytes]):
    """The digests of single records."""

    def to_body(self) -> bytes:
        """Encode it."""
        return b"".join(self)

    @classmethod
    def from_body(cls, body: bytes) -> RecordDigests:
        """Decode it. Raises ProtocolError."""
        if len(body) % DIGEST_BYTES:
            raise errors.ProtocolError(f"{len(body)} bytes are not a list of {DIGEST_BYTES}-byte digests")
        return cls(body[start : start + DIGEST_BYTES] for start in range(0, len(body), DIGEST_BYTES))


class Partition(NamedTuple):
    """What the caller has in one partition."""

    partition: NumberWord
    body: RecordDigests


class Knowledge(NamedTuple):
    """How much a node knows of the stores in its cluster."""

    is_current: bool
    until: float | None = None
    """Otherwise the Unix time up to which it knows them all, or None if it cannot tell."""


class Proposal(NamedTuple):
    """A new version that is to exist only if it follows the newest."""

    record: Pin
    base: Annotated[int, between(0, hlc.MAX_STAMP)]
    """The position of the version that the writer has read."""


class Decision(NamedTuple):
    """The response to DECIDE."""

    rivals: Annotated[list[Pin], at_most(2)]
    """The records that the writer had not seen. Without any, the decider has merged the proposal."""


PIN = Verb("PIN", PinBatch, PinResponse, MEMBER, MAX_MESSAGE, is_control=True, weight=2.0)
"""Merge these records durably. An empty list asks for the watermarks and the size of the catalog."""
DIGESTS = Verb("DIGESTS", NOTHING, Digests, MEMBER, is_control=True)
"""Return the digest of each partition."""
DIFFPINS = Streaming("DIFFPINS", Partition, PinBatch, RecordDigests, MEMBER, MAX_BLOCK, is_control=True)
"""Stream the records of a partition that the caller lacks, and then list those that only the caller has."""
CATALOG = Streaming("CATALOG", PinBatch, PinBatch, NOTHING, MEMBER, MAX_MESSAGE, is_control=True)
"""Stream a page of the whole catalog in key order, after the given record if there is one."""
DECIDE = Verb("DECIDE", Proposal, Decision, MEMBER, MAX_MESSAGE, is_control=True)
"""Merge a record durably, unless its name has changed since its base."""
OFFLINE = Verb("OFFLINE", NOTHING, Knowledge, Right.READ)
"""From now on, this connection takes the newest version that the node knows, even if it may have missed one."""
