"""What the gateway processes of one node share, so that clients see them as one."""

import contextlib
import json
import mmap
import os
import socket

from p2pfs import metrics

STAMP_BYTES = 8
REPORT_COUNTS = 200
"""The counts in one message, which must fit into the socket's buffer however many have piled up."""


class Siblings:
    """This process's connection to the others. Until `join`, it is alone."""

    def __init__(self) -> None:
        self._stamp: bytearray | mmap.mmap = bytearray(STAMP_BYTES)
        self._counts: socket.socket | None = None

    def join(self, stamp_fd: int, counts_fd: int) -> None:
        """Use the shared memory and the socket that the node has passed on."""
        self._stamp = mmap.mmap(stamp_fd, STAMP_BYTES)
        self._counts = socket.socket(fileno=counts_fd)
        self._counts.setblocking(False)

    def cache_key(self, name: str) -> str:
        """Return the key under which to cache a bucket's settings or a credential. Call this before reading it.

        The node changes all keys when it recalls the leases.
        """
        return self._stamp[:].hex() + name

    def outdate_caches(self) -> None:
        """Change every `cache_key` in all processes. Unlike a counter, a random value needs no lock."""
        self._stamp[:] = os.urandom(STAMP_BYTES)

    def report_counts(self) -> None:
        """Send the new counts to the node."""
        if self._counts is not None and (counts := metrics.take_gateway_counts()):
            try:
                while counts:
                    self._counts.send(json.dumps(counts[:REPORT_COUNTS]).encode())
                    del counts[:REPORT_COUNTS]
            except OSError:  # the node is stalled or gone
                metrics.add_gateway_counts(counts)

    def send_heartbeat(self, accept_error: str) -> None:
        """Tell the node that this process responds, and why it cannot accept connections, if so."""
        if self._counts is not None:
            with contextlib.suppress(OSError):  # the node is stalled or gone
                self._counts.send(json.dumps(accept_error).encode())


SIBLINGS = Siblings()
