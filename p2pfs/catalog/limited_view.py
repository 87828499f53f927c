"""The catalog as a limited caller has it: no query finds a name outside the limit, and none can be changed."""

# ruff: noqa: S608  SQL is built from constants and quoted prefixes.

import sqlite3
from collections.abc import Iterable
from typing import Any, cast

from p2pfs import errors
from p2pfs.catalog.pins import Pin
from p2pfs.catalog.reader import descending
from p2pfs.catalog.replicated_catalog import ReplicatedCatalog
from p2pfs.catalog.search import PinSearch
from p2pfs.protocol.limits import EVERYTHING, Limit

MAX_SORTED = 4000
"""So many pins within a limit are found by name and sorted for each page. For more, the listing passes the others."""


def limited_view(catalog: ReplicatedCatalog, limit: Limit) -> ReplicatedCatalog:
    """Return the view for one request."""
    return cast(ReplicatedCatalog, _View(catalog, limit))


class _View:
    def __init__(self, whole: ReplicatedCatalog, limit: Limit) -> None:
        self._whole, self._limit = whole, limit
        prefixes = limit.readable
        self.catalog = whole.catalog if EVERYTHING in prefixes else LimitedReader(whole.catalog, prefixes)

    def superseding(self, records: Iterable[Pin], may_lower: bool = True) -> list[Pin]:
        """Every store, rename and removal comes through here, whatever its handler has checked."""
        for pin in (records := list(records)):
            self._limit.require_write(pin.name)
        return self._whole.superseding(records, may_lower)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._whole, name)


class LimitedReader(PinSearch):
    """In its queries, `pins` is a part of that table. So a new query is limited too, unless it says `main.pins`."""

    def __init__(self, whole: PinSearch, prefixes: tuple[str, ...]) -> None:
        super().__init__(whole.path)
        self._whole, self._prefixes = whole, prefixes
        self._ranges = sorted(bounds for it in prefixes for bounds in ((it[:-1], it[:-1] + "\1"), (it, it[:-1] + "0")))
        """Each name that it has is from the first of a pair up to the second. No name has a control character."""
        # The plus keeps SQLite at the index that the query was written for.
        within = " OR ".join(f"+name >= {_quoted(low)} AND +name < {_quoted(high)}" for low, high in self._ranges)
        table = f"WITH pins AS NOT MATERIALIZED (SELECT * FROM main.pins WHERE {within})"
        self._db = cast(sqlite3.Connection, _Prefixed(whole, table))
        self._within = within

    def _indexed_by(self, index: str) -> str:
        return f"(SELECT * FROM main.pins INDEXED BY {index} WHERE {self._within})"

    def names_from(self, start: str, count: int, is_removed: bool = False) -> list[str]:
        """See `CatalogReader.names_from`. It skips the names between its ranges without reading them."""
        names: list[str] = []
        for low, high in self._ranges:
            if start < high and len(names) < count:
                names += (it for it in self._whole.names_from(max(start, low), count, is_removed) if it < high)
        return names[:count]

    def names_with_prefix(self, prefix: str, limit: int) -> list[str]:
        """See `CatalogReader.names_with_prefix`."""
        names = [it[:-1] for it in self._prefixes if it[:-1].startswith(prefix) and self.find_name(it[:-1])]
        for folder in self._prefixes:
            if folder.startswith(prefix) or prefix.startswith(folder):
                names += self._whole.names_with_prefix(max(folder, prefix), limit)
        names.sort()
        return list(dict.fromkeys(names[:limit] + names[-1:]))

    def _next_live(self, after: Pin | None, count: int) -> tuple[str, tuple[Any, ...]]:
        where, args = super()._next_live(after, count)
        own = " UNION ALL ".join(
            "SELECT cid, name, serial, position, removed FROM main.pins INDEXED BY pins_by_name "
            f"WHERE NOT removed AND name >= {_quoted(low)} AND name < {_quoted(high)}" for low, high in self._ranges
        )
        with self._errors():
            if self._db.execute(f"SELECT 1 FROM ({own}) LIMIT 1 OFFSET {MAX_SORTED}").fetchone():
                return where, args
        page = f"SELECT cid, name, serial FROM ({own}) WHERE {where} {descending('position')}"
        return f"(cid, name, serial) IN ({page})", (*args, count)

    def set_meta(self, key: str, value: str) -> None:
        """See `CatalogReader.set_meta`."""
        self._whole.set_meta(key, value)

    def _damage(self, reason: str) -> errors.Corrupt:
        self._whole.is_damaged = True
        return errors.Corrupt("the node's catalog is damaged")  # the reason may have any name


class _Prefixed:
    def __init__(self, whole: PinSearch, prefix: str) -> None:
        self._whole, self._prefix = whole, prefix

    def execute(self, query: str, args: Any = ()) -> sqlite3.Cursor:
        return self._whole._db.execute(f"{self._prefix} {query}", args)


def _quoted(text: str) -> str:
    return "'" + text.replace("'", "''") + "'"
