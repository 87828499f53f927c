"""The ledger's rows about master keys. They have names, numbers and fingerprints, and never a key.

A `master` row describes one version, under its fingerprint. A `master-name` row says which version new objects get.
Every change to a key depends on its `master-name` row and writes it, so changes to one key happen one after another.
"""

from __future__ import annotations

import collections
import itertools
import json
from collections.abc import Iterable, Iterator
from typing import Any, NamedTuple

from p2pfs import errors
from p2pfs.core.buckets.rows import bucket_of
from p2pfs.core.master_keys.key_text import Key
from p2pfs.core.master_keys.wrapping import DEFAULT_KEY
from p2pfs.core.meta.ledger import ABSENT, Row, RowKey, Txn, value_of

VERSION_KIND, NAME_KIND = KINDS = "master", "master-name"
MAX_VERSIONS = 1000
"""The limit for all keys together, without erased versions."""
BATCH = 200
"""The number of versions that one transaction registers or updates."""


class Version(NamedTuple):
    """One version of a master key."""

    fingerprint: str
    name: str
    number: int
    at: int
    """When it was registered, in Unix milliseconds."""
    is_exported: bool = False
    removed_at: int = 0
    """When it was removed, or 0. It is erased after a waiting period, unless a row uses it then."""
    is_erased: bool = False
    """Every member must delete it from its key file. Nothing else lets a member drop a key."""

    @property
    def label(self) -> str:
        """The version as messages name it."""
        return f"{self.name} version {self.number}"


class NamedKey(NamedTuple):
    """The state of one name."""

    name: str
    seq: int = ABSENT
    current: str = ""
    """The fingerprint of the version for new objects; empty if the key does not exist."""
    last: int = 0
    """The highest version number so far."""
    is_rewrapping: bool = False
    """Rows that use another version of this key are being changed to the current one."""

    @classmethod
    def from_row(cls, row: Row) -> NamedKey:
        """Decode a `master-name` row."""
        return cls(row.row_key.key, row.seq, **_known(row, cls._fields[2:]))

    def change(self, *versions: Version, new: Iterable[str] = ()) -> Txn:
        """Return the transaction that writes this state and these versions. `new` are fingerprints without a row."""
        row_key = RowKey(NAME_KIND, "", self.name)
        rows = [(RowKey(VERSION_KIND, "", it.fingerprint), _value(it, 1)) for it in versions]
        absent = [(RowKey(VERSION_KIND, "", fingerprint), ABSENT) for fingerprint in new]
        return Txn(((row_key, _value(self, 2)), *rows), ((row_key, self.seq), *absent))


class Registry:
    """All rows about master keys, as of one moment."""

    def __init__(self, names: Iterable[Row] = (), versions: Iterable[Row] = ()) -> None:
        self.names = {row.row_key.key: NamedKey.from_row(row) for row in names}
        self.versions = {
            row.row_key.key: Version(row.row_key.key, **_known(row, Version._fields[1:])) for row in versions
        }

    def named(self, name: str) -> NamedKey:
        """Return the state of a name, also if it has never been used."""
        return self.names.get(name) or NamedKey(name)

    def existing(self, name: str) -> NamedKey:
        """Return the state of a key that exists. Raises NotFound."""
        if not self.named(name).current:
            raise no_such_key(name)
        return self.names[name]

    def kept(self) -> list[Version]:
        """Return the versions that every member must hold, by name and number."""
        return sorted((it for it in self.versions.values() if not it.is_erased), key=lambda it: (it.name, it.number))

    def in_use(self, name: str | None = None) -> list[Version]:
        """Return the versions that were not removed, of all keys or of one."""
        return [it for it in self.kept() if not it.removed_at and name in (None, it.name)]

    def addition(self, keys: Iterable[Key], at_ms: int, is_current: bool, is_exported: bool) -> Txn:
        """Return the transaction that registers versions, or takes back their removal. Raises Refused at the limit.

        Each becomes the current one if `is_current`, or if its key has none yet.
        """
        by_fingerprint = {key.fingerprint: key for key in keys}
        self.check_room(len(by_fingerprint.keys() - {it.fingerprint for it in self.kept()}))
        names, changes = dict(self.names), []
        taken = collections.defaultdict[str, set[int]](set)
        for it in self.versions.values():
            taken[it.name].add(it.number)
        for fingerprint, key in by_fingerprint.items():
            known = self.versions.get(fingerprint)
            name = known.name if known else key.name
            named = names.get(name) or NamedKey(name)
            last = max([named.last, *taken[name]])  # the ledger may have lost the name's row
            number = last + 1 if key.version in taken[name] else key.version
            version = known or Version(fingerprint, name, number, at_ms)
            version = version._replace(removed_at=0, is_erased=False, is_exported=version.is_exported or is_exported)
            taken[name].add(version.number)
            names[name] = named._replace(
                current=fingerprint if is_current or not named.current else named.current,
                last=max(last, version.number),
                is_rewrapping=named.is_rewrapping or (is_current and bool(named.current)),
            )
            changes.append(names[name].change(version, new=() if known else (fingerprint,)))
        return _combined(changes)

    def update(self, versions: Iterable[Version]) -> Txn | None:
        """Return the transaction that writes the first BATCH of these registered versions; None if there are none."""
        changes = [self.named(it.name).change(it) for it in itertools.islice(versions, BATCH)]
        return _combined(changes) if changes else None

    def check_room(self, count: int) -> None:
        """Raise Refused unless `count` more versions fit."""
        if len(self.kept()) + count > MAX_VERSIONS:
            raise errors.Refused(f"a cluster can have {MAX_VERSIONS} versions of master keys; remove unused ones")


def no_such_key(name: str) -> errors.NotFound:
    """Return the error for a name that no key has."""
    return errors.NotFound(f"there is no master key {name}; create it with: p2pfs-cli s3 kms new {name}")


def with_wrapped_keys(rows: Iterable[Row]) -> Iterator[tuple[Row, dict[str, Any]]]:
    """Yield each of these rows that has a wrapped key, with its parsed value."""
    for row in rows:
        if '"master"' in (row.value or ""):
            value = value_of(row)
            if isinstance(metadata := value.get("seal"), dict) and isinstance(metadata.get("master"), str):
                yield row, value


def bucket_key_name(bucket: Row) -> str | None:
    """Return the name of the key with which a bucket encrypts by default, if it does."""
    encryption = bucket_of(bucket).encryption
    return encryption.get("key") or (DEFAULT_KEY if encryption.get("sse") else None)


def _combined(changes: list[Txn]) -> Txn:
    """Join transactions that were planned from the same rows. The last write of a row counts."""
    rows, seen = dict(row for it in changes for row in it.rows), dict(row for it in changes for row in it.seen)
    return Txn(tuple(rows.items()), tuple(seen.items()))


def _value(record: Version | NamedKey, first_field: int) -> str:
    return json.dumps(dict(list(record._asdict().items())[first_field:]))


def _known(row: Row, fields: tuple[str, ...]) -> dict[str, Any]:
    return {name: value for name, value in value_of(row).items() if name in fields}
