"""Notices when a source deletes or overwrites much of what it had, as ransomware does."""

from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from p2pfs.buckets.lifecycle import Rule, due_versions
from p2pfs.buckets.rows import OBJECT, Object, object_of
from p2pfs.ledger.rows import Row, value_of

WINDOW_MS = 24 * 3600 * 1000
MAX_WINDOWS = 4
SHARE = 0.25
MIN_ROWS, MIN_BYTES = 10, 1 << 30
"""Smaller losses raise no alert, unless nothing is left."""


class LossWindow(NamedTuple):
    """What the copy had at one checkpoint, and how much of that is gone. Later rows, like lock files, do not count."""

    start_ms: int = 0
    epoch: int = 0
    rows: int = 0
    bytes: int = 0
    lost_rows: int = 0
    lost_bytes: int = 0
    due_rows: int = 0
    """With `due_bytes`, what new lifecycle rules are about to delete. It counts as lost once they have."""
    due_bytes: int = 0

    @property
    def is_massive(self) -> bool:
        """Whether the loss calls for an alert."""
        is_much = self.lost_rows >= SHARE * self.rows or 0 < SHARE * self.bytes <= self.lost_bytes
        return is_much and (self.lost_rows >= MIN_ROWS or self.lost_bytes >= MIN_BYTES)

    @property
    def will_be_massive(self) -> bool:
        """Whether it does so once the lifecycle rules have been applied."""
        then = self._replace(lost_rows=self.lost_rows + self.due_rows, lost_bytes=self.lost_bytes + self.due_bytes)
        return then.is_massive or 0 < then.rows <= then.lost_rows

    def after_due(self, old: Mapping[str, Any]) -> LossWindow:
        """Count a row that a new rule will delete."""
        if content_epoch(old) > self.epoch:
            return self
        return self._replace(due_rows=self.due_rows + 1, due_bytes=self.due_bytes + old.get("size", 0))

    def after_loss(self, old: Mapping[str, Any]) -> LossWindow:
        """Count a row whose content is gone."""
        if "cid" not in old or content_epoch(old) > self.epoch:
            return self
        return self._replace(lost_rows=self.lost_rows + 1, lost_bytes=self.lost_bytes + old.get("size", 0))

    def after_alert(self) -> LossWindow:
        """Start counting toward another alert."""
        return LossWindow(self.start_ms, self.epoch, self.rows - self.lost_rows, self.bytes - self.lost_bytes)


def keeps_content(old: Mapping[str, Any], new: Mapping[str, Any]) -> bool:
    """Return whether a change loses nothing. Another wrapped key does: only the source may have its master key."""
    is_same = all(old.get(name) == new.get(name) for name in ("cid", "size", "seal", "parts"))
    return is_same and bool(new.get("id", 0) >= old.get("id", 0))  # a lower one would hide the other versions


def content_epoch(value: Mapping[str, Any]) -> int:
    """Return when a row's content arrived. Changes to its tags, locks or dates do not make that later."""
    epoch: int = value.get("since", value.get("arrived", 0))
    return epoch


def expires_early(old: Row, new: Row, rules: Sequence[Rule], now_ms: int) -> bool:
    """Return whether a change makes a pin, or by its bucket's rules an object, expire within a day. That is a loss."""
    def is_due(row: Row) -> bool:
        if row.row_key.kind == OBJECT:
            return bool(rules and due_versions(rules, [object_of(row)], now_ms + WINDOW_MS))
        expires = value_of(row).get("expires")
        return type(expires) is int and expires <= now_ms + WINDOW_MS

    return is_due(new) and not is_due(old)


def newly_due(rows: list[Row], old: Sequence[Rule], new: Sequence[Rule], now_ms: int) -> list[Object]:
    """Return those of a key's versions, given newest first, that only the new rules delete within a day."""
    versions = list(map(object_of, rows))
    anyway = {it.id for it in due_versions(old, versions, now_ms + WINDOW_MS)}
    return [it for it in due_versions(new, versions, now_ms + WINDOW_MS) if it.id not in anyway]


def windows_after_round(
    windows: tuple[LossWindow, ...], now_ms: int, epoch: int, rows: int, size: int
) -> tuple[LossWindow, ...]:
    """End the windows that are a day old. A copy that has grown much gets another, so that new rows dilute none."""
    kept = [it for it in windows if now_ms < it.start_ms + WINDOW_MS and it.rows]
    if not kept or rows > (1 + SHARE) * kept[-1].rows or size > (1 + SHARE) * kept[-1].bytes:
        return *kept[: MAX_WINDOWS - 1], LossWindow(now_ms, epoch, rows, size)
    return tuple(kept)
