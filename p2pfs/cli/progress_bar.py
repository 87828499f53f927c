"""A progress bar that fits its terminal: rate and time left always show, the name has what is left of the line."""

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
"""What is over sooner shows no progress."""
EACH_S = 0.1
COLUMNS = 80
"""Of a terminal that does not say: a serial console has 0."""
MIN_BAR = 10
MIN_NAME = 16
"""Columns that a longer name keeps; where that is too much, a shorter form is taken."""
FORMS = (
    "{percentage:3.0f}%|{bar}| {n_fmt}/{total_fmt} [{elapsed}<{remaining}, {rate_fmt}]",
    "{percentage:3.0f}% {n_fmt}/{total_fmt} [{remaining}, {rate_fmt}]",
    "{percentage:3.0f}% {remaining} {rate_fmt}",
)
ENDLESS = ("{n_fmt} [{elapsed}, {rate_fmt}]", "{n_fmt} {rate_fmt}")
"""Where nobody knows how much it will be."""


class Bar:
    """Appears once the work turns out to be long."""

    def __init__(self, label: str, unit: str = "B") -> None:
        self.label = label
        self._unit = unit
        self._begin_s = self._drawn_s = time.monotonic()
        self._bar: Any = None

    def show(self, progress: Progress) -> None:
        """Draw how far a transfer is."""
        self.draw(progress.bytes, progress.size)

    def draw(self, done: int, total: int | None) -> None:
        """Draw how far it is; without a total only how much. A terminal that went away ends no transfer."""
        with contextlib.suppress(OSError):
            self._draw(done, total)

    def _draw(self, done: int, total: int | None) -> None:
        now_s = time.monotonic()
        if now_s - self._begin_s < PROGRESS_AFTER_S or (self._bar is not None and now_s - self._drawn_s < EACH_S):
            return
        self._drawn_s = now_s
        if self._bar is None:
            from tqdm import tqdm

            tqdm.monitor_interval = 0
            self._bar = tqdm(
                total=total, unit=self._unit, unit_scale=bool(self._unit), unit_divisor=1024, leave=False,
                ncols=columns() - 1, nrows=20, mininterval=0, miniters=0, delay=1e-9, file=sys.stderr,
            )
            # It has been under way for longer than its bar: the first rate counts from the beginning too.
            self._bar.start_t = self._bar.last_print_t = time.time() - (now_s - self._begin_s)
        self._bar.total = total
        self._fit(columns())
        self._bar.update(done - self._bar.n)

    def _fit(self, width: int) -> None:
        """Choose the form and the length of the name for a line of so many columns."""
        if self._bar.ncols != width - 1:
            # It would blank out what it wrote last, over several lines where that was a longer one.
            self._bar.fp.write("\r\033[K")
            self._bar.sp = self._bar.status_printer(self._bar.fp)
        self._bar.ncols = width - 1  # after a full line some terminals begin another
        facts = {**self._bar.format_dict, "ncols": None, "prefix": ""}
        label = printable(self.label)
        for form in FORMS if self._bar.total else ENDLESS:
            # What else is in the line may be longer at the next look: a digit more, an hour.
            facts["bar_format"] = form.replace("{bar}", " " * MIN_BAR)
            room = width - len(self._bar.format_meter(**facts)) - 5
            if room >= min(len(label), MIN_NAME):
                break
        name = shortened(label, room)
        self._bar.desc = f"{name}: " if name else ""
        self._bar.bar_format = "{desc}" + form

    def close(self) -> None:
        """Take the bar away."""
        if self._bar is not None:
            with contextlib.suppress(OSError):
                self._bar.close()


def columns() -> int:
    """How wide the terminal is now."""
    return os.get_terminal_size(sys.stderr.fileno())[0] or COLUMNS


def shortened(text: str, width: int) -> str:
    """The end of a text that is too long for so many columns: of a path that tells most."""
    from tqdm.utils import disp_len

    if disp_len(text) <= width:
        return text
    while text and disp_len(text) > width - 1:
        text = text[1:]
    return f"…{text}" if text else ""
