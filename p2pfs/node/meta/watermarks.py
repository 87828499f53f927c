"""Tracks up to what time this node has seen each member's catalog, to distinguish removed pins from unseen ones.

A watermark T for a member means that every record it had at T, or a newer one with the same key, has reached this node.
Watermarks come from syncing with that member, or indirectly from others that did (docs/CATALOG.md).
"""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path

from p2pfs import errors
from p2pfs.core.meta.pins import CLOCK_SLACK_MS, Sight
from p2pfs.core.protocol import wire
from p2pfs.core.swim.member import ID
from p2pfs.node.meta.catalog import ReplicatedCatalog
from p2pfs.store.meta.catalog import COMPARED

MAX_WATERMARKS = 8192
"""Limit on indirect watermarks, in a response and in memory. Pins removed by members beyond it may reappear."""
KEEP_MS = 60_000
"""How often the time of the last sync with a member is saved."""
KEEP_VIA_MS = 3_600_000
"""How often indirect watermarks are saved. Every sync updates them for all members."""
VIA = f"{COMPARED}via."
_MAX_MS = 10**15


class Watermarks:
    """Watermarks by member, in Unix milliseconds. They are persisted in the catalog's notes."""

    def __init__(self, replicated_catalog: ReplicatedCatalog, own_id: str) -> None:
        self._replicated_catalog = replicated_catalog
        self._own_id = own_id
        self._direct: dict[str, int] = {}
        """The start time of the last sync that left no difference."""
        self._via: dict[str, int] = {}
        self._kept: dict[str, int] = {}
        self._is_read = False

    def forget(self) -> None:
        """Drop the cached watermarks after the catalog was rebuilt, so that they are read again from its notes."""
        for notes in (self._direct, self._via, self._kept):
            notes.clear()
        self._is_read = False

    def direct_ms(self, id: str) -> int:
        """Return when this catalog was last in sync with that member's, or 0 if never."""
        self._read()
        return self._direct.get(id, 0)

    def seen(self) -> dict[str, int]:
        """Return the newest MAX_WATERMARKS watermarks, direct or indirect, as reported to other members."""
        self._read()
        all = {id: max(self._direct.get(id, 0), self._via.get(id, 0)) for id in {*self._direct, *self._via}}
        return dict(sorted(all.items(), key=lambda item: item[1])[-MAX_WATERMARKS:])

    def sights(self, id: str, told: Mapping[str, int] | None) -> tuple[Sight, Sight]:
        """Return what this node has seen of a member and vice versa. `told` is its watermarks, if it sent any."""
        direct_ms, seen = self.direct_ms(id), self.seen()
        if told is not None:
            latest_ms = self._latest_ms()
            told = {other: ms for other, ms in told.items() if ms <= latest_ms}
        ours = seen.get(id, 0)
        theirs = max(direct_ms, (told or {}).get(self._own_id, 0))
        both = {id, self._own_id}
        return (
            Sight(direct_ms, ours, {**seen, **dict.fromkeys(both, ours)}),
            Sight(direct_ms, theirs, None if told is None else {**told, **dict.fromkeys(both, theirs)}),
        )

    def note(self, id: str, at_ms: int, told: Mapping[str, int] | None, of: Path | None) -> None:
        """Record that this catalog was in sync with a member's at `at_ms`, and adopt the watermarks it sent before.

        `of` is the catalog's `quarantined` value at that time. If the catalog was rebuilt since, nothing is recorded.
        """
        self._read()
        if self._replicated_catalog.catalog.quarantined != of:
            return
        self._direct[id] = at_ms
        changed = {}
        if not 0 <= at_ms - self._kept.get(COMPARED + id, 0) < KEEP_MS:
            changed[COMPARED + id] = at_ms
        for other, ms in (told or {}).items():
            is_new = ms > max(self._direct.get(other, 0), self._via.get(other, 0))
            if other == self._own_id or not is_new or ms > at_ms + CLOCK_SLACK_MS:
                continue
            if other not in self._via and len(self._via) >= MAX_WATERMARKS:
                continue
            self._via[other] = ms
            if ms - self._kept.get(VIA + other, 0) >= KEEP_VIA_MS:
                changed[VIA + other] = ms
        self._keep(changed, of)

    def _keep(self, changed: dict[str, int], of: Path | None) -> None:
        if changed:
            self._kept |= changed
            self._replicated_catalog.run(self._replicated_catalog.catalog.keep_sights, changed, of)

    def _latest_ms(self) -> int:
        return self._replicated_catalog.now_ms() + CLOCK_SLACK_MS

    def _read(self) -> None:
        while not self._is_read:
            self._read_notes()
        # A watermark in the future was recorded while clocks were ahead. Its true value is unknown, so drop it.
        latest_ms, struck = self._latest_ms(), {}
        for notes, prefix in ((self._direct, COMPARED), (self._via, VIA)):
            for id in [id for id, ms in notes.items() if ms > latest_ms]:
                del notes[id]
                struck[prefix + id] = 0
        self._keep(struck, self._replicated_catalog.catalog.quarantined)

    def _read_notes(self) -> None:
        of = self._replicated_catalog.catalog.quarantined
        found = self._replicated_catalog.run(self._replicated_catalog.catalog.recall_all, COMPARED)
        if self._replicated_catalog.catalog.quarantined != of:
            return  # these notes may come from the previous catalog
        for key, value in found.items():
            notes, prefix = (self._via, VIA) if key.startswith(VIA) else (self._direct, COMPARED)
            id = key.removeprefix(prefix)
            notes[id] = max(notes.get(id, 0), int(value))
            self._kept[key] = max(self._kept.get(key, 0), int(value))
        self._is_read = True


def parse_seen(answer: bytes) -> dict[str, int] | None:
    """Parse the watermarks in the response to an empty PIN; None for an older version. Raises ProtocolError."""
    told = wire.parse_json(answer, dict).get("seen")
    if told is None:
        return None
    if not isinstance(told, dict) or len(told) > MAX_WATERMARKS:
        raise errors.ProtocolError(f"a member's watermarks must be an object of at most {MAX_WATERMARKS} ids")
    for id, ms in told.items():
        if not ID.fullmatch(id) or type(ms) is not int or not 0 <= ms < _MAX_MS:
            raise errors.ProtocolError(f"invalid watermark for {ascii(id)[:60]}: {ascii(ms)[:60]}")
    return told
