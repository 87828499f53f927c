"""Searches the catalog for pins by a part of their CID or by date. Each call reads a bounded number of records."""

# ruff: noqa: S608  SQL is built only from constants; every value is bound.
from __future__ import annotations

from collections.abc import Sequence

from p2pfs import errors
from p2pfs.catalog.pins import Pin
from p2pfs.catalog.reader import CatalogReader
from p2pfs.catalog.version_refs import ENDING_BYTES

MAX_DATED_VERSIONS = 100_000
"""No index has the dates, so all versions of a name are read."""
_STATES = ("NOT removed", "removed")
_DAY = "[0-9][0-9][0-9][0-9]-[0-9][0-9]-[0-9][0-9]"
_SNAPSHOT_DATE = f"{_DAY}T[0-9][0-9][0-9][0-9][0-9][0-9]Z"
_NO_OBJECT = "name NOT GLOB 's3://*'"
"""Leaves out old pins with the names of objects, which a bucket's policy may hide."""


class PinSearch(CatalogReader):
    """The queries behind short CIDs and dates. `removed` selects tombstones instead of live pins."""

    def cids_between(
        self, low: bytes, high: bytes, endings: Sequence[bytes], removed: bool, count: int
    ) -> tuple[list[bytes], bytes | None]:
        """Scan `count` records from `low` up to `high` for binary CIDs, only those with the `endings` if any are given.

        Returns them in order, and the `low` of the next call, or None at the end.
        """
        where = f"cid BETWEEN ? AND ? AND {_STATES[removed]} AND {_NO_OBJECT}"
        if endings:
            where = f"substr(cid, -{ENDING_BYTES}) IN ({', '.join('?' * len(endings))}) AND {where}"
        table = "pins INDEXED BY sqlite_autoindex_pins_1"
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
        return next(iter(self._select(f"cid = ? AND {_STATES[removed]} AND {_NO_OBJECT} LIMIT 1", cid)), None)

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
        return any(self._select(f"{where} AND {state} LIMIT 1", *args) for state in _STATES)

    def stored_until(self, name: str, last_s: int, removed: bool, limit: int) -> tuple[list[Pin], list[Pin]]:
        """Return the last versions of a name, and the last snapshots of such a bucket, up to a time; newest first.

        Raises Refused if there are more than MAX_DATED_VERSIONS.
        """
        def select(where: str, args: tuple[object, ...]) -> list[Pin]:
            where += f" AND {_STATES[removed]}"
            with self._errors():
                query = f"SELECT 1 FROM pins WHERE {where} LIMIT 1 OFFSET ?"
                if self._db.execute(query, (*args, MAX_DATED_VERSIONS)).fetchone():
                    raise errors.Refused(f"{name!r} has over {MAX_DATED_VERSIONS} versions; name one by its CID")
            order = "ORDER BY created DESC, stamp DESC LIMIT ?"
            return self._select(f"{where} AND created <= ? {order}", *args, last_s, limit)

        return select("name = ?", (name,)), select(*_snapshots_of(name))


def _snapshots_of(bucket: str) -> tuple[str, tuple[object, ...]]:
    where = f"name > ? AND name < ? AND substr(name, ?) GLOB '{_SNAPSHOT_DATE}'"
    return where, (f"{bucket}@0", f"{bucket}@:", len(bucket) + 2)
