"""Handles KMS, by which administrators and gateways manage and use master keys, and KEYRING, between members."""

import logging
from collections.abc import Mapping
from dataclasses import dataclass

from p2pfs import errors
from p2pfs.buckets.master_keys import key_text, verbs, wrapping
from p2pfs.buckets.master_keys.key_text import Key
from p2pfs.buckets.master_keys.master_key_status import exportable_keys, holders, mark_exported, warnings
from p2pfs.buckets.master_keys.master_key_worker import erase_time_s, find_uses
from p2pfs.buckets.master_keys.master_keys import MasterKeys
from p2pfs.buckets.master_keys.registry import Registry, Version
from p2pfs.buckets.master_keys.verbs import (
    Fingerprints,
    KeyExport,
    KeyImport,
    KeyListing,
    KeyRequest,
    KeyringRequest,
    KeyringState,
    MasterKey,
    Material,
)
from p2pfs.cluster.cluster_clock import ClusterClock
from p2pfs.cluster.cluster_view import Cluster
from p2pfs.content.progress import keeping_alive
from p2pfs.ledger.replicated_ledger import ReplicatedLedger
from p2pfs.ledger.rows import Txn
from p2pfs.net.handler_session import Session, handles
from p2pfs.protocol.verbs import Tick

log = logging.getLogger(__name__)


@dataclass
class MasterKeyHandlers:
    """Serves master keys to administrators, gateways and members."""

    cluster: Cluster
    clock: ClusterClock
    ledger: ReplicatedLedger
    master_keys: MasterKeys

    @handles(verbs.KEYRING)
    def exchange(self, session: Session, request: KeyringRequest) -> KeyringState:
        """Save the master keys that a member sends, or return those that it wants."""
        return self.master_keys.keyring.handle(_parse_keys(request.keys), request.want)

    @handles(verbs.KMS_CURRENT)
    def current(self, session: Session, request: KeyRequest) -> Material:
        """Return the version that wraps new objects."""
        self.ledger.proposer.refresh()
        return Material(self.master_keys.current(wrapping.key_name(request.name)).material.hex())

    @handles(verbs.KMS_MATERIAL)
    def material(self, session: Session, request: KeyRequest) -> Material:
        """Return the version that an object names."""
        fingerprint = wrapping.master_of({"master": request.name})
        return Material(self.master_keys.key(fingerprint).material.hex())

    @handles(verbs.KMS_NEW)
    def new(self, session: Session, request: KeyRequest) -> KeyListing:
        """Create a key."""
        material = next((key.material for key in _parse_keys(request.keys)), None)
        return self._listing([self.master_keys.create(wrapping.key_name(request.name), material)])

    @handles(verbs.KMS_ROTATE)
    def rotate(self, session: Session, request: KeyRequest) -> KeyListing:
        """Give a key a new version."""
        return self._listing([self.master_keys.rotate(wrapping.key_name(request.name))])

    @handles(verbs.KMS_LIST)
    def list_keys(self, session: Session, request: None) -> KeyListing:
        """List the versions that are not erased."""
        return self._listing(self.master_keys.fresh_registry().kept())

    @handles(verbs.KMS_EXPORT)
    def export(self, session: Session, request: None) -> KeyExport:
        """Return all keys that a reachable member has."""
        keys, missing = exportable_keys(self.master_keys)
        log.info("exporting the master keys", extra={"versions": len(keys)})
        return KeyExport(key_text.encode(keys).decode(), missing)

    @handles(verbs.KMS_EXPORTED)
    def note_exported(self, session: Session, request: Fingerprints) -> Tick:
        """Record that the client has saved these versions."""
        mark_exported(self.master_keys, set(request.fingerprints))
        return Tick()

    @handles(verbs.KMS_IMPORT)
    def import_keys(self, session: Session, request: KeyImport) -> KeyListing:
        """Add the given keys, and those in escrow that the given secrets open."""
        with keeping_alive(session):
            return self._import(_parse_keys(request.keys), list(map(bytes.fromhex, request.recovery_keys)))

    def _import(self, imported: list[Key], recovery_keys: list[bytes]) -> KeyListing:
        self.ledger.prepare_import()  # after the loss of the ledger, the keys come before the backup
        keys, given = self.master_keys, {key.fingerprint for key in imported}
        registry = keys.fresh_registry()
        in_escrow = {it.fingerprint for it in (*registry.foreign.values(), *registry.in_use())} - given
        later = keys.opened(in_escrow, recovery_keys) if recovery_keys else []
        added = keys.add([*imported, *later], is_exported=False)  # a key's last version becomes the current one
        mark_exported(keys, given)
        added = [keys.registry().versions[it.fingerprint] for it in added]
        return self._listing(added)

    @handles(verbs.KMS_REMOVE)
    def remove(self, session: Session, request: KeyRequest) -> KeyListing:
        """Mark a key, or one earlier version, as removed. A row that is written meanwhile prevents the erasure later.
        """
        with keeping_alive(session):
            return self._remove(wrapping.key_name(request.name), request.version)

    def _remove(self, name: str, number: int | None) -> KeyListing:
        keys = self.master_keys
        before = keys.fresh_registry()
        named = before.existing(name)
        versions = [it for it in before.in_use(name) if number in (None, it.number)]
        if not versions:
            raise errors.NotFound(f"the master key {name} has no version {number}")
        if number is not None and versions[0].fingerprint == named.current:
            raise errors.Refused(f"{versions[0].label} is the current one; rotate the key first, or remove all of it")
        uses = find_uses(self.master_keys)
        if number is None and (buckets := uses.buckets.get(name)):
            raise errors.Refused(f"the bucket {buckets[0]} encrypts with {name} by default; change that first")
        if count := sum(uses.rows[it.fingerprint] for it in versions):
            advice = "delete them first" if number is None else f"`p2pfs-cli s3 kms rotate --wait {name}` rewraps them"
            raise errors.Refused(f"it is used by {count} of the objects, versions, uploads and conflicts; {advice}")
        removed = [it._replace(removed_at=self.clock.object_stamp_ms()) for it in versions]

        def plan(registry: Registry) -> Txn | None:
            now = registry.named(name)
            if now.current != named.current or len(registry.in_use(name)) > len(before.in_use(name)):
                raise errors.Refused(f"the master key {name} was changed meanwhile; try again")
            return (now._replace(current="", is_rewrapping=False) if number is None else now).change(*removed)

        keys.change(plan)
        log.warning("removed the master key %s", name if number is None else removed[0].label)
        return self._listing(removed)

    def _listing(self, versions: list[Version]) -> KeyListing:
        registry = self.master_keys.registry()
        states = self.master_keys.keyring.share() if registry.versions else {}
        described = [self._describe(registry, it, states) for it in versions]
        return KeyListing(described, list(warnings(self.master_keys, registry, states)))

    def _describe(self, registry: Registry, version: Version, states: Mapping[str, KeyringState]) -> MasterKey:
        named = registry.named(version.name)
        earlier = "rewrapping" if named.is_rewrapping else "earlier"
        state = "removed" if version.removed_at else "current" if named.current == version.fingerprint else earlier
        return MasterKey(
            version.name, version.number, version.fingerprint, state, version.at / 1000, version.is_exported,
            members=sorted(map(self.cluster.name_of, holders(version, states))),
            erased_after=erase_time_s(self.master_keys, version) if version.removed_at else None,
        )


def _parse_keys(text: str | None) -> list[Key]:
    if text is None:
        return []
    parsed = key_text.parse(text.encode("ascii", "replace"))
    if not parsed.is_intact:
        raise errors.ProtocolError("keys is not a valid text of master keys")
    return parsed.keys
