"""Tracks up to what time this node has seen each member's catalog, to distinguish removed pins from unseen ones.

A watermark T for a member means that every record it had at T, or a newer one with the same key, has reached this node.
Watermarks come from syncing with that member, or indirectly from others that did (docs/internals/CATALOG.md).
"""

import logging
from collections.abc import Mapping
from pathlib import Path

from p2pfs.catalog.catalog import SYNCED_PREFIX
from p2pfs.catalog.pins import CLOCK_SLACK_MS, PeerWatermarks
from p2pfs.catalog.replicated_catalog import ReplicatedCatalog
from p2pfs.catalog.verbs import MAX_WATERMARKS

log = logging.getLogger(__name__)

SAVE_INTERVAL_MS = 60_000
"""How often the time of the last sync with a member is saved."""
SAVE_INDIRECT_MS = 3_600_000
"""How often indirect watermarks are saved. Every sync updates them for all members."""
INDIRECT = f"{SYNCED_PREFIX}via."


class Watermarks:
    """Watermarks by member, in Unix milliseconds. They are persisted in the catalog's notes."""

    def __init__(self, replicated_catalog: ReplicatedCatalog, own_id: str) -> None:
        self._replicated_catalog = replicated_catalog
        self._own_id = own_id
        self._direct: dict[str, int] = {}
        """The start time of the last sync that left no difference."""
        self._indirect: dict[str, int] = {}
        self._saved: dict[str, int] = {}
        """The notes by key. One that is 0 was dropped."""
        self._unsaved_drops = set[str]()
        self._is_loaded = False

    def reset(self) -> None:
        """Drop the cached watermarks after the catalog was rebuilt, so that they are read again from its notes."""
        for notes in (self._direct, self._indirect, self._saved):
            notes.clear()
        self._is_loaded = False

    def refresh(self) -> None:
        """Load the watermarks, and drop those in the future: a clock is or was wrong, and their values are unknown."""
        while not self._is_loaded:
            self._load_notes()
        latest_ms, dropped = self._latest_ms(), set()
        for notes, prefix in ((self._direct, SYNCED_PREFIX), (self._indirect, INDIRECT)):
            for id in [id for id, ms in notes.items() if ms > latest_ms]:
                del notes[id]
                dropped.add(prefix + id)
        if dropped:
            log.info("the clock is behind the last comparison of catalogs; a forgotten node may bring back old pins")
            self._unsaved_drops |= dropped
            self.save_drops()

    def save_drops(self) -> None:
        """Save the drops that have not reached the disk yet. Raises P2pfsError."""
        drops = dict.fromkeys(self._unsaved_drops, 0)
        self._save(drops, self._replicated_catalog.catalog.quarantined)
        self._unsaved_drops.difference_update(drops)

    def direct_ms(self, id: str) -> int:
        """Return when this catalog was last in sync with that member's, or 0 if never."""
        self.refresh()
        return self._direct.get(id, 0)

    def snapshot(self) -> dict[str, int]:
        """Return the newest MAX_WATERMARKS watermarks, direct or indirect, as reported to other members."""
        self.refresh()
        merged = {
            id: max(self._direct.get(id, 0), self._indirect.get(id, 0)) for id in {*self._direct, *self._indirect}
        }
        return dict(sorted(merged.items(), key=lambda item: item[1])[-MAX_WATERMARKS:])

    def for_peer(self, id: str, reported: Mapping[str, int] | None) -> tuple[PeerWatermarks, PeerWatermarks]:
        """Return what this node has seen of a member and vice versa. `reported` is its watermarks, if it sent any."""
        direct_ms, snapshot = self.direct_ms(id), self.snapshot()
        if reported is not None:
            latest_ms = self._latest_ms()
            reported = {other: ms for other, ms in reported.items() if ms <= latest_ms}
        ours = snapshot.get(id, 0)
        # After a drop, this node may have stamped pins below a watermark that others still have for it.
        theirs = direct_ms if 0 in self._saved.values() else max(direct_ms, (reported or {}).get(self._own_id, 0))
        both = {id, self._own_id}
        return (
            PeerWatermarks(direct_ms, ours, {**snapshot, **dict.fromkeys(both, ours)}),
            PeerWatermarks(
                direct_ms, theirs, None if reported is None else {**reported, **dict.fromkeys(both, theirs)}
            ),
        )

    def record_sync(self, id: str, at_ms: int, reported: Mapping[str, int] | None, quarantined: Path | None) -> None:
        """Record that this catalog was in sync with a member's at `at_ms`, and adopt the watermarks it sent before.

        `quarantined` is the catalog's `quarantined` value at that time. If the catalog was rebuilt since, or the
        clock was set back, nothing is recorded.
        """
        self.refresh()
        if self._replicated_catalog.catalog.quarantined != quarantined or at_ms > self._latest_ms():
            return
        self._direct[id] = at_ms
        changed = {}
        if not 0 <= at_ms - self._saved.get(SYNCED_PREFIX + id, 0) < SAVE_INTERVAL_MS:
            changed[SYNCED_PREFIX + id] = at_ms
        for other, ms in (reported or {}).items():
            is_new = ms > max(self._direct.get(other, 0), self._indirect.get(other, 0))
            if other == self._own_id or not is_new or ms > at_ms + CLOCK_SLACK_MS:
                continue
            if other not in self._indirect and len(self._indirect) >= MAX_WATERMARKS:
                continue
            self._indirect[other] = ms
            if ms - self._saved.get(INDIRECT + other, 0) >= SAVE_INDIRECT_MS:
                changed[INDIRECT + other] = ms
        self._save(changed, quarantined)

    def _save(self, changed: dict[str, int], quarantined: Path | None) -> None:
        if changed:
            self._saved |= changed
            self._replicated_catalog.run(self._replicated_catalog.catalog.save_sync_times, changed, quarantined)

    def _latest_ms(self) -> int:
        return self._replicated_catalog.now_ms() + CLOCK_SLACK_MS

    def _load_notes(self) -> None:
        quarantined = self._replicated_catalog.catalog.quarantined
        stored = self._replicated_catalog.run(self._replicated_catalog.catalog.get_meta_prefix, SYNCED_PREFIX)
        if self._replicated_catalog.catalog.quarantined != quarantined:
            return  # these notes may come from the previous catalog
        for key, value in stored.items():
            notes, prefix = (self._indirect, INDIRECT) if key.startswith(INDIRECT) else (self._direct, SYNCED_PREFIX)
            id = key.removeprefix(prefix)
            notes[id] = max(notes.get(id, 0), int(value))
            self._saved[key] = max(self._saved.get(key, 0), int(value))
        self._is_loaded = True
