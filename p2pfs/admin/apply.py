"""Handles APPLY: checks all declarations, then commits one conditional transaction for each that differs."""

import contextlib
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from typing import Any, NamedTuple

from p2pfs import errors
from p2pfs.access.access_keys import AccessKeys, replacement
from p2pfs.access.key_rows import check_credentials, checked_fields, key_row
from p2pfs.access.revocations import REVOKED
from p2pfs.access.revoker import Revoker
from p2pfs.admin import verbs
from p2pfs.admin.verbs import NONE, SETTINGS, Applied, ApplyRequest, Declaration
from p2pfs.buckets import orphaned_uploads
from p2pfs.buckets.bucket_objects import Objects
from p2pfs.buckets.master_keys.master_keys import MasterKeys
from p2pfs.buckets.master_keys.wrapping import DEFAULT_KEY
from p2pfs.buckets.mirror_write_guard import claim_key
from p2pfs.buckets.names import NAME_RULE, is_bucket_name
from p2pfs.buckets.redundancy_policies import Policies, parity_row
from p2pfs.buckets.rows import BUCKET_TTL_S, DEFAULT_PARITY, BucketInfo
from p2pfs.buckets.transactions import changes_bucket, write_bucket
from p2pfs.cluster.cluster_clock import ClusterClock
from p2pfs.config import Config
from p2pfs.ledger.proposer import check_outcome
from p2pfs.ledger.replicated_ledger import ReplicatedLedger
from p2pfs.ledger.rows import ABSENT, Row, RowKey, Txn, value_of
from p2pfs.net.handler_session import Session, handles
from p2pfs.protocol.rights import KEY_ROLES, check_role
from p2pfs.transfers.streams import send_rows
lazy from p2pfs.admin.declared_buckets import DeclaredBucket, warnings

ATTEMPTS = 5
"""Another node may be applying the same file."""
MAX_SHOWN_CHARS = 200


class _Plan(NamedTuple):
    result: Applied
    change: Txn
    needs_default_key: bool = False


@dataclass
class Applier:
    """Gives buckets and access keys their declared settings."""

    config: Callable[[], Config]
    clock: ClusterClock
    ledger: ReplicatedLedger
    objects: Objects
    revoker: Revoker
    access_keys: AccessKeys
    master_keys: MasterKeys
    policies: Policies

    @handles(verbs.APPLY)
    def apply(self, session: Session, request: ApplyRequest) -> None:
        """Send a part for each bucket and key, as soon as it has its settings."""
        declarations = sorted(request.declarations, key=lambda it: it.kind)  # policies before the keys that they limit
        if len({it[:2] for it in declarations}) < len(declarations):
            raise errors.ConfigError("a bucket or a key has two sections")
        planner = _Planner(self, declarations)
        plans = list(map(planner.plan, declarations))
        done: list[_Plan] = []
        try:
            for declaration, plan in zip(declarations, plans, strict=True):
                done.append(plan if request.dry_run else self._commit(planner, declaration, plan))
                send_rows(session, [done[-1].result])
        finally:  # the next attempt would find these unchanged
            if not request.dry_run:
                self._await_gateways([it.change for it in done if it.result.outcome != "unchanged"])

    def _await_gateways(self, changes: list[Txn]) -> None:
        if revoked := [row_key.key for it in changes for row_key, _ in it.rows if row_key.kind == REVOKED]:
            self.revoker.finish_keys(revoked)
        elif any(map(changes_bucket, changes)):
            self.revoker.leases.recall(BUCKET_TTL_S)

    def _commit(self, planner: _Planner, declaration: Declaration, plan: _Plan) -> _Plan:
        for _ in range(ATTEMPTS):
            if plan.result.outcome == "unchanged":
                return plan
            self.ledger.raft_cluster.ensure_ledger()
            if plan.needs_default_key:
                self.master_keys.current(DEFAULT_KEY)  # created now, it is in the next recovery kit
            if not isinstance(orphaned_uploads.apply(self.ledger.raft_node, self.ledger.proposer, plan.change), RowKey):
                return plan
            plan = planner.plan(declaration)
        raise errors.Refused(f"others keep changing the {declaration.kind} {declaration.name}; try again")


class _Planner:
    """Compares declarations with the ledger, and changes nothing."""

    def __init__(self, applier: Applier, declarations: Iterable[Declaration]) -> None:
        self._applier = applier
        self._keys = {it.name: it.settings for it in declarations if it.kind == "key"}

    def plan(self, declaration: Declaration) -> _Plan:
        """Raises ConfigError, and Refused for what the cluster cannot do."""
        kind, name, settings = declaration
        try:
            if unknown := settings.keys() - SETTINGS[kind]:
                raise errors.UsageError(f"this node knows no setting {min(unknown)[:40]!r}")
            return self._key(declaration) if kind == "key" else self._bucket(declaration)
        except (errors.UsageError, errors.NotFound) as error:
            raise errors.ConfigError(f"[{kind} {name[:128]}] {error}") from None

    def _bucket(self, declaration: Declaration) -> _Plan:
        applier, (_, name, settings) = self._applier, declaration
        if not is_bucket_name(name):
            raise errors.UsageError(f"this is not a valid bucket name: {NAME_RULE}")
        try:
            old, old_parity = applier.objects.bucket(name), applier.policies.read_settings([name])[name]
        except errors.NotFound:
            old, old_parity = BucketInfo(name, ABSENT, applier.clock.object_stamp_ms()), DEFAULT_PARITY
        declared = DeclaredBucket(old, self._role_of, [it.name for it in applier.config().s3.webhooks])
        named = [it for it in SETTINGS["bucket"] if it in settings and it != "parity"]
        changed = [it for it in named if declared.set(it, settings[it])]
        bucket, change = declared.bucket, write_bucket(declared.bucket)
        if changed or old.seq == ABSENT:
            self._check_not_mirrored(name)
        if (parity := settings.get("parity", old_parity).lower().replace(" ", "")) != old_parity:
            change = change._replace(rows=(*change.rows, parity_row(name, applier.policies.check_setting(parity))))
            changed.append("parity")
        has_new_key = "encryption" in changed and bucket.requires_encryption
        key = bucket.encryption.get("key", DEFAULT_KEY) if has_new_key else ""
        if key not in ("", DEFAULT_KEY):
            applier.master_keys.current(key)
        result = _result(declaration, old.seq == ABSENT, changed, warnings(old, bucket, changed))
        return _Plan(result, change, key == DEFAULT_KEY)

    def _check_not_mirrored(self, name: str) -> None:
        """The leader would refuse it too, but not in a dry run, and only after the sections before it."""
        raft_node, claim = self._applier.ledger.raft_node, claim_key(name)
        if raft_node.cached_rows([claim])[claim] is not None:
            check_outcome(claim)

    def _key(self, declaration: Declaration) -> _Plan:
        applier, (_, name, settings) = self._applier, declaration
        stored = applier.access_keys.stored(name)  # only once: a key that appears meanwhile must fail the transaction
        old, old_secret = stored if stored and applier.access_keys.unrevoked([stored]) else None, None
        if old is not None:
            with contextlib.suppress(errors.Refused):  # its cluster secret is lost
                old_secret = applier.access_keys.decrypt(old)
        if (secret := settings.get("secret", old_secret)) is None:
            raise errors.UsageError("this key needs a secret_file; `openssl rand -hex 20` makes a secret")
        check_credentials(name, secret)
        before = value_of(old) if old else {"at": applier.clock.object_stamp_ms()}
        value = _key_value(before, settings)
        if secret != old_secret:
            value["secret"] = applier.access_keys.encrypt(name, secret)
        changed = [it for it in settings if value.get(_field(it)) != before.get(_field(it))]
        if old and set(changed) - {"name"}:  # no backup may bring its former secret or rights back
            value["revision"] = before.get("revision", 0) + 1
        row = key_row(name, value)
        result = _result(declaration, old is None, changed, _key_warnings(before, changed) if old else ())
        return _Plan(result, replacement(name, stored, row))

    def _find_key(self, name: str) -> Row | None:
        with contextlib.suppress(errors.NotFound):
            return self._applier.access_keys.find(name)
        return None

    def _role_of(self, name: str) -> str | None:
        """Return the role that a key will have, or None if there will be no such key."""
        if (row := self._find_key(name)) is None and name not in self._keys:
            return None
        return self._keys.get(name, {}).get("role", value_of(row)["role"] if row else "store").lower()


def _field(setting: str) -> str:
    return "bucket" if setting == "buckets" else setting


def _key_value(before: dict[str, Any], settings: dict[str, str]) -> dict[str, Any]:
    """What the section does not name stays, so that a missing line never widens a key."""
    value = before | {_field(name): text for name, text in settings.items() if name != "secret"}
    for name, word in (("buckets", "*"), ("prefix", NONE), ("name", NONE)):
        if settings.get(name) == word:
            del value[_field(name)]
    return value | checked_fields(value) | {"role": check_role(value.get("role", "store").lower(), KEY_ROLES)}


def _key_warnings(before: dict[str, Any], changed: list[str]) -> Iterator[str]:
    for name in changed:
        if name == "secret":
            yield "The key's present secret will stop working."
        elif text := before.get(_field(name)):
            yield f"This replaces {name} = {text}."


def _result(declaration: Declaration, is_new: bool, changed: list[str], warnings: Iterable[str]) -> Applied:
    def show(name: str) -> str:
        text = "(hidden)" if name == "secret" else " ".join(declaration.settings[name].split())
        return f"{name} = {text[:MAX_SHOWN_CHARS]}{'…' * (len(text) > MAX_SHOWN_CHARS)}"

    outcome = "created" if is_new else "changed" if changed else "unchanged"
    return Applied(declaration.kind, declaration.name, outcome, list(map(show, changed)), tuple(warnings))
