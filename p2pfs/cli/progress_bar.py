"""Draws a progress bar that fits the terminal. Rate and time left always show, and the name gets the remaining width.
"""

from __future__ import annotations

import contextlib
import os
import sys
import time
from typing import TYPE_CHECKING, Any

from p2pfs.terminal import printable

if TYPE_CHECKING:
    from p2pfs.client.answers import Progress

PROGRESS_AFTER_S = 0.5
"""Operations that finish sooner show no progress bar."""
REDRAW_INTERVAL_S = 0.1
DEFAULT_COLUMNS = 80
"""Width assumed when the terminal reports none, as a serial console does."""
MIN_BAR = 10
MIN_NAME = 16
"""Minimum width for a long name. If it does not fit, a shorter format is used."""
FORMATS = (
    "{percentage:3.0f}%|{bar}| {n_fmt}/{total_fmt} [{elapsed}<{remaining}, {rate_fmt}]",
    "{percentage:3.0f}% {n_fmt}/{total_fmt} [{remaining}, {rate_fmt}]",
    "{percentage:3.0f}% {remaining} {rate_fmt}",
)
NO_TOTAL_FORMATS = ("{n_fmt} [{elapsed}, {rate_fmt}]", "{n_fmt} {rate_fmt}")
"""Formats for an unknown total."""


class Bar:
    """A progress bar that appears only once the work turns out to be slow."""

    def __init__(self, label: str, unit: str = "B") -> None:
        self.label = label
        self._unit = unit
        self._start_s = self._drawn_s = time.monotonic()
        self._bar: Any = None

    def show(self, progress: Progress) -> None:
        """Draw the progress of a transfer."""
        self.draw(progress.bytes, progress.size)

    def draw(self, done: int, total: int | None) -> None:
        """Draw the progress, or only the amount if there is no total. Terminal errors never abort the transfer."""
        with contextlib.suppress(OSError):
            self._draw(done, total)

    def _draw(self, done: int, total: int | None) -> None:
        now_s = time.monotonic()
        if now_s - self._start_s < PROGRESS_AFTER_S or (
            self._bar is not None and now_s - self._drawn_s < REDRAW_INTERVAL_S
        ):
            return
        self._drawn_s = now_s
        if self._bar is None:
            from tqdm import tqdm

            tqdm.monitor_interval = 0
            self._bar = tqdm(
                total=total, unit=self._unit, unit_scale=bool(self._unit), unit_divisor=1024, leave=False,
                ncols=columns() - 1, nrows=20, mininterval=0, miniters=0, delay=1e-9, file=sys.stderr,
            )
            # The work started before the bar appeared, so compute the first rate from the real start.
            self._bar.start_t = self._bar.last_print_t = time.time() - (now_s - self._start_s)
        self._bar.total = total
        self._fit(columns())
        self._bar.update(done - self._bar.n)

    def _fit(self, width: int) -> None:
        """Choose the format and the length of the name for a line of `width` columns."""
        if self._bar.ncols != width - 1:
            # tqdm would pad over its previous output, which wraps if the terminal has become narrower.
            self._bar.fp.write("\r\033[K")
            self._bar.sp = self._bar.status_printer(self._bar.fp)
        self._bar.ncols = width - 1  # some terminals wrap after a full line
        fields = {**self._bar.format_dict, "ncols": None, "prefix": ""}
        label = printable(self.label)
        for template in FORMATS if self._bar.total else NO_TOTAL_FORMATS:
            # Leave slack, because the other fields may grow by a digit or an hour before the next redraw.
            fields["bar_format"] = template.replace("{bar}", " " * MIN_BAR)
            name_width = width - len(self._bar.format_meter(**fields)) - 5
            if name_width >= min(len(label), MIN_NAME):
                break
        name = shortened(label, name_width)
        self._bar.desc = f"{name}: " if name else ""
        self._bar.bar_format = "{desc}" + template

    def close(self) -> None:
        """Remove the bar from the terminal."""
        if self._bar is not None:
            with contextlib.suppress(OSError):
                self._bar.close()


def columns() -> int:
    """Return the current width of the terminal."""
    return os.get_terminal_size(sys.stderr.fileno())[0] or DEFAULT_COLUMNS


def shortened(text: str, width: int) -> str:
    """Shorten text to `width` columns by keeping its end, the most informative part of a path."""
    from tqdm.utils import disp_len

    if disp_len(text) <= width:
        return text
    while text and disp_len(text) > width - 1:
        text = text[1:]
    return f"…{text}" if text else ""
