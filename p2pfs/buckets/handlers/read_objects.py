"""Handles READOBJECTS and SENDLEAVES, which batch the S3 gateway's reads to share round trips, and LISTOBJECTS."""

import contextlib
import itertools
import logging
import os
from collections.abc import Sequence
from dataclasses import dataclass
from stat import S_ISSOCK
from typing import NamedTuple

from p2pfs import errors, green
from p2pfs.buckets import verbs
from p2pfs.buckets.bucket_objects import Objects, listed_objects
from p2pfs.buckets.gateway_verbs import MAX_OBJECTS, READOBJECTS, SENDLEAVES, LeafRequest, Lookup
from p2pfs.buckets.master_keys.master_keys import MasterKeys
from p2pfs.buckets.names import check_text, split_name
from p2pfs.buckets.rows import OBJECT, object_of
from p2pfs.buckets.verbs import ObjectsRequest
from p2pfs.content.fetch_block import Fetcher
from p2pfs.content.reading.small_reads import SmallReader
from p2pfs.content.stripes.components import StripeStore
from p2pfs.disks.buffers import BufferPool
from p2pfs.disks.local_store import LocalStore
from p2pfs.formats.ipld.cid import CID, RAW
from p2pfs.formats.stripes.pieces import MIN_CONTENT_BYTES
from p2pfs.ledger.replicated_ledger import ReplicatedLedger
from p2pfs.ledger.rows import Row, RowKey
from p2pfs.net.handler_session import Session, handles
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
    fetcher: Fetcher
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

    @handles(SENDLEAVES)
    def leaves(self, session: Session, requests: list[LeafRequest]) -> list[int]:
        """Write a range of each leaf to the socket that was passed for it, as far as that takes no waiting."""
        if len(requests) > MAX_OBJECTS:
            raise errors.ProtocolError(f"{len(requests)} leaves were requested; the limit is {MAX_OBJECTS} per request")
        # Close the sockets before responding: the gateway can only reset a connection if it holds the last descriptor.
        with contextlib.ExitStack() as stack:
            fds = []
            for _ in requests:
                fds.append(session.take_descriptor(S_ISSOCK, "a connection"))
                stack.callback(os.close, fds[-1])
            ranges = list(map(_leaf_range, requests, fds))
            if sum(it.size for it in ranges) > wire.MAX_BLOCK:
                raise errors.TooBig(f"the leaves of one request must not total more than {wire.MAX_BLOCK} bytes")
            with self.paced_buffers.share_for(session.quota_key).buffer() as scratch:
                sent = send_leaves(self.local, self.fetcher, ranges, scratch)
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


def _leaf_range(request: LeafRequest, fd: int) -> LeafRange:
    text, size, offset, length, head = request
    cid = CID.parse(text)
    if cid.codec != RAW or cid.is_identity or not 0 <= offset < offset + length <= size or os.get_blocking(fd):
        raise errors.ProtocolError("SENDLEAVES requires a raw CID, a range within it, and a non-blocking socket")
    return LeafRange(cid, size, offset, offset + length, fd, decode_head(head))


# --- send leaves ---------------------------------------------------------------------------------------
# Writes a batch of single-leaf files to HTTP clients' sockets, without waiting for any client.
#
# One job reads, verifies and sends all local leaves, so a leaf costs no greenlet and no thread switch of its own.

log = logging.getLogger(__name__)

FETCH_TIMEOUT_S = 1.5
"""How long the other clients of a batch wait for a leaf from a peer. It is then left out."""


class LeafRange(NamedTuple):
    """A range of a raw leaf of `size` bytes, and the non-blocking socket to write it to."""

    cid: CID
    size: int
    start: int
    stop: int
    fd: int
    head: bytes = b""
    """What precedes the range, and is sent only with it."""

    def send(self, leaf: memoryview) -> int:
        """Write as much of the range as the socket accepts now, and return that count."""
        try:
            return os.writev(self.fd, [self.head, leaf[self.start : self.stop]])
        except OSError:  # full or disconnected; the caller finds out which when it sends the rest
            return 0


def send_leaves(local: LocalStore, fetcher: Fetcher, ranges: Sequence[LeafRange], scratch: memoryview) -> list[int]:
    """Send each range from its verified leaf, and return the bytes sent of each: 0 if the leaf was not found in time.

    `scratch` is a pool buffer, and the sizes must not total more than its length.
    """
    sent = [0] * len(ranges)

    def send(index: int, leaf: memoryview) -> None:
        sent[index] = ranges[index].send(leaf)

    def fetch(index: int, view: memoryview) -> None:
        try:
            send(index, view[: fetcher.remote_block(ranges[index].cid, view)])
        except errors.P2pfsError as error:
            log.info("a leaf is left out of its batch: %s", error)

    ends = itertools.accumulate(it.size for it in ranges)
    views = [scratch[end - it.size : end] for it, end in zip(ranges, ends, strict=True)]
    large = {index: (it.cid.multihash, views[index]) for index, it in enumerate(ranges) if it.size >= MIN_CONTENT_BYTES}
    cut = fetcher.stripes.read_cut(large, send, FETCH_TIMEOUT_S) if fetcher.stripes and large else set()
    if not (whole := [index for index in range(len(ranges)) if index not in cut]):
        return sent
    blocks, group = [ranges[it].cid.multihash for it in whole], green.Group("leaves")
    absent = local.read_each(blocks, scratch, lambda it, leaf: send(whole[it], leaf))
    fetches = [group.spawn("fetch", fetch, whole[it], views[whole[it]]) for it in absent]
    try:
        green.wait(fetches, FETCH_TIMEOUT_S)
    finally:
        green.kill_all(fetches)
    return sent
