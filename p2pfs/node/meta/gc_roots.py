"""All that is to be kept, whatever door it came by: what is pinned, and what is in buckets.

What a row of the ledger keeps is shown as a pin, so that one audit, one repair and one collection serve both.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterable, Iterator
from operator import methodcaller
from typing import NamedTuple

from p2pfs import errors
from p2pfs.core.ipld.cid import CID
from p2pfs.core.meta.hlc import stamp_of
from p2pfs.core.meta.ledger import LAST, Row
from p2pfs.core.meta.pins import Pin
from p2pfs.node.meta.catalog import ReplicatedCatalog
from p2pfs.node.meta.raft_node import RaftNode
from p2pfs.store.meta.ledger_reader import Dropped

ORIGIN = "ledger"


class Written(NamedTuple):
    """A page of the ledger: whole changes."""

    pins: list[Pin]
    rows: int
    """Those without content, too."""
    up_to: int
    """The number of the last change."""


class GcRoots:
    """The roots of everything, for greenlets."""

    def __init__(
        self, pinning: ReplicatedCatalog, keeping: RaftNode, refresh: Callable[[], None], replicas: Callable[[], int],
        check_complete: Callable[[], None] = lambda: None,
    ) -> None:
        """`refresh` sees to it that this node's copy of the ledger is as new as anybody's, and `check_complete` that
        `written` meets all of its rows. Both raise P2pfsError.

        `replicas`: the cluster's setting, which objects follow, however few members there were when they came.
        """
        self.pinning = pinning
        self.refresh = refresh
        self.check_complete = check_complete
        self._keeping = keeping
        self._replicas = replicas

    def on_change(self, tell: Callable[[list[Pin]], None]) -> None:
        """`tell` is called on the hub with what came and went, and must not block."""
        self.pinning.on_change = tell
        self._keeping.on_change = lambda changed: tell([
            *pins_of(changed.rows, self._replicas()), *map(dropped_pin, changed.dropped),
        ])

    @property
    def count(self) -> int:
        """How many there are, about."""
        return self.pinning.run(self.pinning.catalog.counts).live + self._keeping.read_any(lambda it: it.kept()).rows

    def live(self, most: int) -> Iterator[list[Pin]]:
        """What is wanted, in pages of about `most`."""
        yield from self.pinned(most)
        yield from (page.pins for page in self.written(0, LAST, most))

    def pinned(self, most: int) -> Iterator[list[Pin]]:
        """Of that, the catalog's part."""
        after = None
        while page := self.pinning.run(self.pinning.catalog.pins, after, most):
            yield page
            after = page[-1]

    def written(self, after: int, up_to: int, most: int) -> Iterator[Written]:
        """Of the ledger's part, what is left of the changes in this range, oldest first."""
        while rows := self._keeping.read_any(methodcaller("written", after, up_to, most)):
            after = rows[-1].seq
            yield Written(list(pins_of(rows, self._replicas())), len(rows), after)

    def count_written(self, after: int, up_to: int) -> int:
        """How many rows `written` would read."""
        return self._keeping.read_any(lambda it: it.count_written(after, up_to))

    @property
    def whole_up_to(self) -> int:
        """What is `written` up to this change can only become less, while `basis` stays the same."""
        return self._keeping.whole_up_to

    @property
    def basis(self) -> object:
        """Another one when the same changes may want something else."""
        return self._keeping.beginnings, self._replicas()

    def removed(self, since_ms: int, most: int) -> Iterator[list[Pin]]:
        """What is not wanted any more since then."""
        after = None
        while page := self.pinning.run(self.pinning.catalog.removed_since, since_ms, after, most):
            yield page
            after = page[-1]
        last = ""
        while some := self._keeping.read_any(methodcaller("dropped", since_ms, last, most)):
            yield list(map(dropped_pin, some))
            last = some[-1].cid


def pins_of(rows: Iterable[Row], replicas: int) -> Iterator[Pin]:
    """What rows keep, in so many copies at least."""
    with_content = [(row.place, row.value) for row in rows if row.value is not None and '"cid"' in row.value]
    values = json.loads(f"[{','.join(value for _, value in with_content)}]")  # a page at once takes half of the time
    for (place, _), value in zip(with_content, values, strict=True):
        name = f"{place.bucket}/{place.key}"
        try:
            yield Pin(
                CID.parse(value["cid"]), name, value.get("size", 0), None,
                max(replicas, value.get("replicas", 1)), value.get("blocks", 1), value.get("at", 0) // 1000, 0, ORIGIN,
            )
        except (errors.BadCid, KeyError, TypeError) as error:
            raise errors.Corrupt(f"the ledger's row of {name!r} names no content: {error}") from None


def dropped_pin(dropped: Dropped) -> Pin:
    """What no row keeps since a while, as a tombstone."""
    stamp = stamp_of(dropped.at_ms)
    return Pin(CID.parse(dropped.cid), "", 0, None, 1, 1, dropped.at_ms // 1000, stamp, ORIGIN, removed=True)
