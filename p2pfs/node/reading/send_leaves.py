"""Writes a batch of single-leaf files to HTTP clients' sockets, without waiting for any client.

One job reads, verifies and sends all local leaves, so a leaf costs no greenlet and no thread switch of its own.
"""

from __future__ import annotations

import itertools
import logging
import os
from collections.abc import Sequence
from typing import NamedTuple

from p2pfs import errors, green
from p2pfs.core.ipld.cid import CID
from p2pfs.core.stripes.pieces import MIN_CONTENT_BYTES
from p2pfs.node.transfer.fetch_block import Fetcher
from p2pfs.node.transfer.local_store import LocalStore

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
