"""Shifts the wall clock of a test node, and of its gateways, with libfaketime (Debian: faketime).

    clock = ShiftedClock(node)      # before the node starts
    node.start()
    clock.shift(40 * DAY_S)         # at any time, also while it is stopped

The monotonic clocks and the times of files stay real, as when an operator or NTP sets the date.
"""

from pathlib import Path

from devtools.harness.cluster import Node

DAY_S = 24 * 3600
_LIB_DIRS = ("lib/*/faketime", "lib*/faketime", "local/lib/faketime")
LIBRARY = next((it for lib_dir in _LIB_DIRS for it in Path("/usr").glob(f"{lib_dir}/libfaketimeMT.so.1")), None)
"""None where it is not installed."""


class ShiftedClock:
    """Takes effect with the node's next start. Raises RuntimeError without libfaketime."""

    def __init__(self, node: Node) -> None:
        if LIBRARY is None:
            raise RuntimeError("libfaketime is not installed")
        self._file = node.folder / f"{node.name}.faketime"
        self.shift(0)
        node.environment.update(
            LD_PRELOAD=str(LIBRARY), FAKETIME_TIMESTAMP_FILE=str(self._file), FAKETIME_NO_CACHE="1",
            FAKETIME_DONT_FAKE_MONOTONIC="1", FAKETIME_FORCE_MONOTONIC_FIX="0", NO_FAKE_STAT="1", FAKE_UTIME="0",
        )

    def shift(self, ahead_s: float) -> None:
        """Set the clock `ahead_s` seconds ahead of real time, or behind it if negative."""
        self.ahead_s = round(ahead_s)
        new = self._file.with_suffix(".new")
        new.write_text(f"{self.ahead_s:+d}\n")
        new.replace(self._file)
