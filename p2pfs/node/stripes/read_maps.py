"""Remembers which stripe maps the current reads need, so that those are loaded ahead of the audit's order.

A client reads content by its CID, just after it was given the row or pin that names the map. So the node notes the map
when it hands a row out, and no request has to carry it.
"""

from __future__ import annotations

import collections
import contextlib
import json
from collections.abc import Callable, Iterable, Iterator
from typing import TypeVar

from p2pfs import errors
from p2pfs.core.ipld.cid import CID
from p2pfs.core.meta.ledger import Row
from p2pfs.core.meta.pins import Pin
from p2pfs.core.redundancy import Coding

MAX_ENTRIES = 100_000
"""The oldest are forgotten, and a read that needs one of those waits for the index."""

Key = TypeVar("Key")
Value = TypeVar("Value")


class ReadMaps:
    """It notes nothing while the index is complete."""

    def __init__(self, is_needed: Callable[[], bool]) -> None:
        self.find_pins: Callable[[CID], list[Pin]] = lambda root: []
        self._is_needed = is_needed
        self._codings: collections.OrderedDict[str, object] = collections.OrderedDict()
        """By root, from the rows that were handed out."""
        self._wanted: collections.OrderedDict[CID, bool] = collections.OrderedDict()
        """The roots that are being read, and (True) the map blocks that they lead to. The newest is last."""

    def note_rows(self, values: Iterable[str | None]) -> None:
        """Note the values of rows that a client is given. This does not block."""
        if not self._is_needed():
            return
        for value in values:
            if value and '"coding"' in value:
                with contextlib.suppress(ValueError, KeyError):
                    fields = json.loads(value)
                    _add(self._codings, str(fields["cid"]), fields["coding"])

    def note_read(self, root: CID) -> None:
        """Note that a read of this object or pin begins. This does not block."""
        if self._is_needed():
            _add(self._wanted, root, False)

    def note_maps(self, blocks: Iterable[CID]) -> None:
        """Have `take` return these map blocks next."""
        for block in blocks if self._is_needed() else ():
            _add(self._wanted, block, True)

    def noting(self, rows: Iterable[Row]) -> Iterator[Row]:
        """Yield the rows, and note each."""
        for row in rows:
            self.note_rows([row.value])
            yield row

    def take(self) -> CID | None:
        """Return a map block of the latest read that has one left."""
        while self._wanted:
            cid, is_map = self._wanted.popitem()
            if is_map:
                return cid
            codings = [pin.coding for pin in self.find_pins(cid)]
            with contextlib.suppress(errors.ProtocolError):
                codings.append(Coding.parse(self._codings.get(str(cid))))
            self.note_maps(it.map for it in codings if it and it.map)
        return None

    def trim(self) -> None:
        """Forget everything once the index is complete. Call this every few seconds."""
        if not self._is_needed():
            self._codings.clear()
            self._wanted.clear()


def _add(entries: collections.OrderedDict[Key, Value], key: Key, value: Value) -> None:
    entries[key] = value
    entries.move_to_end(key)
    if len(entries) > MAX_ENTRIES:
        entries.popitem(last=False)
