"""Reads a drive's SMART health from the files of smartd. To ask the drive would need root, and might wake it.

The files are a state and, for ATA, SCSI and since smartd 7.5 NVMe, a log with a line for each check that has worked.
"""

from __future__ import annotations

import collections
import contextlib
import os
import re
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from p2pfs.disks.set.drives import list_folder

FOLDER = Path("/var/lib/smartmontools")
PASSED, WARNING, FAILING = STATES = ("passed", "warning", "failing")
MAX_AGE_S = 7 * 86400
"""Older files do not say that a drive is well: smartd may have stopped."""
REMINDER_S = 36 * 3600
"""smartd repeats a warning each day while its cause lasts. Of most kinds, it never takes one back."""
TAIL_BYTES = 16384
_HEALTH, _USAGE, _READ, _OPEN, _PENDING, _UNCORRECTABLE = 1, 2, 6, 9, 10, 11
"""The kinds of warning that smartd counts in its state, if it has `-m`."""
_SPIN_RETRIES = "10"
_NVME_HEAT = 0x02
"""The bit of NVMe's critical warning that goes when the drive has cooled."""


class Smart(NamedTuple):
    """The health of a drive."""

    state: str
    """One of STATES."""
    reason: str = ""

    @property
    def alarm(self) -> str:
        """Why it is failing, without the counts that may grow; or an empty string."""
        return self.reason.partition(", ")[0] if self.state == FAILING else ""


class _File(NamedTuple):
    text: str = ""
    written_at: float = 0.0


def read_smart(model: str, serial: str, now: float, folder: Path = FOLDER) -> Smart | None:
    """Return what smartd last saw of a drive, or None if that says nothing."""
    name = re.compile(rf"(smartd|attrlog)\.(.*-{_in_names(serial)}(?:-n\d+)?\.[a-z]+)\.(?:state|csv)")
    devices: dict[str, dict[str, _File]] = collections.defaultdict(dict)
    for match in filter(None, (name.fullmatch(it.name) for it in list_folder(folder) if serial)):
        with contextlib.suppress(OSError), open(folder / match[0], "rb") as file:  # it may be for root alone
            info = os.fstat(file.fileno())
            file.seek(max(0, info.st_size - TAIL_BYTES))
            devices[match[2]][match[1]] = _File(file.read(TAIL_BYTES).decode(errors="replace"), info.st_mtime)
    # Another model may have the same serial number, but a USB bridge may hide the model.
    own = [it for it in devices if _in_names(model) in it] or devices
    readings = (_judge(devices[it].get("smartd", _File()), devices[it].get("attrlog"), now) for it in sorted(own))
    return max(filter(None, readings), key=lambda it: STATES.index(it.state), default=None)


def _in_names(text: str) -> str:
    return re.sub("[^0-9A-Za-z]", "_", text)


def _judge(state: _File, log: _File | None, now: float) -> Smart | None:
    def has_sent(kind: int) -> bool:
        return f"mail.{kind}.count" in values

    def lasts(kind: int) -> bool:
        # A drive that sleeps is not checked, so its warning is not repeated.
        checked_at = log.written_at if log else now
        return has_sent(kind) and checked_at - values.get(f"mail.{kind}.last-sent-time", checked_at) < REMINDER_S

    values = {key: int(value) for key, value in re.findall(r"(?m)^([\w.-]+) = (\d{1,20})$", state.text)}
    raw = _attributes(values, log.text if log else "")
    defects, is_silent = list(_defects(values, raw)), has_sent(_OPEN) or lasts(_READ)
    if (critical := raw.get("critical-warning")) is not None:
        is_failing = bool(critical & ~_NVME_HEAT)
    else:  # the warning does not say why, and for NVMe and SCSI, heat is enough
        is_failing = lasts(_HEALTH) or (has_sent(_HEALTH) and (bool(defects) or is_silent))
    warnings = defects + [text for text, applies in {
        "the drive is too hot": (critical or 0) & _NVME_HEAT,
        "an attribute has crossed its threshold": lasts(_USAGE),
        "smartd cannot read the drive's health": is_silent,
    }.items() if applies]
    if is_failing:
        return Smart(FAILING, ", ".join(["the drive predicts its failure", *warnings]))
    if warnings:
        return Smart(WARNING, ", ".join(warnings))
    # The state is also saved when smartd starts or stops, whether or not the drive has answered.
    is_known = critical is not None or any(map(str.isdigit, raw))
    return Smart(PASSED) if is_known and now - (log or state).written_at < MAX_AGE_S else None


def _defects(values: dict[str, int], raw: dict[str, int]) -> Iterator[str]:
    def is_sectors(kind: int) -> bool:
        # Some SSDs count other things there, such as the gigabytes read. smartd knows which, and sends no warning.
        return _SPIN_RETRIES in raw or f"mail.{kind}.count" in values

    sectors = {
        "reallocated sectors": raw.get("5", 0), "pending sectors": raw.get("197", 0) * is_sectors(_PENDING),
        "uncorrectable sectors": raw.get("198", 0) * is_sectors(_UNCORRECTABLE),
    }
    # Some makers keep other counters in the upper bits.
    counts = {text: count & 0xFFFF for text, count in sectors.items()}
    counts["media errors"] = raw.get("media-errors", values.get("nvme-media-errors", 0))
    counts["failed self-tests"] = values.get("self-test-errors", 0)
    return (f"{text}: {count}" for text, count in counts.items() if count)


def _attributes(values: dict[str, int], log: str) -> dict[str, int]:
    """Return the raw values by ATA id, or by name. The state is not saved for every change of one."""
    ids = {key.removesuffix("id"): id for key, id in values.items() if re.fullmatch(r"ata-smart-.*\.id", key)}
    saved = {str(id): values.get(f"{prefix}raw", 0) for prefix, id in ids.items()}
    last_line = log.rpartition("\n")[0].rpartition("\n")[2]
    return saved | {name: int(raw) for name, raw in re.findall(r"\t([\w-]+);(?:\d+;)?(\d{1,20});", last_line)}
