"""Tests the progress bar on terminals of various widths."""

import fcntl
import os
import pty
import struct
import sys
import termios
from collections.abc import Callable, Iterator

import pytest
from tqdm.utils import disp_len

from p2pfs.cli import output
from p2pfs.cli.output import Bar, shortened

NAME = "/home/me/photos/2024/größe/IMG_日本_0001.raw"
GIB = 1024**3
END = b"<end>"
Draw = Callable[[Bar, int, int | None], str]


@pytest.fixture
def draw(monkeypatch: pytest.MonkeyPatch) -> Iterator[Draw]:
    """A function that draws a bar at a given width and returns the line that the terminal shows."""
    master, slave = pty.openpty()
    monkeypatch.setattr(output, "PROGRESS_AFTER_S", 0)
    monkeypatch.setattr(output, "REDRAW_INTERVAL_S", 0)

    def draw(bar: Bar, width: int, total: int | None) -> str:
        monkeypatch.setattr(sys, "stderr", terminal)
        fcntl.ioctl(slave, termios.TIOCSWINSZ, struct.pack("HHHH", 24, width, 0, 0))
        bar.draw(GIB, total)
        os.write(slave, END)
        seen = b""
        while not seen.endswith(END):
            seen += os.read(master, 65536)
        return seen.removesuffix(END).decode().rpartition("\r")[2]

    with open(slave, "w", encoding="utf-8") as terminal:
        yield draw
    os.close(master)


@pytest.mark.parametrize("total", [None, 3 * GIB, 3000 * GIB])
def test_rate_and_time_left_show_at_any_width(draw: Draw, total: int | None) -> None:
    bar = Bar(NAME)
    for width in (200, 40, 80, 30, 60, 0):
        line = draw(bar, width, total)
        assert disp_len(line) < (width or 80)
        assert "B/s" in line
        assert total is None or ":" in line.partition("%")[2]
        assert width == 30 or ".raw: " in line
        assert width != 200 or NAME in line


def test_a_name_keeps_its_end() -> None:
    assert shortened("photos", 6) == "photos"
    assert shortened("photos/a.jpg", 6) == "…a.jpg"
    assert shortened("日本", 3) == "…本"
    assert shortened("photos", -1) == ""
