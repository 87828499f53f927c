"""Notices when a source deletes or overwrites much of what it had, as ransomware does."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, NamedTuple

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

    @property
    def is_massive(self) -> bool:
        """Whether the loss calls for an alert."""
        is_much = self.lost_rows >= SHARE * self.rows or 0 < SHARE * self.bytes <= self.lost_bytes
        return is_much and (self.lost_rows >= MIN_ROWS or self.lost_bytes >= MIN_BYTES)

    def after_change(self, old: Mapping[str, Any], new: Mapping[str, Any]) -> LossWindow:
        """Count a row's change. Another wrapped key is a loss too: only the source may have its master key."""
        is_kept = all(old.get(name) == new.get(name) for name in ("cid", "size", "seal", "parts"))
        is_kept &= new.get("id", 0) >= old.get("id", 0)  # a lower one would hide the other versions
        if is_kept or "cid" not in old or old.get("arrived", 0) > self.epoch:
            return self
        return self._replace(lost_rows=self.lost_rows + 1, lost_bytes=self.lost_bytes + old.get("size", 0))

    def after_alert(self) -> LossWindow:
        """Start counting toward another alert."""
        return self._replace(
            rows=self.rows - self.lost_rows, bytes=self.bytes - self.lost_bytes, lost_rows=0, lost_bytes=0
        )


def windows_after_round(
    windows: tuple[LossWindow, ...], now_ms: int, epoch: int, rows: int, size: int
) -> tuple[LossWindow, ...]:
    """End the windows that are a day old. A copy that has grown much gets another, so that new rows dilute none."""
    kept = [it for it in windows if now_ms < it.start_ms + WINDOW_MS and it.rows]
    if not kept or rows > (1 + SHARE) * kept[-1].rows or size > (1 + SHARE) * kept[-1].bytes:
        return *kept[: MAX_WINDOWS - 1], LossWindow(now_ms, epoch, rows, size)
    return tuple(kept)
