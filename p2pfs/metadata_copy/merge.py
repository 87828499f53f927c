"""Brings a `data_dir` that was put back from a backup up to date, from the newer copies on its disks.

Nothing is deleted. The catalogs are merged. The ledger is replaced: the old one goes to `quarantine/`, or, if it was
changed since the backup, to `superseded/`, from where the node records those changes as conflicts. The copies count as
newer until the last step, so an interrupted merge is simply repeated.
"""

import contextlib
import functools
import itertools
import os
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path

from p2pfs import errors
from p2pfs.catalog.catalog import Catalog
from p2pfs.catalog.pins import Pin, supersedes
from p2pfs.catalog.schema import quarantine
from p2pfs.cluster import members_file, revoked_file
from p2pfs.cluster.hlc import ms_of, stamp_of
from p2pfs.disks import datadir
from p2pfs.disks.json_checksum import parse_checked
from p2pfs.ledger.storage.ledger_recovery import move_to_superseded, open_ledger
from p2pfs.metadata_copy.disk_copy import CATALOG, LEDGER, read_entry, read_tails
from p2pfs.metadata_copy.position import (
    Copy,
    Position,
    later_ledger_lines,
    load_starts,
    own_position,
    record_up_to_date,
    stamp_in,
    start_after,
    stored_lines,
)
from p2pfs.metadata_copy.restore import ledger_header, stored_file, write_file
from p2pfs.metadata_copy.tail import pin_lines

LEDGER_DATABASE = "ledger.sqlite"


class MetadataMerge:
    """Compares copies with a locked `data_dir` whose catalog is open and refilled, and whose ledger is closed."""

    def __init__(self, data_dir: str, catalog: Catalog, node_id: str) -> None:
        self._data_dir = Path(data_dir)
        self._catalog = catalog
        self._node_id = node_id
        self._starts = load_starts(data_dir)

    @functools.cached_property
    def _own(self) -> Position:
        with contextlib.closing(open_ledger(self._data_dir / LEDGER_DATABASE, self._node_id)) as ledger:
            return own_position(self._catalog, ledger)

    def _base(self, copy: Copy) -> Position:
        start = start_after(self._starts, copy)
        return start.position if start else self._own

    def newer(self, copies: Iterable[Copy]) -> list[Copy]:
        """Return the copies that have changes which `data_dir` lacks, newest first. Raises NoSpace, Refused."""
        found = (
            it for it in copies if any(it.position) and (it.position.is_newer(self._base(it)) or self._amends_pins(it))
        )
        return sorted(found, key=lambda it: it.manifest.order, reverse=True)

    def _amends_pins(self, copy: Copy) -> bool:
        """A conversion advances a pin's stamp by only one, which leaves the position as it was."""
        if not copy.position.stamp:  # `data_dir` has all of its lines
            return False
        pins = _pins(copy, lambda stamp: stamp != stamp_of(ms_of(stamp)))
        return any((own := self._catalog.record(it.key)) and supersedes(it, own) for it in pins)

    def merge(self, newer: list[Copy], opens_buckets: bool) -> None:
        """Take the changes of the copies that `newer` returned. Raises NoSpace, Refused.

        See `restore.restore` for `opens_buckets`.
        """
        own = self._own
        self._catalog.record_loss()  # the copies may lack the last changes
        for copy in newer:
            self._take_features(copy)
            self._catalog.merge(_pins(copy))
            if self._catalog.dropped_records:
                raise errors.Refused("the catalog is full; raise [storage] max_pins, and try again")
        for names in (members_file.COPIES, revoked_file.COPIES):
            if data := _small_file(newer[0], names[0]):
                datadir.write_atomically(self._data_dir / names[1], data)  # the node reads both files
        if ledgers := [it for it in newer if it.position.has_newer_ledger(self._base(it))]:
            best = max(ledgers, key=lambda it: (it.position.seq, _is_intact(it, LEDGER), it.manifest.order))
            self._take_ledger(best, [it.disk for it in ledgers], self._base(best).digest != own.digest, opens_buckets)
        record_up_to_date(str(self._data_dir), newer, own)

    def _take_features(self, copy: Copy) -> None:
        version = _small_file(copy, datadir.FORMAT_FILE).partition(b"\n")[0]
        assumed = datadir.WITH_LEDGER, datadir.WITH_DISKS, datadir.WITH_PARITY  # markers and maps show the others
        number = int(version) if version.isdigit() else 1 + sum(assumed)
        if number > datadir.FORMAT:
            raise errors.Refused(f"the metadata on {copy.disk} was written by a newer p2pfs; start that version")
        for feature in (*assumed, *datadir.Packing.ALL.features, datadir.WITH_CUTS):
            if (number - 1) & feature:
                datadir.upgrade_format(str(self._data_dir), feature)

    def _take_ledger(self, copy: Copy, disks: list[str], is_forked: bool, opens_buckets: bool) -> None:
        database, journal = self._data_dir / LEDGER_DATABASE, self._data_dir / LEDGER
        if journal.exists():
            quarantine(journal)
        try:
            move_to_superseded(database) if is_forked else quarantine(database)
        except OSError as error:
            raise datadir.disk_error(f"cannot move {database}", error) from error
        entry = copy.manifest.files.get(LEDGER)
        lines = (it for it in (stored_lines(copy.disk, entry) if entry else ()) if it.endswith(b"\n"))
        header = ledger_header(next(lines, b""), opens_buckets)
        later = later_ledger_lines(copy.disk, copy.manifest, read_tails(disks, copy.manifest))
        write_file(os.fspath(journal), itertools.chain([header], lines, later))


def _pins(copy: Copy, is_wanted: Callable[[int], bool] = lambda _stamp: True) -> Iterator[Pin]:
    entry = copy.manifest.files.get(CATALOG)
    lines = itertools.islice(stored_lines(copy.disk, entry), 1, None) if entry else ()
    for line in itertools.chain(lines, pin_lines(read_tails([copy.disk], copy.manifest))):
        with contextlib.suppress(ValueError, RecursionError, errors.ProtocolError):  # the catalog stays incomplete
            if is_wanted(stamp_in(line)):
                yield Pin.from_wire(parse_checked(line))


def _small_file(copy: Copy, name: str) -> bytes:
    return stored_file([(copy.disk, copy.manifest)], name)


def _is_intact(copy: Copy, name: str) -> bool:
    with contextlib.suppress(OSError, KeyError):
        return all(True for _ in read_entry(copy.disk, copy.manifest.files[name]))
    return False
