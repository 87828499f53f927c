"""Notices when a source deletes or overwrites much of what it had, as ransomware does."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, NamedTuple

WINDOW_MS = 24 * 3600 * 1000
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

    @property
    def is_massive(self) -> bool:
        """Whether the loss calls for an alert."""
        return (
            self.lost_rows >= max(MIN_ROWS, SHARE * self.rows) or self.lost_bytes >= max(MIN_BYTES, SHARE * self.bytes)
        )

    def after_change(self, old: Mapping[str, Any], new: Mapping[str, Any]) -> LossWindow:
        """Count a row's change. Another wrapped key is a loss too: only the source may have its master key."""
        is_kept = all(old.get(name) == new.get(name) for name in ("cid", "size", "seal", "parts"))
        if is_kept or "cid" not in old or not self.epoch or old.get("arrived", 0) > self.epoch:
            return self
        return self._replace(lost_rows=self.lost_rows + 1, lost_bytes=self.lost_bytes + old.get("size", 0))

    def after_alert(self) -> LossWindow:
        """Start counting toward another alert."""
        return self._replace(
            rows=self.rows - self.lost_rows, bytes=self.bytes - self.lost_bytes, lost_rows=0, lost_bytes=0
        )

    def after_round(self, now_ms: int, epoch: int, rows: int, size: int) -> LossWindow:
        """Begin a new window after a day. If the copy has grown much, include its new rows at once."""
        if now_ms >= self.start_ms + WINDOW_MS:
            return LossWindow(now_ms, epoch, rows, size)
        if rows > (1 + SHARE) * self.rows or size > (1 + SHARE) * self.bytes:
            return self._replace(epoch=epoch, rows=rows + self.lost_rows, bytes=size + self.lost_bytes)
        return self
