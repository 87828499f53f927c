"""The list of the disks that a node has used, and the marker that identifies each of them.

The list tells a known disk that is not mounted from a new directory. It is kept in `data_dir` and in every marker, and
all copies are merged, so a lost or outdated one does no harm.
"""

import contextlib
import json
import logging
import os
import threading
from typing import Any, NamedTuple

from p2pfs import errors
from p2pfs.disks.datadir import WITH_DISKS, Packing, read_copies, read_file, upgrade_format, write_copies
from p2pfs.disks.json_checksum import add_checksum, has_valid_checksum

log = logging.getLogger(__name__)

LIST_FILE = "disks.json"
MARKER_FILES = ("disk.json", "disk.copy")
MAX_FILE_BYTES = 1024 * 1024
ACTIVE, DRAINING, DRAINED, FORGOTTEN = MODES = ("active", "draining", "drained", "forgotten")


class DiskRecord(NamedTuple):
    """What the node remembers of a disk."""

    id: str
    path: str
    """Where it was last seen."""
    size: int
    """The size of its file system in bytes, which is its weight."""
    mode: str = ACTIVE
    """One of MODES."""
    revision: int = 0
    """Of two records of one disk, the higher revision wins."""


class DiskList(NamedTuple):
    """The content of `disks.json`, or of a marker."""

    node: str
    disk: str
    """In a marker, the id of its disk."""
    records: list[DiskRecord]
    mount_points: dict[str, str]
    """For each path at which a disk was seen, the mount point that contained it."""
    packing: Packing = Packing.NONE
    """It is the file's version, by which older nodes refuse a disk whose packs they would misread."""

    def encode(self) -> bytes:
        """Return the file's content."""
        fields = self._asdict() | {"records": [it._asdict() for it in self.records]}
        version = fields.pop("packing")
        return add_checksum(json.dumps({"version": version, **fields}).encode()) + b"\n"


def _parse(data: bytes) -> DiskList:
    """Raises ValueError if the file is damaged, and Refused if a newer version wrote it."""
    if not has_valid_checksum(data):
        raise ValueError("its checksum does not match")
    try:
        fields: dict[str, Any] = json.loads(data)
        if fields["version"] not in list(Packing):
            raise errors.Refused(f"it was written by a newer p2pfs (disk format {fields['version']})")
        records = [DiskRecord(**it) for it in fields["records"]]
        packing = Packing(fields["version"])
        return DiskList(fields["node"], fields["disk"], records, dict(fields["mount_points"]), packing)
    except (KeyError, TypeError) as error:
        raise ValueError(f"invalid field: {error}") from None


def read_marker(folder: str) -> DiskList | None:
    """Return a disk's marker, or None if the directory has none. Raises OSError, and Refused if it is unusable."""
    failure: Exception | None = None
    for path, data in read_copies(folder, MARKER_FILES, MAX_FILE_BYTES):
        if isinstance(data, OSError):
            failure = data
            continue
        try:
            return _parse(data)
        except ValueError as error:
            failure = errors.Refused(f"its marker {path.name} is damaged: {error}")
    if failure is not None:
        raise failure
    return None


def read_owner(data_dir: str) -> str:
    """Return the id of the node that wrote a data directory's list, or "" if there is no usable list."""
    with contextlib.suppress(OSError, ValueError, errors.Refused):
        return _parse(read_file(os.path.join(data_dir, LIST_FILE), MAX_FILE_BYTES) or b"").node
    return ""


def has_marker(folder: str) -> bool:
    """Return whether the directory has a marker, intact or not."""
    return any(os.path.lexists(os.path.join(folder, name)) for name in MARKER_FILES)


def write_marker(folder: str, marker: DiskList) -> None:
    """Durably write the copies of the marker that are missing or different. Raises NoSpace, Busy, Refused."""
    write_copies(folder, MARKER_FILES, marker.encode(), if_different=True)


def mount_point(path: str) -> str:
    """Return the mount point of the file system that contains `path`."""
    path = os.path.realpath(path)
    while not os.path.ismount(path):
        path = os.path.dirname(path)
    return path


class Registry:
    """The merged list of disks. Thread-safe; readers take no lock."""

    def __init__(self, data_dir: str, node_id: str) -> None:
        """Raises Refused if a newer version wrote the list."""
        self.node_id = node_id
        self.records: dict[str, DiskRecord] = {}
        self.mount_points: dict[str, str] = {}
        self.packing = Packing.of(data_dir)
        """How far the node has given up the way back to older versions."""
        self._data_dir = data_dir
        self._path = os.path.join(data_dir, LIST_FILE)
        self._lock = threading.RLock()
        try:
            if (data := read_file(self._path, MAX_FILE_BYTES)) is not None:
                self.merge(_parse(data))
        except (OSError, ValueError) as error:
            log.warning("%s cannot be read, and is restored from the disks: %s", self._path, error)

    def merge(self, other: DiskList) -> None:
        """Add what another copy of the list knows."""
        with self._lock:
            records = dict(self.records)
            for record in other.records:
                records[record.id] = max(records.get(record.id, record), record, key=lambda it: it.revision)
            self.records, self.mount_points = records, other.mount_points | self.mount_points
            self.packing = max(self.packing, other.packing)

    def update(self, id: str, mounted_at: str | None = None, **changes: Any) -> None:
        """Add or change a record, and save the list. Raises NoSpace, Busy, Refused; the change then lives in memory."""
        with self._lock:
            old = self.records.get(id)
            new = DiskRecord(id, **changes) if old is None else old._replace(**changes)
            if new != old:
                self.records = self.records | {id: new._replace(revision=new.revision + 1)}
            if mounted_at is not None:
                self.mount_points = self.mount_points | {new.path: mounted_at}
            self.save()

    def save(self) -> None:
        """Write the list into `data_dir` if it differs from the file. Raises NoSpace, Busy, Refused."""
        with self._lock:
            for feature in self.packing.features:
                upgrade_format(self._data_dir, feature)
            if self.records:
                upgrade_format(self._data_dir, WITH_DISKS)
                write_copies(self._data_dir, [LIST_FILE], self.marker("").encode(), if_different=True)

    def marker(self, disk_id: str) -> DiskList:
        """Return the current marker for a disk."""
        mount_points = dict(sorted(self.mount_points.items()))
        return DiskList(self.node_id, disk_id, sorted(self.records.values()), mount_points, self.packing)
