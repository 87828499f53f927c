"""Knows the drives of a node's disks, and remembers them in `data_dir`, since a dead one no longer tells its serial."""

from __future__ import annotations

import contextlib
import json
import logging
import os
from collections.abc import Iterable
from pathlib import Path
from typing import NamedTuple

from p2pfs import errors
from p2pfs.disks.datadir import write_atomically
from p2pfs.disks.json_checksum import add_checksum, parse_checked
from p2pfs.disks.set import drives, smart
from p2pfs.disks.set.disk_set import DiskSet
from p2pfs.disks.set.drives import Volume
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
        folder = self._root / smart.FOLDER.relative_to("/")
        readings = [smart.read_smart(it.model, it.serial, now, folder) for it in own]
        worst = max(filter(None, readings), key=lambda it: smart.STATES.index(it.state), default=None)
        if volume is not None:
            self._disks.failing.note_alarm(id, worst.alarm if worst else "")
        if worst and worst.state == smart.PASSED and (None in readings or volume is None):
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
