"""Decides which rows the versions of an S3 server's key get."""

import itertools
from collections.abc import Iterator
from typing import Any

from p2pfs import errors
from p2pfs.buckets.rows import (
    NULL_VERSION,
    OBJECT,
    VERSION,
    Object,
    dump_value,
    is_foreign_id,
    object_of,
    version_number,
)
from p2pfs.ledger.bulk import pages
from p2pfs.ledger.rows import MAX_SEQ, MIN_VERSION, Row, RowKey, value_of
from p2pfs.ledger.storage.reader import LedgerReader
from p2pfs.mirror.s3.listing import Version
from p2pfs.mirror.source_rows import REDUNDANCY_FIELDS, checked, is_same

PAGE_ROWS = 1000


class KeyPlan:
    """One key, from its listing until its rows are written.

    A row that moves or changes is read again first: a conversion or a rotation may have rewritten it during a download.
    """

    def __init__(self, reader: LedgerReader, bucket: str, key: str, versions: list[Version]) -> None:
        """`versions` are the source's, newest first."""
        self.row_key = RowKey(OBJECT, bucket, key)
        """Also where a failure of any of its versions is recorded."""
        self.versions = versions
        rows = self._stored(reader)
        self.copied = _by_version(rows)
        self.details: dict[Version, dict[str, Any]] = {}
        """The metadata of copied versions as the source has it now."""
        self.failures: dict[Version, errors.P2pfsError] = {}
        self._ids = dict(self._number())
        self.is_unchanged = not self.failures and len(rows) == len(versions) and self.copied.keys() == {*versions} and (
            {it.row_key for it in rows} == set(map(self._place, versions))
        )

    @property
    def contents(self) -> list[Version]:
        """The versions that have content, and have not failed."""
        return [it for it in self.versions if not it.is_marker and it not in self.failures]

    @property
    def reason(self) -> str:
        """Describes the failures."""
        version = next(it for it in self.versions if it in self.failures)
        others = f" and {len(self.failures) - 1} more" if len(self.failures) > 1 else ""
        name = f"version {version.version_id[:64]}{others}: " if len(self.versions) > 1 else ""
        return f"{name}{self.failures[version]}"

    def rows(self, version: Version, obj: Object) -> list[Row]:
        """Return a version's row with this content and metadata, or none after recording why it is invalid."""
        fields = obj.replace(
            at=version.at, id=self._ids[version], etag=version.etag, is_null=version.version_id == NULL_VERSION,
            foreign_id=version.version_id if is_foreign_id(version.version_id) else "",
        ).json_fields()
        try:
            row = checked(Row(self._place(version), 0, dump_value(fields)))
        except errors.Malformed as error:
            self.failures[version] = error
            return []
        redundancy = {name: fields[name] for name in REDUNDANCY_FIELDS if name in fields and obj.cid}
        return [row._replace(value=dump_value(value_of(row) | redundancy))]

    def arrival(self, reader: LedgerReader, version: Version, obj: Object) -> list[Row]:
        """Return the row of a downloaded version, after that of the version which it makes noncurrent."""
        rows = self.rows(version, obj)
        if rows and version == self.versions[0] and (current := reader.row(self.row_key)):
            ((previous, old),) = _by_version([current]).items()
            if previous != version and previous in self._ids and previous in self.copied:
                return self.rows(previous, old) + rows
        return rows

    def remaining(self, reader: LedgerReader, has_failed: bool) -> list[Row]:
        """Return all other changes, after the downloads. If the key had failed and is whole now, they clear that."""
        stored = {it.row_key: it for it in self._stored(reader)}
        copied, wanted = _by_version(list(stored.values())), dict[RowKey, Row]()
        for version in self._ids:
            if obj := Object("", 0, 0, 0) if version.is_marker else copied.get(version):
                wanted |= {it.row_key: it for it in self.rows(version, obj.replace(**self.details.get(version, {})))}
        if self.failures:  # nothing goes before what replaces it has arrived
            if self.row_key in stored and self.versions[0] in self.failures:
                wanted.pop(object_of(stored[self.row_key]).version_row_key(self.row_key.bucket), None)
                wanted.setdefault(self.row_key, stored[self.row_key])
            lacking = {it.version_id for it in self.failures} - {object_of(it).version_id for it in wanted.values()}
            wanted = {it: row for it, row in stored.items() if object_of(row).version_id in lacking} | wanted
        changes = {it: row for it, row in wanted.items() if not is_same(row, stored.get(it))}
        changes |= {it: Row(it, 0, None) for it in stored if it not in wanted}
        if has_failed and not self.failures:
            changes.setdefault(self.row_key, checked(wanted.get(self.row_key, Row(self.row_key, 0, None))))
        return list(changes.values())

    def _number(self) -> Iterator[tuple[Version, int]]:
        """Yield rising numbers, oldest first. A version keeps its own unless an older one has appeared."""
        last = 0
        for version in reversed(self.versions):
            number = version_number(version.version_id)  # another p2pfs cluster's
            if version.version_id == NULL_VERSION or is_foreign_id(version.version_id):
                number = max(last + 1, self.copied[version].id if version in self.copied else 1000 * version.at)
            if number is not None and last < number < MAX_SEQ // 2:
                yield version, (last := number)
            else:
                self.failures[version] = errors.Malformed("its version ID cannot be kept")

    def _place(self, version: Version) -> RowKey:
        if version == self.versions[0] and not version.is_marker:
            return self.row_key
        return self.row_key._replace(kind=VERSION, version=-self._ids[version])

    def _stored(self, reader: LedgerReader) -> list[Row]:
        start = self.row_key._replace(kind=VERSION, version=MIN_VERSION)
        older = pages(lambda after: reader.after(after, PAGE_ROWS, start.key + "\0"), start)
        return [*filter(None, [reader.row(self.row_key)]), *itertools.chain.from_iterable(older)]


def _by_version(rows: list[Row]) -> dict[Version, Object]:
    return {Version(it.key, it.version_id, it.at, it.etag, it.length, not it.cid): it for it in map(object_of, rows)}
