"""Remembers which disks are failing although they work: they have damaged blocks, or their drives predict failure."""

import json
import logging
import os
import threading
from typing import NamedTuple

from p2pfs import errors
from p2pfs.disks.datadir import write_atomically
from p2pfs.disks.json_checksum import add_checksum, parse_checked
from p2pfs.disks.set.registry import MAX_FILE_BYTES
from p2pfs.formats.json_records import Count, decode, encode

log = logging.getLogger(__name__)

FILE = "failing.json"
MIN_DAMAGED = 8
"""A sound disk loses a block now and then, and repair makes up for that."""


class Signs(NamedTuple):
    """What speaks against a disk, and how much of it the operator has accepted."""

    damaged: Count = 0
    """How many blocks it has ever corrupted, or could not read."""
    alarm: str = ""
    """Why its drive predicts its failure, if it does."""
    accepted_damaged: Count = 0
    accepted_alarm: str = ""

    @property
    def reason(self) -> str:
        """Why the disk is failing, or an empty string."""
        count = self.damaged - self.accepted_damaged
        reasons = [f"{count:,} of its blocks were corrupt or unreadable"] if count >= MIN_DAMAGED else []
        return ", and ".join(reasons + [self.alarm] * (self.alarm not in ("", self.accepted_alarm)))


class FailingDisks:
    """The signs by disk id. Thread-safe. Only the constructor and `save` do I/O."""

    def __init__(self, data_dir: str) -> None:
        self._path = os.path.join(data_dir, FILE)
        self._changing, self._saving = threading.Lock(), threading.Lock()
        self._signs = self._saved = self._load()
        self.reasons = _reasons(self._signs)
        """Those of the disks that are failing."""

    def note_damage(self, id: str, blocks: int, earlier: int) -> None:
        """Count more damaged blocks. The `earlier` ones in its quarantine stand in for a count that is lost."""
        with self._changing:
            old = self._signs.get(id, Signs())
            self._set(id, old._replace(damaged=max(old.damaged, earlier) + blocks))

    def note_alarm(self, id: str, alarm: str) -> None:
        """Record what SMART says now. An alarm that ends and comes back is a new one."""
        with self._changing:
            old = self._signs.get(id, Signs())
            self._set(id, old._replace(alarm=alarm, accepted_alarm=old.accepted_alarm if alarm else ""))

    def accept(self, id: str) -> None:
        """Count only what happens from now on."""
        with self._changing:
            old = self._signs.get(id, Signs())
            self._set(id, old._replace(accepted_damaged=old.damaged, accepted_alarm=old.alarm))

    def _set(self, id: str, signs: Signs) -> None:
        if signs != self._signs.get(id, Signs()):
            self._signs = self._signs | {id: signs}
            self.reasons = _reasons(self._signs)

    @property
    def is_saved(self) -> bool:
        """Whether `save` has nothing to do."""
        return self._signs is self._saved

    def save(self) -> None:
        """Make the changes durable. Raises NoSpace, Busy, Refused."""
        with self._saving:
            if (signs := self._signs) is not self._saved:
                text = json.dumps({"disks": {id: encode(it) for id, it in sorted(signs.items())}})
                write_atomically(self._path, add_checksum(text.encode()) + b"\n")
                self._saved = signs

    def _load(self) -> dict[str, Signs]:
        try:
            with open(self._path, "rb") as file:
                return decode(dict[str, Signs], parse_checked(file.read(MAX_FILE_BYTES))["disks"])
        except FileNotFoundError:
            return {}
        except (OSError, ValueError, KeyError, TypeError, RecursionError, errors.P2pfsError) as error:
            log.warning("%s cannot be read, so each disk is judged by its quarantine: %s", self._path, error)
            return {}


def _reasons(signs: dict[str, Signs]) -> dict[str, str]:
    return {id: reason for id, it in signs.items() if (reason := it.reason)}
