"""Knows the drives of a node's disks, and remembers them in `data_dir`, since a dead one no longer tells its serial."""

import collections
import contextlib
import json
import logging
import os
import re
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import NamedTuple

from p2pfs import errors
from p2pfs.disk_health import drives
from p2pfs.disk_health.drives import Volume, list_folder
from p2pfs.disks.datadir import write_atomically
from p2pfs.disks.json_checksum import add_checksum, parse_checked
from p2pfs.disks.set.disk_set import DiskSet
from p2pfs.disks.set.mounted_disk import DATA_DIR_ID, Disk
from p2pfs.disks.set.registry import FORGOTTEN, MAX_FILE_BYTES
from p2pfs.formats.json_records import decode, encode

log = logging.getLogger(__name__)

FILE = "drives.json"


class Drive(NamedTuple):
    """A drive, as it was when its disk was last opened."""

    name: str
    """The kernel's, such as `sdc`."""
    model: str
    serial: str
    is_unique: bool = True
    """Whether no other drive of the machine had that serial number."""


class Hardware(NamedTuple):
    """The fields of a `DiskReport` that do not come from the node's own checks. Those of several drives are joined."""

    device: str | None = None
    model: str | None = None
    serial: str | None = None
    errors: int | None = None
    smart: str | None = None
    smart_reason: str | None = None


class HardwareTable:
    """Only `refresh` does I/O, and none on the disks. One thread may call it while others read."""

    def __init__(self, disks: DiskSet, root: Path = drives.ROOT) -> None:
        self.by_id: dict[str, Hardware] = {}
        self.volumes: dict[str, Volume] = {}
        """Those of the disks that were open at the last `refresh`."""
        self._disks = disks
        self._root = root
        self._drives: dict[str, list[Drive]] = {}
        self._saved: dict[str, list[Drive]] | None = None
        self._openings: dict[str, tuple[int, int]] = {}

    @property
    def _path(self) -> str:
        return os.path.join(self._disks.data_dir.path, FILE)

    def refresh(self, now: float) -> None:
        """Identify the disks that were opened since the last call, and read all errors and SMART data again."""
        if self._saved is None:
            self._saved = self._load()
            self._drives = dict(self._saved)
        volumes = {}
        for disk in self._disks.disks:
            if (id := disk.id) and disk.store is not None and (volume := self._volume(id, disk)) is not None:
                volumes[id] = volume
        self.volumes = volumes
        known = {it.id for it in self._disks.registry.records.values() if it.mode != FORGOTTEN}
        self.by_id = {id: self._describe(id, now) for id in (DATA_DIR_ID, *known)}
        if (remembered := {id: it for id, it in self._drives.items() if it and id in known}) != self._saved:
            text = json.dumps({"disks": {id: encode(it) for id, it in sorted(remembered.items())}})
            with contextlib.suppress(errors.P2pfsError):  # the next call tries again, and `status` names the fault
                write_atomically(self._path, add_checksum(text.encode()) + b"\n")
                self._saved = remembered

    def _volume(self, id: str, disk: Disk) -> Volume | None:
        """It is looked up once for each opening: later, its mount point or name may be its successor's."""
        try:
            path = os.path.realpath(disk.path) if id == DATA_DIR_ID else self._disks.registry.mount_points[disk.path]
            opening = (0, os.stat(path).st_dev) if id == DATA_DIR_ID else (disk.rebuilds, disk.device)
        except (OSError, KeyError):
            return None
        if id in self.volumes and self._openings[id] == opening:
            return self.volumes[id]
        if not disk.is_readable:
            return None
        self._openings[id], volume = opening, drives.volume_of(path, opening[1], self._root)
        counts = drives.serial_counts(self._root)
        found = [Drive(it, *drives.model_and_serial(it, self._root)) for it in volume.drives]
        found = [it._replace(is_unique=counts[it.serial] == 1) for it in found]
        if volume.pool or any(it.serial for it in found) or not any(it.serial for it in self._drives.get(id, ())):
            self._drives[id] = found  # but a dying drive that tells nothing does not erase what is known
        return volume

    def _describe(self, id: str, now: float) -> Hardware:
        own, volume = self._drives.get(id, []), self.volumes.get(id)
        names = (volume or Volume(drives=tuple(it.name for it in own if not self._is_taken(it)))).names
        folder = self._root / SMART_FOLDER.relative_to("/")
        readings = [read_smart(it.model, it.serial, now, folder) for it in own]
        worst = max(filter(None, readings), key=lambda it: SMART_STATES.index(it.state), default=None)
        if volume is not None:
            self._disks.failing.note_alarm(id, worst.alarm if worst else "")
        if worst and worst.state == PASSED and (None in readings or volume is None):
            worst = None
        return Hardware(
            _joined(names), _joined(it.model for it in own), _joined(it.serial for it in own),
            volume and drives.error_count(volume, self._root), worst and worst.state, (worst and worst.reason) or None,
        )

    def _is_taken(self, drive: Drive) -> bool:
        """Whether its name may be another's now, as after a reboot. Nobody should pull or format that one."""
        if any(drive.name in it.drives for it in self.volumes.values()):
            return True
        if not drives.is_present(drive.name, self._root):
            return False
        is_telling = drive.serial and drive.is_unique and drives.serial_counts(self._root)[drive.serial] == 1
        return not is_telling or drives.model_and_serial(drive.name, self._root)[1] != drive.serial

    def _load(self) -> dict[str, list[Drive]]:
        try:
            with open(self._path, "rb") as file:
                return decode(dict[str, list[Drive]], parse_checked(file.read(MAX_FILE_BYTES))["disks"])
        except FileNotFoundError:
            return {}
        except (OSError, ValueError, KeyError, TypeError, RecursionError, errors.P2pfsError) as error:
            log.info("%s cannot be read, so the serial numbers of absent disks are unknown: %s", self._path, error)
            return {}


def _joined(texts: Iterable[str]) -> str | None:
    return " + ".join(dict.fromkeys(filter(None, texts))) or None


# --- SMART ---------------------------------------------------------------------------------------------
# Reads a drive's SMART health from the files of smartd. To ask the drive would need root, and might wake it.
#
# The files are a state and, for ATA, SCSI and since smartd 7.5 NVMe, a log with a line for each check that has worked.

SMART_FOLDER = Path("/var/lib/smartmontools")
PASSED, WARNING, FAILING = SMART_STATES = ("passed", "warning", "failing")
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
    """One of SMART_STATES."""
    reason: str = ""

    @property
    def alarm(self) -> str:
        """Why it is failing, without the counts that may grow; or an empty string."""
        return self.reason.partition(", ")[0] if self.state == FAILING else ""


class _File(NamedTuple):
    text: str = ""
    written_at: float = 0.0


def read_smart(model: str, serial: str, now: float, folder: Path = SMART_FOLDER) -> Smart | None:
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
    return max(filter(None, readings), key=lambda it: SMART_STATES.index(it.state), default=None)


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
