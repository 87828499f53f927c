"""Searches the catalog by a part of a CID, by a date or by a tag."""

# ruff: noqa: S608  SQL is built only from constants; every value is bound.
from collections.abc import Sequence
from itertools import islice

from p2pfs.catalog.pins import Pin
from p2pfs.catalog.reader import NEWEST_FIRST, STATES, CatalogReader
from p2pfs.catalog.schema import IS_LATE, IS_TAGGED
from p2pfs.cluster.hlc import MAX_STAMP, stamp_of
from p2pfs.formats.version_refs import ENDING_BYTES

_DAY = "[0-9][0-9][0-9][0-9]-[0-9][0-9]-[0-9][0-9]"
_SNAPSHOT_DATE = f"{_DAY}T[0-9][0-9][0-9][0-9][0-9][0-9]Z"
_NO_OBJECT = "name NOT GLOB 's3://*'"
"""Leaves out old pins with the names of objects, which a bucket's policy may hide."""


class PinSearch(CatalogReader):
    """`removed` selects tombstones instead of live pins."""

    def cids_between(
        self, low: bytes, high: bytes, endings: Sequence[bytes], removed: bool, count: int
    ) -> tuple[list[bytes], bytes | None]:
        """Scan `count` records from `low` up to `high` for binary CIDs, only those with the `endings` if any are given.

        Returns them in order, and the `low` of the next call, or None at the end.
        """
        where = f"cid BETWEEN ? AND ? AND {STATES[removed]} AND {_NO_OBJECT}"
        if endings:
            where = f"substr(cid, -{ENDING_BYTES}) IN ({', '.join('?' * len(endings))}) AND {where}"
        table = "main.pins INDEXED BY sqlite_autoindex_pins_1"
        with self._errors():
            last = self._db.execute(
                f"SELECT cid FROM {table} WHERE cid BETWEEN ? AND ? ORDER BY cid LIMIT 1 OFFSET ?", (low, high, count)
            ).fetchone()
            rows = self._db.execute(
                f"SELECT DISTINCT cid FROM {table} WHERE {where} ORDER BY cid", (*endings, low, (last or (high,))[0])
            )
            return [cid for cid, in rows], last[0] + b"\0" if last else None

    def first_with_cid(self, cid: bytes, removed: bool) -> Pin | None:
        """Return one record of a binary CID from `cids_between`."""
        return next(iter(self._select(f"cid = ? AND {STATES[removed]} AND {_NO_OBJECT} LIMIT 1", cid)), None)

    def is_known_name(self, name: str) -> bool:
        """Return whether a live pin or a tombstone has this name."""
        return self._has_record("name = ?", (name,))

    def has_versions(self, name: str) -> bool:
        """Return whether there is any record of the name, or of a snapshot of a bucket with this name."""
        return self.is_known_name(name) or self._has_record(*_snapshots_of(name))

    def has_dated_names(self, name: str) -> bool:
        """Return whether any record other than a snapshot has a name that begins with `NAME@` and a date."""
        where = f"name > ? AND name < ? AND substr(name, ?) GLOB '{_DAY}*' AND substr(name, ?) NOT GLOB ?"
        return self._has_record(where, (f"{name}@0", f"{name}@:", len(name) + 2, len(name) + 2, _SNAPSHOT_DATE))

    def _has_record(self, where: str, args: tuple[object, ...]) -> bool:
        return any(self._select(f"{where} AND {state} LIMIT 1", *args) for state in STATES)

    def stored_until(self, name: str, last_s: int, removed: bool, limit: int) -> tuple[list[Pin], list[Pin]]:
        """Return the last versions of a name, and the last snapshots of such a bucket, up to a time; newest first."""
        where, args = _snapshots_of(name)
        snapshots = self._select(
            f"{where} AND {STATES[removed]} AND created <= ? ORDER BY name DESC LIMIT ?", *args, last_s, limit
        )
        return self._versions_until(name, last_s, removed, limit), snapshots

    def _versions_until(self, name: str, last_s: int, removed: bool, limit: int) -> list[Pin]:
        """A position is nearly always the time of its store, so the search begins there. An index has the others."""
        where = f"name = ? AND {STATES[removed]} AND created <= ?"
        if removed:
            return self._select(f"{where} {NEWEST_FIRST} LIMIT ?", name, last_s, limit)
        late_from = min(stamp_of(1000 * (last_s + 3)), MAX_STAMP)
        late = self._select(
            f"{where} AND position >= ? AND {IS_LATE} {NEWEST_FIRST} LIMIT ?", name, last_s, late_from, limit,
            index="late_pins",
        )
        others = self._select(f"{where} AND position < ? {NEWEST_FIRST} LIMIT ?", name, last_s, late_from, limit)
        return [*late, *others][:limit]

    def find_tag(self, name: str, tag: str, removed: bool, limit: int) -> list[Pin]:
        """Return the newest versions of a name that have this tag."""
        where = f"name = ? AND {STATES[removed]} AND {IS_TAGGED} AND instr(history, ?) {NEWEST_FIRST}"
        candidates = self._iterate(where, name, tag, index="" if removed else "tagged_pins")
        return list(islice((pin for pin in candidates if tag in pin.tags), limit))


def _snapshots_of(bucket: str) -> tuple[str, tuple[object, ...]]:
    where = f"name > ? AND name < ? AND substr(name, ?) GLOB '{_SNAPSHOT_DATE}'"
    return where, (f"{bucket}@0", f"{bucket}@:", len(bucket) + 2)
