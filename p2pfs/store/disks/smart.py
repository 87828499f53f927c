"""Reads a drive's SMART health from the files of smartd. To ask the drive would need root, and might wake it."""

from __future__ import annotations

import contextlib
import os
import re
from pathlib import Path
from typing import NamedTuple

from p2pfs.store.disks.drives import list_folder

FOLDER = Path("/var/lib/smartmontools")
PASSED, WARNING, FAILING = STATES = ("passed", "warning", "failing")
MAX_AGE_S = 7 * 86400
"""Older files do not say that a drive is well: smartd may have stopped."""
TAIL_BYTES = 16384
_BAD_ATTRIBUTES = {"5": "reallocated sectors", "197": "pending sectors", "198": "uncorrectable sectors"}
_ALARMS = {"mail.1.count": "the drive predicts its failure", "mail.2.count": "an attribute is below its threshold"}
"""smartd counts the warnings that it has sent, by their kind."""


class Smart(NamedTuple):
    """The health of a drive."""

    state: str
    """One of STATES."""
    reason: str = ""


def read_smart(serial: str, now: float, folder: Path = FOLDER) -> Smart | None:
    """Return what smartd last saw of the drive with this serial number, or None if that says nothing."""
    name = re.compile(rf"(smartd|attrlog)\..*-{re.sub('[^0-9A-Za-z]', '_', serial)}(?:-n\d+)?\.[a-z]+\.(?:state|csv)")
    texts, is_recent = {"smartd": "", "attrlog": ""}, False
    for match in filter(None, (name.fullmatch(it.name) for it in list_folder(folder) if serial)):
        with contextlib.suppress(OSError), open(folder / match[0], "rb") as file:  # it may be for root alone
            info = os.fstat(file.fileno())
            file.seek(max(0, info.st_size - TAIL_BYTES))
            texts[match[1]] = file.read(TAIL_BYTES).decode(errors="replace")
            is_recent |= now - info.st_mtime < MAX_AGE_S
    values = dict(re.findall(r"(?m)^([\w.-]+) = (\d{1,20})$", texts["smartd"]))
    raw = _raw_attributes(values, texts["attrlog"])
    # Some makers keep other counters in the upper bits.
    warnings = [f"{text}: {count}" for id, text in _BAD_ATTRIBUTES.items() if (count := raw.get(id, 0) & 0xFFFF)]
    warnings += [f"failed self-tests: {values[it]}" for it in ("self-test-errors",) if it in values]
    if alarms := [text for key, text in _ALARMS.items() if key in values]:
        return Smart(FAILING, ", ".join(alarms + warnings))
    if warnings:
        return Smart(WARNING, ", ".join(warnings))
    return Smart(PASSED) if raw and is_recent else None


def _raw_attributes(values: dict[str, str], log: str) -> dict[str, int]:
    """The log has a line for each check, while the state is not saved for every change of a raw value."""
    ids = {key.removesuffix("id"): id for key, id in values.items() if re.fullmatch(r"ata-smart-.*\.id", key)}
    saved = {id: int(values.get(f"{prefix}raw", 0)) for prefix, id in ids.items()}
    last_line = log.rpartition("\n")[0].rpartition("\n")[2]
    return saved | {id: int(raw) for id, raw in re.findall(r"\t(\d+);\d+;(\d{1,20});", last_line)}
