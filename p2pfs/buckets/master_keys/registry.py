"""The ledger's rows about master keys. They have a key only in escrow (`escrow.py`).

A `master` row describes one version, under its fingerprint. A `master-name` row says which version new objects get.
Every change to a key depends on its `master-name` row and writes it, so changes to one key happen one after another.

A `master-foreign` row is another cluster's `master` row, which came with a mirror or an import. It lasts until that
version is registered here.
"""

import collections
import contextlib
import itertools
import json
from collections.abc import Callable, Iterable, Iterator
from typing import Any, NamedTuple

from p2pfs import errors
from p2pfs.buckets.master_keys import escrow
from p2pfs.buckets.master_keys.escrow import Escrow
from p2pfs.buckets.master_keys.key_text import Key
from p2pfs.buckets.master_keys.wrapping import DEFAULT_KEY, FINGERPRINT, NAME
from p2pfs.buckets.rows import bucket_of
from p2pfs.formats.json_records import decode
from p2pfs.ledger.rows import ABSENT, Row, RowKey, Txn, value_of

VERSION_KIND, NAME_KIND, FOREIGN_KIND = KINDS = "master", "master-name", "master-foreign"
ESCROW_KINDS = VERSION_KIND, FOREIGN_KIND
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
    """An export or a recovery kit has it, or a kit can open its escrow."""
    removed_at: int = 0
    """When it was removed, or 0. It is erased after a waiting period, unless a row uses it then."""
    is_erased: bool = False
    """Every member must delete it from its key file. Nothing else lets a member drop a key."""
    escrow: Escrow = ()

    @classmethod
    def from_row(cls, row: Row) -> Version:
        """Decode a row of this ledger."""
        version = cls(row.row_key.key, **_known(row, cls._fields[1:]))
        return version._replace(escrow=tuple(version.escrow))

    def opened(self, recovery_keys: Iterable[bytes]) -> Key | None:
        """Return the key, if one of these opens its escrow."""
        material = escrow.unwrap(self.escrow, self.fingerprint, recovery_keys)
        return Key(self.name, self.number or 1, material) if material else None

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

    def __init__(self, names: Iterable[Row] = (), versions: Iterable[Row] = (), foreign: Iterable[Row] = ()) -> None:
        self.names = {row.row_key.key: NamedKey.from_row(row) for row in names}
        self.versions = {row.row_key.key: Version.from_row(row) for row in versions}
        self._foreign_rows = {row.row_key.key: row for row in foreign}
        self.foreign = {fingerprint: Version.from_row(row) for fingerprint, row in self._foreign_rows.items()}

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

    def in_escrow(self) -> dict[str, Version]:
        """Return the kept versions and the foreign ones, by fingerprint."""
        return self.foreign | {it.fingerprint: it for it in self.kept()}

    def addition(
        self, keys: Iterable[Key], at_ms: int, is_current: bool, is_exported: bool,
        secured: Callable[[Version, Key], Version] = lambda version, key: version,
    ) -> Txn:
        """Return the transaction that registers versions, or takes back their removal. Raises Refused at the limit.

        Each becomes the current one if `is_current`, or if its key has none yet. `secured` adds its escrow.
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
            changes.append(names[name].change(secured(version, key), new=() if known else (fingerprint,)))
            if row := self._foreign_rows.get(fingerprint):
                changes.append(Txn(((row.row_key, None),)))
        return _combined(changes)

    def update(self, versions: Iterable[Version]) -> Txn | None:
        """Return the transaction that writes the first BATCH of these registered versions; None if there are none."""
        changes = [self.named(it.name).change(it) for it in itertools.islice(versions, BATCH)]
        return _combined(changes) if changes else None

    def foreign_addition(self, versions: Iterable[Version], used: Iterable[str]) -> Txn | None:
        """Return the transaction that keeps up to BATCH of another cluster's versions; None if nothing is new.

        That cluster may be hostile, so it only ever adds to an escrow. At the limit, those that no row uses make room.
        """
        changed, kept = dict[str, Version | None](), {it.fingerprint for it in self.kept()}
        unused = iter(self.foreign.keys() - set(used))
        room = MAX_VERSIONS - len(self.foreign)
        for new in (it for it in versions if it.fingerprint not in kept):
            old = self.foreign.get(new.fingerprint)
            if old is not None:
                is_exported = old.is_exported or new.is_exported
                new = old._replace(escrow=escrow.merged(old.escrow, new.escrow), is_exported=is_exported)
            elif room > 0:
                room -= 1
            elif (dropped := next(unused, None)) is not None:
                changed[dropped] = None
            else:
                continue
            if new != old:
                changed[new.fingerprint] = new
            if len(changed) >= BATCH:
                break
        row_keys = {it: RowKey(FOREIGN_KIND, "", it) for it in changed}
        seen = ((row_keys[it], row.seq if (row := self._foreign_rows.get(it)) else ABSENT) for it in changed)
        rows = tuple((row_keys[it], version and _value(version, 1)) for it, version in changed.items())
        return Txn(rows, tuple(seen)) if changed else None

    def check_room(self, count: int) -> None:
        """Raise Refused unless `count` more versions fit."""
        if len(self.kept()) + count > MAX_VERSIONS:
            raise errors.Refused(f"a cluster can have {MAX_VERSIONS} versions of master keys; remove unused ones")


def foreign_versions(rows: Iterable[Row]) -> Iterator[Version]:
    """Yield the versions in another cluster's rows, which may be invalid, unless they are erased."""
    for row in rows:
        if row.row_key.kind in ESCROW_KINDS and row.value and FINGERPRINT.fullmatch(row.row_key.key):
            with contextlib.suppress(errors.ProtocolError, ValueError, TypeError, RecursionError):
                it = decode(Version, json.loads(row.value) | {"fingerprint": row.row_key.key})
                if NAME.fullmatch(it.name) and 0 < it.number < 10**9 and not it.is_erased:
                    wraps = escrow.merged((), tuple(filter(escrow.WRAP.fullmatch, it.escrow)))
                    yield Version(it.fingerprint, it.name, it.number, 0, it.is_exported, escrow=wraps)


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
