"""Sizes the window of blocks in flight to one peer, which grows with the round-trip time.

Each connection sends one block and waits for the response. On a high-latency link a block takes two round trips: one
for the response, and about one more because TCP adapts to this very pattern (docs/internals/RUNTIME.md). The window is
the number of connections that fill 1 Gbit/s at that pace, with a minimum that keeps disks and cores busy on a LAN.
There, eight connections store no faster than four.

A link may have both high latency and low bandwidth. Blocks would then only queue and time out, so each fast block opens
the window by one, and a slow one resets it to the minimum.

`SO_SNDBUF` would not help, because it disables the kernel's autotuning. Pipelining would fill the pauses, but an
aborted request would take the following ones with it. Pipelining and more buffers would be needed for 10 Gbit/s over 50
ms.
"""

from __future__ import annotations

import collections
import math

MIN_WINDOW = 4
MAX_WINDOW = 12
"""With the other connection pools, this is half of a member's limit (`net/connection_limits.CONNECTIONS_PER_MEMBER`).
"""
LINE_RATE = 125e6
BLOCK_BYTES = 1024 * 1024
ROUND_TRIPS = 2
"""Round trips per block."""
FAST_BLOCK_S = 1.0
"""A block that takes less than this, excluding round trips, was not queued. This is far below the request timeouts."""
RTT_SAMPLES = 8
"""Number of round-trip samples. The minimum is used, since longer ones reflect load rather than distance."""


class PeerWindow:
    """The transfer window for one peer, based on recent latency."""

    def __init__(self) -> None:
        self._round_trips_s: collections.deque[float] = collections.deque(maxlen=RTT_SAMPLES)
        self._limit = MIN_WINDOW

    def record_rtt(self, round_trip_s: float) -> None:
        """Record the round-trip time of a small request."""
        self._round_trips_s.append(round_trip_s)

    def record_block(self, seconds: float) -> None:
        """Record the time from sending a block to its response, excluding the wait for a connection."""
        is_fast = seconds < FAST_BLOCK_S + self._latency_s
        self._limit = min(MAX_WINDOW, self._limit + 1) if is_fast else MIN_WINDOW

    @property
    def _latency_s(self) -> float:
        return ROUND_TRIPS * min(self._round_trips_s, default=0.0)

    @property
    def size(self) -> int:
        """The number of concurrent blocks, from MIN_WINDOW to MAX_WINDOW; MIN_WINDOW until there are measurements."""
        return max(MIN_WINDOW, min(self._limit, math.ceil(self._latency_s * LINE_RATE / BLOCK_BYTES)))

    def size_for(self, disks: int) -> int:
        """Return the window to a peer with this many `[storage] disks`, whose syncs need many blocks at any latency."""
        return self._limit if disks else self.size
