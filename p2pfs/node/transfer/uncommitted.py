"""Tracks the writes whose blocks are stored, and whose rows or pins are not committed yet.

They rely on their copies as a running store does, so `node/repair/horizon.py` counts them as running. Content
that waits too long for its gateway stops counting, and is confirmed again if a row for it comes after all.
"""

from __future__ import annotations

import collections
import contextlib
import math
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from typing import NamedTuple

from p2pfs.store.age_clock import since_boot_s

IDLE_S = 5.0
"""Content stops counting when no commit was tried for this long. A shorter time would only cost more confirmations."""
MAX_LAPSED = 20_000
"""Nearly all of them are uploads that were refused or abandoned. The oldest are forgotten."""


class Content(NamedTuple):
    """The `cid` and `coding` of a row. The coding is empty for replicas."""

    cid: str
    coding: str

    @classmethod
    def of(cls, fields: Mapping[str, object]) -> Content:
        """Return the content of a row's or a receipt's fields. Raises KeyError."""
        return cls(str(fields["cid"]), str(fields.get("coding", "")))


@dataclass(slots=True, eq=False)
class Upload:
    """Content that was stored for a row. Times are those of `since_boot_s`."""

    since: float
    """The copies that it counts on were written or renewed after this."""
    replicas: int
    placement: object
    """A sample of the placement at the end of its store."""
    ended_at: float
    active_at: float
    writers: int
    """How many uploads of this content it stands for."""


class Uncommitted:
    """No method blocks, so a lapse and the start of a commit cannot overlap."""

    def __init__(self) -> None:
        self._holds: dict[object, float] = {}
        self._borrowers: dict[object, float] = {}
        self._waiting: collections.OrderedDict[Content, Upload] = collections.OrderedDict()
        """By `active_at`."""
        self._lapsed: collections.OrderedDict[Content, Upload] = collections.OrderedDict()
        self._undecided: collections.deque[tuple[float, float]] = collections.deque()
        """Until when each commit with an unknown outcome counts, and from when."""
        self.ledger_writes_since: Callable[[], float] = lambda: math.inf
        """Such a commit counts for longer while the ledger's disk is stuck in a write, which may be that commit."""

    def __bool__(self) -> bool:
        return bool(self._waiting or self._lapsed)

    @contextlib.contextmanager
    def holding(self, since: float = math.inf) -> Iterator[float]:
        """Count as a store that runs during the `with` block, and began now or at `since`. Yields that time."""
        self._holds[key := object()] = since = min(since, since_boot_s())
        try:
            yield since
        finally:
            del self._holds[key]

    @contextlib.contextmanager
    def borrowing(self) -> Iterator[None]:
        """Note a write that renews nothing, and counts on the records that are live when the `with` block begins."""
        self._borrowers[key := object()] = since_boot_s()
        try:
            yield
        finally:
            del self._borrowers[key]

    def borrowed_s(self) -> float | None:
        """Return for how long the oldest such write has been running, or None if there is none."""
        return max((since_boot_s() - it for it in self._borrowers.values()), default=None)

    def add(self, content: Content, since: float, replicas: int, placement: object, writers: int) -> Upload:
        """Note content whose store is about to end. It replaces an earlier upload, whose copies it has confirmed."""
        self._lapse(now := since_boot_s())
        earlier = self._waiting.pop(content, None) or self._lapsed.pop(content, None)
        writers += earlier.writers if earlier else 0
        self._waiting[content] = Upload(since, replicas, placement, now, now, writers)
        return self._waiting[content]

    def release(self, content: Content) -> None:
        """End one upload of this content. Others still count, since its row may be deleted before theirs arrive."""
        for uploads in (self._waiting, self._lapsed):
            if upload := uploads.get(content):
                upload.writers -= 1
                if upload.writers <= 0:
                    del uploads[content]

    def find(self, content: Content) -> tuple[Upload | None, bool]:
        """Return any upload of this content, and whether it has counted all along. If so, it counts for longer."""
        self._lapse(now := since_boot_s())
        if (upload := self._waiting.get(content)) is None:
            return self._lapsed.get(content), False
        upload.active_at = now
        self._waiting.move_to_end(content)
        return upload, True

    def keep_counting(self, since: float, seconds: float) -> None:
        """Let all present writes count for `seconds` more, because an unanswered commit may still be applied.

        `since` is when the oldest running store began to rely on its copies; those stores are tracked elsewhere.
        """
        self._lapse(now := since_boot_s())
        while self._undecided and self._undecided[0][0] < now:  # merge these, or a stuck disk would let them pile up
            since = min(since, self._undecided.popleft()[1])
        if (since := min([since, *self._starts()])) < math.inf:
            self._undecided.append((now + seconds, since))

    def oldest_start(self) -> float:
        """Return the earliest time from which a write relies on its copies, or infinity."""
        self._lapse(since_boot_s())
        return min((*self._starts(), *(since for _, since in self._undecided)), default=math.inf)

    def _starts(self) -> list[float]:
        return [*self._holds.values(), *(it.since for it in self._waiting.values())]

    def _lapse(self, now: float) -> None:
        while self._waiting and next(iter(self._waiting.values())).active_at < now - IDLE_S:
            content, upload = self._waiting.popitem(last=False)
            self._lapsed[content] = upload
        while len(self._lapsed) > MAX_LAPSED:
            self._lapsed.popitem(last=False)
        while self._undecided and self._undecided[0][0] < min(now, self.ledger_writes_since()):
            self._undecided.popleft()
