"""Handles LISTOBJECTS, and the batches in which the S3 gateway's reads share round trips and jobs."""

import contextlib
import os
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from stat import S_ISSOCK
from typing import NamedTuple

from p2pfs import errors
from p2pfs.buckets import verbs
from p2pfs.buckets.bucket_objects import Objects, listed_objects
from p2pfs.buckets.gateway_verbs import (
    MAX_LEAVES,
    MAX_LEAVES_BYTES,
    MAX_OBJECTS,
    READLEAVES,
    READOBJECTS,
    SENDLEAVES,
    LeafRequest,
    Lookup,
)
from p2pfs.buckets.master_keys.master_keys import MasterKeys
from p2pfs.buckets.names import check_text, split_name
from p2pfs.buckets.rows import OBJECT, object_of
from p2pfs.buckets.verbs import ObjectsRequest
from p2pfs.content.reading.runs import Run, RunReader, Wanted
from p2pfs.content.reading.small_reads import SmallReader
from p2pfs.content.stripes.components import StripeStore
from p2pfs.disks.buffers import BufferPool
from p2pfs.disks.local_store import LocalStore
from p2pfs.formats.ipld.cid import CID, RAW
from p2pfs.ledger.replicated_ledger import ReplicatedLedger
from p2pfs.ledger.rows import Row, RowKey
from p2pfs.net.handler_session import REPLIED, Replied, Session, handles
from p2pfs.net.socket_sink import MIN_THREAD_BYTES
from p2pfs.protocol import object_batch, wire
from p2pfs.transfers.streams import decode_head, send_rows


@dataclass
class ObjectLookups:
    """Finds objects, and sends the small ones."""

    local: LocalStore
    paced_buffers: BufferPool
    ledger: ReplicatedLedger
    objects: Objects
    master_keys: MasterKeys
    runs: RunReader
    stripes: StripeStore
    small_reader: SmallReader

    @handles(READOBJECTS)
    def find_objects(self, session: Session, requests: list[Lookup]) -> bytes:
        """Return the newest version of each key, with its content if requested, small and quickly available."""
        lookups = [(RowKey(OBJECT, bucket, key), with_content) for bucket, key, with_content in requests]
        if len(lookups) > MAX_OBJECTS:
            raise errors.TooBig(f"{len(lookups)} objects were requested; the limit is {MAX_OBJECTS} per request")
        if any(is_wanted for _, is_wanted in lookups):
            self.paced_buffers.refuse_overload()  # later, the gateway could only cut its response off
        self.ledger.proposer.refresh()
        by_key = self.ledger.raft_node.read(lambda reader: reader.rows_at(row_key for row_key, _ in lookups))
        rows = [by_key.get(row_key) for row_key, _ in lookups]
        self.stripes.loader.reads.note_rows(row.value for row in by_key.values())
        cids = [
            _small_cid(row) if row and is_wanted else None for row, (_, is_wanted) in zip(rows, lookups, strict=True)
        ]
        contents: dict[CID, bytes] = {}
        if any(cids):
            with self.paced_buffers.share_for(session.quota_key).buffer() as scratch:
                contents = dict(self.small_reader.read([cid for cid in cids if cid], scratch, search=False))
        return object_batch.pack([
            (None if row is None else row.to_wire(), None if cid is None else contents.get(cid))
            for row, cid in zip(rows, cids, strict=True)
        ])

    @handles(READLEAVES)
    def read_leaves(self, session: Session, requests: list[LeafRequest]) -> Replied:
        """Respond with a range of each leaf, for clients whose TLS ends in the gateway."""
        ranges = _leaf_ranges(requests)
        with leaves_at_hand(self.runs, self.paced_buffers, ranges) as found:
            flags = bytes(it in found for it in range(len(ranges)))
            session.reply(flags, *(piece for it in sorted(found) for piece in found[it]))
        return REPLIED

    @handles(SENDLEAVES)
    def send_leaves(self, session: Session, requests: list[LeafRequest]) -> list[int]:
        """Write a range of each leaf to the socket that was passed for it, as far as that takes no waiting."""
        ranges = _leaf_ranges(requests)
        # Close the sockets before responding: the gateway can only reset a connection if it holds the last descriptor.
        with contextlib.ExitStack() as stack:
            fds = []
            for _ in requests:
                fds.append(session.take_descriptor(S_ISSOCK, "a connection"))
                stack.callback(os.close, fds[-1])
            if any(map(os.get_blocking, fds)):
                raise errors.ProtocolError("SENDLEAVES requires non-blocking sockets")
            with leaves_at_hand(self.runs, self.paced_buffers, ranges) as found:
                is_short = sum(it.stop - it.start for it in ranges) < MIN_THREAD_BYTES
                sent = write_each(fds, found) if is_short else self.local.run(write_each, fds, found)
        session.traffic.sent_bytes += sum(max(0, count - len(it.head)) for count, it in zip(sent, ranges, strict=True))
        return sent

    @handles(verbs.LISTOBJECTS)
    def list_objects(self, session: Session, request: ObjectsRequest) -> None:
        """Send a row for each object or version."""
        find = self.objects.list_versions if request.versions else self.objects.list_objects
        rows = self.stripes.loader.reads.noting(find(*split_name(check_text(request.prefix))))
        send_rows(session, listed_objects(self.master_keys, rows, request.keys))


def _small_cid(row: Row) -> CID | None:
    obj = object_of(row)
    return CID.parse(obj.cid) if obj.cid and obj.size <= wire.MAX_SMALL else None


# --- batches of leaves ---------------------------------------------------------------------------------
# Objects of one leaf are read as one run, so that a leaf costs no greenlet, job or request to a member of its own.

FETCH_TIMEOUT_S = 1.5
"""How long the other clients of a batch wait for a leaf that is not where it should be. It is then left out."""

Found = dict[int, tuple[bytes, memoryview]]
"""The head and the verified range of some leaves, by their index in the batch."""


class LeafRange(NamedTuple):
    """A range of a raw leaf of `size` bytes."""

    cid: CID
    size: int
    start: int
    stop: int
    head: bytes = b""
    """What precedes the range, and is sent only with it."""


def _leaf_ranges(requests: Sequence[LeafRequest]) -> list[LeafRange]:
    if not 0 < len(requests) <= MAX_LEAVES:
        raise errors.ProtocolError(f"{len(requests)} leaves were requested; the limit is {MAX_LEAVES} per request")
    ranges = []
    for text, size, offset, length, head in requests:
        cid = CID.parse(text)
        if cid.codec != RAW or cid.is_identity or not 0 <= offset < offset + length <= size <= wire.MAX_BLOCK:
            raise errors.ProtocolError("each leaf requires a raw CID, the size of a block, and a range within that")
        ranges.append(LeafRange(cid, size, offset, offset + length, decode_head(head)))
    if sum(it.size for it in ranges) > MAX_LEAVES_BYTES:
        raise errors.TooBig(f"the leaves of one request must not total more than {MAX_LEAVES_BYTES} bytes")
    return ranges


@contextlib.contextmanager
def leaves_at_hand(runs: RunReader, buffers: BufferPool, ranges: Sequence[LeafRange]) -> Iterator[Found]:
    """Lend the ranges whose leaves are found in time. A leaf that several clients want is read once. Raises Busy."""
    wanted = list(dict.fromkeys(Wanted(it.cid, it.size) for it in ranges))
    run = Run(buffers, str(id(wanted)), wanted, most=MAX_LEAVES)
    with contextlib.closing(run.slots):
        leaves = {Wanted(run.cids[at], len(it)): it for at, it in runs.read_at_hand(run, FETCH_TIMEOUT_S).items()}
        yield {
            index: (it.head, leaf[it.start : it.stop])
            for index, it in enumerate(ranges) if (leaf := leaves.get(Wanted(it.cid, it.size)))
        }


def write_each(fds: Sequence[int], found: Found) -> list[int]:
    """Write as much to each socket as it accepts now, and return those counts."""
    sent = [0] * len(fds)
    for index, pieces in found.items():
        with contextlib.suppress(OSError):  # full or disconnected; the caller finds out which when it sends the rest
            sent[index] = os.writev(fds[index], pieces)
    return sent
