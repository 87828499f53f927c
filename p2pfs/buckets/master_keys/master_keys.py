"""Creates, rotates and imports the cluster's master keys, and wraps and unwraps the keys of objects with them.

A version is saved on a majority of the voters before the ledger registers it, and so before any object uses it.
Unwrapping needs only a fingerprint, so it also works with a ledger that has lost the registration.
The registration has the key in escrow, so the ledger never has an object without a way to its key.
"""

import collections
import contextlib
import functools
import logging
import os
from collections.abc import Callable, Collection, Iterable, Mapping
from typing import Any, NamedTuple

from p2pfs import errors, green
from p2pfs.buckets.master_keys import escrow, wrapping
from p2pfs.buckets.master_keys.key_text import Key
from p2pfs.buckets.master_keys.keyring import Keyring
from p2pfs.buckets.master_keys.recovery_keys import RecoveryKeys
from p2pfs.buckets.master_keys.registry import (
    BATCH,
    FOREIGN_KIND,
    NAME_KIND,
    VERSION_KIND,
    NamedKey,
    Registry,
    Version,
    foreign_versions,
    no_such_key,
    with_wrapped_keys,
)
from p2pfs.buckets.master_keys.wrapping import DEFAULT_KEY, KEY_BYTES
from p2pfs.buckets.rows import VERSION_KINDS
from p2pfs.ledger.bulk import all_rows, retry
from p2pfs.ledger.replicated_ledger import ReplicatedLedger
from p2pfs.ledger.rows import MIRROR, MIRRORED, Row, RowKey, Txn
from p2pfs.ledger.storage.reader import LedgerReader

log = logging.getLogger(__name__)

RESTORE_ADVICE = "bring back the members that are down, or run `p2pfs-cli s3 kms import FILE` with a kit or an export"


class Use(NamedTuple):
    """The buckets whose objects need one master key."""

    own: set[str]
    mirrored: set[str]
    """Those of a mirror that is not promoted, and those in any mirror's history."""


class MasterKeys:
    """The cluster's master keys, as one node uses them. Safe for concurrent use by greenlets."""

    def __init__(
        self, keyring: Keyring, recovery: RecoveryKeys, ledger: ReplicatedLedger, stamp_ms: Callable[[], int]
    ) -> None:
        self.keyring, self.recovery = keyring, recovery
        self.unavailable: set[str] = set()
        """The fingerprints that neither a member nor an escrow supplied at the last `sync`."""
        self.ledger = ledger
        self.cluster = ledger.raft_node.cluster
        self._stamp_ms = stamp_ms
        self._lock = green.Semaphore(1)
        self._next_default = os.urandom(KEY_BYTES)
        """It stays the same while too few members can save it, so that failing requests do not fill the key files."""

    # --- for objects ---------------------------------------------------------------------------------

    def wrap(self, object_key: bytes, name: str = DEFAULT_KEY) -> dict[str, str]:
        """Return the fields of encryption metadata that hold `object_key`. Raises like `current`."""
        return wrapping.wrap(self.current(name).material, object_key)

    def unwrap(self, metadata: Mapping[str, Any]) -> bytes:
        """Return an object's key. Raises Corrupt, and Unready if no reachable member has the master key."""
        return wrapping.unwrap(self.key(wrapping.master_of(metadata)).material, metadata)

    def key(self, fingerprint: str) -> Key:
        """Return a version, from another member or from escrow if necessary. Raises Unready."""
        if fingerprint not in self.keyring.keys:
            self._obtain([fingerprint])
        if (key := self.keyring.keys.get(fingerprint)) is None:
            raise errors.Unready(f"no reachable member has the master key {fingerprint}; {RESTORE_ADVICE}")
        return key

    def _obtain(self, fingerprints: Collection[str]) -> None:
        self.keyring.fetch(fingerprints)
        if lacking := set(fingerprints) - self.keyring.keys.keys():
            with contextlib.suppress(errors.Unready, errors.NoSpace, errors.Refused):  # `status` reports the key
                if found := self.opened(lacking):
                    self.keyring.save(found)

    def opened(self, fingerprints: Iterable[str], recovery_keys: Collection[bytes] = ()) -> list[Key]:
        """Return those versions whose escrow this node's secrets or these other keys open, oldest first."""
        versions = [it for it in map(self.registry().in_escrow().get, fingerprints) if it and it.escrow]
        candidates = [*self.recovery.for_opening(), *recovery_keys] if versions else []
        return [key for it in sorted(versions, key=lambda it: it.number) if (key := it.opened(candidates))]

    def current(self, name: str) -> Key:
        """Return the version for new objects as of the local ledger, and create the default key on first use.

        Raises NotFound, Unready.
        """
        if not (fingerprint := self._current(name)):
            with self._lock:
                self.ledger.proposer.refresh()
                if name == DEFAULT_KEY and not self._current(name):
                    if wrapping.fingerprint_of(self._next_default) in self.registry().versions:
                        self._next_default = os.urandom(KEY_BYTES)
                    self._generate(name, lambda named: not named.current, self._next_default)
            if not (fingerprint := self._current(name)):
                raise no_such_key(name)
        return self.key(fingerprint)

    def _current(self, name: str) -> str:
        row_key = RowKey(NAME_KIND, "", name)
        row = self.ledger.raft_node.cached_rows([row_key])[row_key]
        return "" if row is None else NamedKey.from_row(row).current

    # --- changes -------------------------------------------------------------------------------------

    def create(self, name: str, material: bytes | None = None) -> Version:
        """Create a key, at random or from `material`. Raises Refused if it exists, unless it has that material.

        Members that have lost that material get it back.
        """
        with self._lock:
            if material is None:
                version = self._generate(name, lambda named: not named.current, os.urandom(KEY_BYTES))
            else:
                version = self._register(Key(name, 1, material))
        if version is None:
            raise errors.Refused(f"there is a master key {name} already")
        return version

    def rotate(self, name: str) -> Version:
        """Give a key a new current version, to which the leader then rewraps all rows. Raises NotFound."""
        with self._lock:
            self.fresh_registry().existing(name)
            version = self._generate(name, lambda named: bool(named.current), os.urandom(KEY_BYTES))
        if version is None:
            raise no_such_key(name)
        return version

    def add(self, keys: Collection[Key], is_exported: bool) -> list[Version]:
        """Register existing keys, and return the versions that are new or were removed. Current versions stay current.

        Of a key that does not exist, the version that comes last becomes the current one.
        """
        with self._lock:
            before = self._prepare()
            before.check_room(len({key.fingerprint for key in keys} - {it.fingerprint for it in before.kept()}))
            known = {it.fingerprint for it in before.in_use()}
            self._distribute(keys)
            added = [key for key in reversed(list(keys)) if key.fingerprint not in known]
            for start in range(0, len(added), BATCH):
                self.change(functools.partial(
                    Registry.addition, keys=added[start : start + BATCH], at_ms=self._stamp_ms(), is_current=False,
                    is_exported=is_exported, secured=self.securing(),
                ))
        fingerprints = {key.fingerprint for key in added}
        return [it for it in self.registry().in_use() if it.fingerprint in fingerprints]

    def adopt(self, fingerprint: str) -> None:
        """Ensure that a version is registered and available, before a restored row uses it. Raises Refused."""
        row_key = RowKey(VERSION_KIND, "", fingerprint)
        row = self.ledger.raft_node.cached_rows([row_key])[row_key]
        self._obtain([fingerprint])
        if (key := self.keyring.keys.get(fingerprint)) is None:
            raise errors.Refused(
                f"it needs the master key {fingerprint}, which no reachable member has; {RESTORE_ADVICE}"
            )
        if row is None or not Registry(versions=[row]).in_use():
            self.add([key], is_exported=False)

    def keep_foreign(self, rows: Iterable[Row]) -> None:
        """Keep the escrows in another cluster's rows, for when its kit or secret is given."""
        versions = list(foreign_versions(rows))
        offered = {it.fingerprint for it in versions}
        while versions and self.change(lambda it: it.foreign_addition(versions, self.uses().keys() | offered)):
            pass

    def securing(self) -> Callable[[Version, Key], Version]:
        """Return a function that puts a version in escrow, and marks it as exported if the last kit then opens it."""
        def secured(version: Version, key: Key) -> Version:
            wraps = escrow.merged(version.escrow, escrow.wraps(key.material, everywhere))
            is_in_kit = not set(wraps).isdisjoint(escrow.wraps(key.material, in_kit))
            return version._replace(escrow=wraps, is_exported=version.is_exported or is_in_kit)

        everywhere, in_kit = self.recovery.for_wrapping(), self.recovery.in_kit()
        return secured

    def change(self, plan: Callable[[Registry], Txn | None]) -> bool:
        """Commit what `plan` returns, and plan again after a conflict. Return False if it returns None.

        Like an import, this also works while buckets are closed after a loss of metadata.
        """
        def commit(change: Txn | None) -> bool:
            return change is None or not isinstance(self.ledger.proposer.submit([change])[0], RowKey)

        refusal = "the change of the master key was not accepted; check `p2pfs-cli status`, and try again"
        if retry(lambda: plan(self.fresh_registry()), commit, lambda: errors.Unready(refusal)) is None:
            return False
        self.ledger.proposer.sync()
        return True

    def update(self, changed: Callable[[Registry], Iterable[Version]]) -> None:
        """Write the versions that `changed` returns, until it returns none."""
        while self.change(lambda registry: registry.update(changed(registry))):
            pass

    def _generate(self, name: str, is_wanted: Callable[[NamedKey], bool], material: bytes) -> Version | None:
        """Make new material the current version of a name, provided that `is_wanted` holds for its state."""
        registry = self._prepare()
        if not is_wanted(registry.named(name)):
            return None
        registry.check_room(1)
        key = Key(name, registry.named(name).last + 1, material)
        self._distribute([key])
        if (version := self._make_current(key, is_wanted, is_exported=False)) is None:  # another node was first
            unused = Version(key.fingerprint, name, 0, self._stamp_ms(), removed_at=self._stamp_ms(), is_erased=True)
            self.change(lambda it: it.named(name).change(unused, new=[key.fingerprint]))
        return version

    def _register(self, key: Key) -> Version | None:
        """Create a key from given material. Return its version, or None if the name exists without that material."""
        registry = self._prepare()
        known = registry.versions.get(key.fingerprint)
        if known and known.name != key.name:
            raise errors.Refused(f"this key is known as {known.label} already")
        if known in registry.in_use() or not registry.named(key.name).current:
            self._distribute([key])
            self._make_current(key, lambda named: not named.current, is_exported=True)
        return next((it for it in self.registry().in_use() if it.fingerprint == key.fingerprint), None)

    def _make_current(self, key: Key, is_wanted: Callable[[NamedKey], bool], is_exported: bool) -> Version | None:
        def plan(registry: Registry) -> Txn | None:
            is_due = is_wanted(registry.named(key.name))
            return registry.addition([key], self._stamp_ms(), True, is_exported, self.securing()) if is_due else None

        if not self.change(plan):
            return None
        version = self.registry().versions[key.fingerprint]
        log.info("created the master key %s", version.label)
        return version

    def _prepare(self) -> Registry:
        self.ledger.raft_cluster.ensure_ledger()
        return self.fresh_registry()

    def _distribute(self, keys: Collection[Key]) -> None:
        """Save keys on all members that are up. Raises Unready unless enough of them did."""
        fingerprints = {key.fingerprint for key in keys}
        self.update(lambda registry: (  # or the members would erase them again
            it._replace(is_erased=False, removed_at=self._stamp_ms())
            for it in registry.versions.values() if it.is_erased and it.fingerprint in fingerprints
        ))
        states = self.keyring.share(keys)
        holders = {id for id, state in states.items() if fingerprints <= set(state.saved)}
        voters = set(self.ledger.status().voters)
        if len(holders & voters) <= len(voters) // 2 or len(holders) < min(2, len(states)):
            reasons = (
                f"{self.cluster.name_of(id)}: {states[id].error if id in states else 'no response'}"
                for id in sorted((voters | states.keys()) - holders)
            )
            raise errors.Unready(f"too few members could save the master key ({'; '.join(reasons)})")

    # --- the ledger and the key file -----------------------------------------------------------------

    def registry(self) -> Registry:
        """Return the rows about master keys in the local ledger. Raises Unready."""
        if not self.ledger.raft_node.raft.voters:
            return Registry()
        return self.ledger.raft_node.read_if_changed(_read_registry)

    def uses(self) -> dict[str, Use]:
        """Return what the rows in the local ledger need, by fingerprint. This does not read them all. Raises Unready.
        """
        return self.ledger.raft_node.read_if_changed(_read_uses) if self.ledger.raft_node.raft.voters else {}

    def fresh_registry(self) -> Registry:
        """Like `registry`, with every change that was acknowledged before the call."""
        self.ledger.proposer.sync()
        return self.registry()

    def sync(self) -> Registry:
        """Get the needed keys that this node lacks, drop the erased ones, and repair the file. Raises Unready."""
        def erased() -> set[str]:
            return {it.fingerprint for it in self.fresh_registry().versions.values() if it.is_erased}

        if self.keyring.keys:
            self.keyring.save()
        registry = self.registry()
        kept = {it.fingerprint for it in registry.kept()}
        needed = kept | {it for it, use in self.uses().items() if use.own and it not in registry.versions}
        if needed and not self.keyring.keys:
            self.keyring.save()  # the file may have been put back
        self._obtain(needed)
        self.unavailable = needed - self.keyring.keys.keys()
        if (registry.versions.keys() - kept) & self.keyring.keys.keys():
            with contextlib.suppress(errors.Unreachable, errors.DeadlinePassed):  # an old ledger is no reason to erase
                self.keyring.save(erased=erased)
        return registry


def _read_registry(reader: LedgerReader) -> Registry:
    with reader.read_transaction():
        return Registry(all_rows(reader, NAME_KIND), all_rows(reader, VERSION_KIND), all_rows(reader, FOREIGN_KIND))


def _read_uses(reader: LedgerReader) -> dict[str, Use]:
    uses = collections.defaultdict[str, Use](lambda: Use(set(), set()))
    with reader.read_transaction():
        rows = list(with_wrapped_keys(reader.one_per_master_key()))
        mirrored = {it.row_key.key for it in all_rows(reader, MIRRORED)} if rows else set()
    for row, value in rows:
        (kind, bucket, *_), use = row.row_key, uses[value["seal"]["master"]]
        if kind.startswith(MIRROR) or bucket in mirrored:
            use.mirrored.add(bucket)
        elif kind in VERSION_KINDS:
            use.own.add(bucket)
    return dict(uses)
