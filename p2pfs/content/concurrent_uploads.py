"""What the concurrent uploads of a node share: the memory in which their leaves wait for a run, and the lanes of MD5.

When one upload needs its buffers back, its MD5 job also hashes the waiting leaves of others, at almost no cost.
"""

import collections
import contextlib
import itertools
import math
import time
from collections.abc import Iterable
from typing import NamedTuple

from p2pfs import errors, green
from p2pfs.disks.local_store import LocalStore
from p2pfs.formats.ipld import multibuffer_hashes

MAX_ROUNDS = 8
"""The most leaves of one upload in a job, for which the other uploads in it may have to wait."""
MAX_WAITING_SHARE = 5 / 8
"""The share of the pool that waiting runs may hold. Beyond it one is written, whatever its client does."""
SLOWER_FACTOR = 4
"""That is the fullest, unless another has waited this many times as long as the last one needed to grow."""


class _Waiting(NamedTuple):
    buffers: int
    since: float


class ConcurrentUploads:
    """The runs that wait for more leaves, each known by the event that closes it, and the unhashed leaves."""

    def __init__(self) -> None:
        self.waiting_runs: dict[green.Event, _Waiting] = {}
        """The one that grew last is last."""
        self.md5_queues: dict[Md5Queue, None] = {}
        """Those that have leaves, oldest first."""

    def keep_waiting(self, run: green.Event, buffers: int, pool_size: int) -> None:
        """Record that a run has grown."""
        runs, now = self.waiting_runs, time.monotonic()
        gap_s = now - runs.pop(run).since if run in runs else math.inf
        runs[run] = _Waiting(buffers, now)
        if sum(it.buffers for it in runs.values()) >= MAX_WAITING_SHARE * pool_size:
            is_slower = now - runs[idlest := next(iter(runs))].since > SLOWER_FACTOR * gap_s
            self.close(idlest if is_slower else max(runs, key=lambda it: runs[it].buffers))

    def close(self, run: green.Event) -> None:
        """Let a run be written with the leaves that it has."""
        self.waiting_runs.pop(run, None)
        run.set()


class Md5Queue:
    """The leaves of one stream that its MD5 lacks."""

    def __init__(self, local: LocalStore, uploads: ConcurrentUploads) -> None:
        self._md5 = multibuffer_hashes.Md5()
        self._local, self._waiting = local, uploads.md5_queues
        self._leaves: collections.deque[memoryview] = collections.deque()
        self._hashed_bytes = 0
        self._lock = green.Semaphore(1)

    def add(self, leaves: Iterable[memoryview]) -> None:
        """Queue the next leaves. Their memory must not change before `advance` has passed them, or `close`."""
        self._leaves.extend(it[:] for it in leaves if it)  # the caller may release its own views
        if self._leaves:
            self._waiting[self] = None

    def advance(self, offset: int) -> None:
        """Hash the stream at least up to an offset."""
        with self._lock:
            while self._hashed_bytes < offset and self._leaves:
                with contextlib.ExitStack() as locks:
                    others = (it for it in list(self._waiting) if it._lock.acquire(blocking=False))
                    spare_lanes = multibuffer_hashes.LANES - 1 if multibuffer_hashes.is_available() else 0
                    queues = [self, *itertools.islice(others, spare_lanes)]
                    for other in queues[1:]:
                        locks.callback(other._lock.release)
                    self._hash(queues, min(MAX_ROUNDS, len(self._leaves)))

    def _hash(self, queues: list[Md5Queue], count: int) -> None:
        def update() -> None:
            for updates in rounds:
                multibuffer_hashes.Md5.update_together(updates)

        # A job ends even if its caller is killed, so the other uploads stay right.
        rounds = [[(it._md5, it._take()) for it in queues if it._leaves] for _ in range(count)]
        self._local.run(update)

    def _take(self) -> memoryview:
        self._hashed_bytes += len(leaf := self._leaves.popleft())
        if not self._leaves:
            del self._waiting[self]
        return leaf

    def digest(self, size: int) -> bytes:
        """Return the MD5 of the whole stream, which has this size."""
        if self._md5.length != size:
            raise errors.InternalError(f"the MD5 has {self._md5.length} of {size} bytes")
        return self._md5.digest()

    def close(self) -> None:
        """Give up. Another upload's job may still read the leaves, which can spoil only this unused digest."""
        self._leaves.clear()
        self._waiting.pop(self, None)
