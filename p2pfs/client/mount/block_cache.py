"""Fetches, verifies and caches a mount's blocks: singly, in batches of small ones, or as the leaves of a range."""

import collections
import contextlib
import itertools
import math
import threading
import time
from collections.abc import Callable, Hashable, Iterable, Iterator, Sequence
from functools import partial

from p2pfs import errors
from p2pfs.client.download import matching_ranges
from p2pfs.client.download.dir_blocks import fetch_batch
from p2pfs.client.mount.tree_nodes import FRESH_S, Directory, Node
from p2pfs.client.rpc.calls import Calls
from p2pfs.client.rpc.deadline import Deadline
from p2pfs.formats.ipld import branch
from p2pfs.formats.ipld.cid import CID
from p2pfs.formats.ipld.dag import Span
from p2pfs.formats.ipld.multibuffer_hashes import LANES
from p2pfs.formats.ipld.multihash import Multihash, digest_of, match_each
from p2pfs.pins.verbs import READ, ReadRange
from p2pfs.protocol.block_batch import MAX_BLOCKS_PER_BATCH

RETRY_S = 0.1
IMPATIENT_S, SHORT_TIMEOUT_S = 5.0, 2.0
"""For a while after a deadline has passed, requests get one short attempt. Otherwise the kernel's repeat of a failed
read, and the reads that queued behind it, would each wait again."""
_TRANSIENT = (errors.Unreachable, errors.Busy, errors.DeadlinePassed, errors.Interrupted, errors.TooFewNodes)

ENTRY_OVERHEAD_BYTES = 400
MAX_SPANS = 16_384
MAX_LISTED = 300_000
"""The entries of stored directories that are kept, at about 120 bytes each."""
MAX_NODES = 10_000
AHEAD_THREADS = 2


class Blocks:
    """The content that a mount has in memory."""

    def __init__(self, remote: Remote, cache_bytes: int) -> None:
        self.remote = remote
        self.cache_bytes = cache_bytes
        self.cache: Cache[Hashable, bytes] = Cache(cache_bytes, lambda it: len(it) + ENTRY_OVERHEAD_BYTES)
        """Blocks by their multihash, and decrypted segments."""
        self.spans: Cache[tuple[CID, int], list[Span]] = Cache(MAX_SPANS, lambda it: len(it) + 1)
        self.listings: Cache[CID, list[bytes]] = Cache(MAX_LISTED, lambda it: len(it) + 4, min_entries=4)
        self.pages: Cache[tuple[Directory, int], list[Node]] = Cache(MAX_NODES, len)
        self.recent: Cache[tuple[Directory, bytes], Node] = Cache(MAX_NODES, lambda _: 1, FRESH_S)
        """Entries of folders that can change."""
        self.refreshed: Cache[Directory, Directory] = Cache(64, lambda _: 1, FRESH_S)
        self._tasks: collections.deque[Callable[[], None]] = collections.deque(maxlen=2 * AHEAD_THREADS)
        self._threads = threading.Semaphore(AHEAD_THREADS)

    def load(self, cid: CID) -> bytes:
        """Return a block."""
        if cid.is_identity:
            return digest_of(cid.multihash)
        return self.cache.get_or_fetch(
            cid.multihash, lambda: self.remote.ask(lambda *call: matching_ranges.loader(*call)(cid))
        )

    def prefetch(self, cids: Iterable[CID]) -> None:
        """Fetch the small ones among these blocks in few requests."""
        wanted = {it.multihash: it for it in cids if not it.is_identity}
        with self.cache.claiming(wanted) as claimed:
            missing = (cid for key, cid in wanted.items() if key in claimed)
            while len(batch := list(itertools.islice(missing, MAX_BLOCKS_PER_BATCH))) > 1:
                for key, block in self.remote.ask(partial(fetch_batch, cids=batch)).items():
                    self.cache.put(key, block)

    def leaf(self, root: CID, span: Span) -> bytes:
        """Return the block of a span. It is read through its file, since only that leads the node to its parity."""
        if not _is_range(span):
            return self.load(span.cid)
        return self.cache.get_or_fetch(span.cid.multihash, lambda: self.remote.ask(partial(self._read, root, [span])))

    def prefetch_leaves(self, root: CID, spans: Sequence[Span]) -> None:
        """Fetch consecutive leaves of a file, with a request for each run of missing ones."""
        with self.cache.claiming(it.cid.multihash for it in spans if _is_range(it)) as claimed:
            for is_missing, run in itertools.groupby(spans, lambda it: it.cid.multihash in claimed):
                if is_missing:
                    self.remote.ask(partial(self._read, root, list(run)))

    def _read(self, root: CID, spans: list[Span], calls: Calls, deadline: Deadline) -> bytes:
        """Cache the leaves as they arrive, and return the last. Several are hashed faster together."""
        length = sum(it.size or 0 for it in spans)
        parts = calls.stream(deadline, READ, ReadRange(str(root), spans[0].offset - spans[0].skip, length))
        with contextlib.closing(parts):
            leaves = _cut_leaves(parts, spans)
            while run := list(itertools.islice(leaves, LANES)):
                if not all(match_each(run)):
                    raise errors.Corrupt(f"{root}: the node sent different bytes than requested")
                for multihash, block in run:
                    self.cache.put(multihash, block)
        return block

    def in_background(self, task: Callable[[], None]) -> None:
        """Fetch ahead. The task may be dropped or fail: a reader that needs its result fetches it itself."""
        self._tasks.append(task)
        if self._threads.acquire(blocking=False):
            threading.Thread(target=self._run_tasks, name="read-ahead", daemon=True).start()

    def _run_tasks(self) -> None:
        try:
            with contextlib.suppress(IndexError, errors.P2pfsError):
                while True:
                    self._tasks.popleft()()
        finally:
            self._threads.release()


def _cut_leaves(parts: Iterator[bytes], spans: list[Span]) -> Iterator[tuple[Multihash, bytes]]:
    rest = b""
    for span in spans:
        size = span.size or 0
        while len(rest) < size and (part := next(parts, None)) is not None:
            rest += part
        yield span.cid.multihash, rest[:size]  # no copy if a part is one leaf
        rest = rest[size:]
    if rest or any(parts):
        raise errors.ProtocolError("the node sent more bytes than requested")


def _is_range(span: Span) -> bool:
    """Return whether a span's block is nothing but a range of its file."""
    return branch.is_plain(span.cid) and not span.cid.is_identity


class Remote:
    """Sends the requests of all threads, and repeats them while the node is away."""

    def __init__(self, calls: Calls, timeout_s: float) -> None:
        self._calls = calls
        self._timeout_s = timeout_s
        self._impatient_until = -math.inf
        self.is_patient = False
        """Whether requests are repeated. Before the mount exists, a user should hear of a failure at once."""

    def ask[T](self, request: Callable[[Calls, Deadline], T]) -> T:
        """Return what `request` does, which must be safe to repeat. Raises P2pfsError within the timeout."""
        if time.monotonic() < self._impatient_until:
            return request(self._calls, Deadline(min(self._timeout_s, SHORT_TIMEOUT_S)))
        deadline = Deadline(self._timeout_s)
        while True:
            try:
                return request(self._calls, deadline)
            except _TRANSIENT:
                if not self.is_patient or deadline.remaining_s() <= 2 * RETRY_S:
                    self._impatient_until = time.monotonic() + IMPATIENT_S
                    raise
            time.sleep(RETRY_S)


class Cache[K: Hashable, V]:
    """A thread-safe cache that drops what was used least recently, and lets threads share a fetch. No value is None."""

    def __init__(self, capacity: int, weigh: Callable[[V], int], ttl_s: float = math.inf, min_entries: int = 1) -> None:
        """`min_entries` are kept even if they weigh more than `capacity`."""
        self._capacity, self._weigh, self._ttl_s, self._min_entries = capacity, weigh, ttl_s, min_entries
        self._weight = 0
        self._entries: collections.OrderedDict[K, tuple[V, float]] = collections.OrderedDict()
        self._claims: dict[K, object] = {}
        self._lock = threading.RLock()
        self._changed = threading.Condition(self._lock)

    def get(self, key: K) -> V | None:
        """Return a value, or None."""
        with self._lock:
            entry = self._entries.get(key)
            if entry is None or entry[1] < time.monotonic():
                return None
            self._entries.move_to_end(key)
            return entry[0]

    def put(self, key: K, value: V) -> None:
        """Keep a value."""
        with self._lock:
            if old := self._entries.pop(key, None):
                self._weight -= self._weigh(old[0])
            self._entries[key] = value, time.monotonic() + self._ttl_s
            self._weight += self._weigh(value)
            while self._weight > self._capacity and len(self._entries) > self._min_entries:
                self._weight -= self._weigh(self._entries.popitem(last=False)[1][0])
            self._changed.notify_all()

    def get_or_fetch(self, key: K, fetch: Callable[[], V]) -> V:
        """Return a value. If another thread is fetching it, wait for that attempt, which has a deadline.

        It waits for no further one: if the waiting threads took turns, their deadlines would add up.
        """
        with self._lock:
            claim = self._claims.get(key)
            while (value := self.get(key)) is None and claim is not None and self._claims.get(key) is claim:
                self._changed.wait()
            if value is not None:
                return value
        with self.claiming([key]):
            self.put(key, value := fetch())
            return value

    @contextlib.contextmanager
    def claiming(self, keys: Iterable[K]) -> Iterator[set[K]]:
        """Yield the keys that are neither cached nor being fetched. Other threads wait for them during the block."""
        with self._lock:
            claimed = {it for it in keys if it not in self._claims and self.get(it) is None}
            self._claims |= dict.fromkeys(claimed, object())
        try:
            yield claimed
        finally:
            with self._lock:
                for key in claimed:
                    del self._claims[key]
                self._changed.notify_all()
