"""Keeps this node's key file complete, registers its keys that the ledger has lost, and keeps them in escrow.

On the leader, it also rewraps rows after a rotation and erases removed versions. The ledger has all the state, so
another leader continues: it starts again and skips the rows that are done.
"""

import collections
import contextlib
import functools
import logging
from collections.abc import Callable, Iterator, Mapping
from typing import NamedTuple

from p2pfs import errors, green
from p2pfs.buckets.master_keys import wrapping
from p2pfs.buckets.master_keys.master_key_status import master_key_problems
from p2pfs.buckets.master_keys.master_keys import MasterKeys
from p2pfs.buckets.master_keys.registry import NamedKey, Registry, Version, bucket_key_name, with_wrapped_keys
from p2pfs.buckets.rows import BUCKET
from p2pfs.formats.problems import Problem
from p2pfs.ledger.bulk import frozen_ledger, row_pages, submit
from p2pfs.ledger.rows import MAX_VALUE_BYTES, MIN_VERSION, MIRRORED, Row, RowKey, Txn
from p2pfs.ledger.storage.reader import LedgerReader
from p2pfs.protocol import wire
from p2pfs.worker import Worker

log = logging.getLogger(__name__)

STEP_S = 2.0
PAGE_ROWS = 200
SETTLE_S = 2.0
"""A gateway uses the previous version for a second after a rotation, so the rewrapping starts later."""
MIN_WAIT_S = 600.0
"""A removed version is erased after `gc_grace`, but no sooner than this: a running request may still write it."""


class Uses(NamedTuple):
    """What needs master keys, as of one moment."""

    rows: collections.Counter[str]
    """The number of objects, versions, uploads and conflicts by fingerprint."""
    buckets: dict[str, list[str]]
    """The buckets that encrypt by default, by the name of the key."""


def find_uses(keys: MasterKeys) -> Uses:
    """Read all rows from one snapshot, in which none can move between `object` and `version`. Raises Unready."""
    uses = Uses(collections.Counter(), collections.defaultdict(list))

    def count(reader: LedgerReader, cursor: RowKey) -> list[Row]:
        page = reader.after(cursor, PAGE_ROWS)
        uses.rows.update(value["seal"]["master"] for _, value in with_wrapped_keys(page))
        for row in page if cursor.kind == BUCKET else ():
            if name := bucket_key_name(row):
                uses.buckets[name].append(row.row_key.key)
        return page

    keys.ledger.proposer.refresh()  # refuses after a loss of metadata, when rows may come back
    with frozen_ledger(keys.ledger.raft_node, keys.keyring.local) as reader:
        for (kind, bucket), usage in keys.keyring.local.run(reader.usage_by_bucket).items():
            cursor, seen = RowKey(kind, bucket, "", MIN_VERSION), 0
            while page := keys.keyring.local.run(count, reader, cursor):
                cursor, seen = page[-1].row_key, seen + len(page)
            if seen != usage.rows:
                raise errors.Corrupt(f"this node's ledger lacks {kind} rows of {bucket!r}; ask another node")
    return uses


def erase_time_s(keys: MasterKeys, version: Version) -> float:
    """Return the Unix time from which a removed version may be erased."""
    return version.removed_at / 1000 + max(MIN_WAIT_S, keys.keyring.config().storage.gc_grace)


class MasterKeyWorker(Worker):
    """It touches no file in a cluster that has no master keys."""

    def __init__(self, keys: MasterKeys, confirmed_ms: Callable[[], int | None]) -> None:
        super().__init__("master-keys")
        self._keys = keys
        self._ledger = keys.ledger
        self._confirmed_ms = confirmed_ms
        # The loops are separate, so that a long pass over the rows does not delay a repair.
        changes = self._ledger.raft_node.changes, keys.keyring.changes
        self._add_loop("sync", self._sync, wakes_on=changes)
        self._add_loop("register", self._register_used, STEP_S, changes)
        self._add_loop("escrow", self._keep_in_escrow, wakes_on=changes)
        self._add_loop("lead", self._lead, STEP_S, changes)

    @property
    def _pause(self) -> green.Pause:
        """With keys there is always something to watch: their file, the secrets and the time."""
        return STEP_S if self._keys.keyring.keys or self._keys.unavailable else green.Idle(STEP_S)

    def problems(self) -> list[Problem]:
        """Report keys that this node lacks or cannot save."""
        return master_key_problems(self._keys)

    def _sync(self) -> green.Pause:
        with contextlib.suppress(errors.Unready):  # the ledger is being replaced
            self._keys.sync()
        return self._pause

    def _register_used(self) -> green.Pause:
        """Register the keys that rows use without a registration, as after a damaged ledger or a discarded history.

        Otherwise no other member would fetch them, and neither `status` nor an export would miss them.
        """
        keys, held = self._keys, self._keys.keyring.keys
        try:
            if held and self._ledger.raft_node.raft.voters and held.keys() - keys.registry().versions.keys():
                registry = keys.fresh_registry()
                unknown = held.keys() - registry.versions.keys()
                if needed := unknown & (keys.uses().keys() | {it.current for it in registry.names.values()}):
                    for it in keys.add(sorted(map(held.__getitem__, needed), key=lambda key: key.version), False):
                        log.warning("the ledger had lost the master key %s, which is registered again", it.label)
        except (errors.Unreachable, errors.NoSpace, errors.DeadlinePassed, errors.Refused) as error:
            log.debug("master keys are registered later: %s", error)
        return self._pause

    def _keep_in_escrow(self) -> green.Pause:
        """Add to the escrows after an upgrade, a new secret or a new kit, and for a key that another node has made."""
        def changed(registry: Registry) -> Iterator[Version]:
            secured = keys.securing()
            for it in registry.kept():
                if (key := keys.keyring.keys.get(it.fingerprint)) and (new := secured(it, key)) != it:
                    yield new

        keys = self._keys
        try:
            if keys.keyring.keys and any(changed(keys.registry())):
                keys.update(changed)
        except (errors.Unreachable, errors.NoSpace, errors.DeadlinePassed, errors.Refused) as error:
            log.debug("master keys are put in escrow later: %s", error)
        return self._pause

    def _lead(self) -> green.Pause:
        if self._ledger.raft_node.raft.is_leader:
            try:
                registry = self._keys.registry()
                for named in registry.names.values():
                    if named.is_rewrapping:
                        self._rewrap(registry, named)
                self._erase_due(registry)
            except (errors.Unreachable, errors.NoSpace, errors.DeadlinePassed) as error:
                log.debug("the work on master keys continues later: %s", error)
        return self._pause

    def _rewrap(self, registry: Registry, named: NamedKey) -> None:
        """Make one pass over all rows. The key is done if no row that could be rewrapped is left."""
        green.sleep(SETTLE_S)
        self._keys.sync()
        new = self._keys.key(named.current).material
        older = [it.fingerprint for it in registry.kept() if it.name == named.name and it.fingerprint != named.current]
        old = {it: key.material for it in older if (key := self._keys.keyring.keys.get(it))}  # `status` names the rest
        done, left = 0, 0
        for page in self._pages():
            changes, failed = self._keys.keyring.local.run(_rewrapped, page, old, new)
            rejected = [it for it in submit(self._ledger.proposer, changes) if isinstance(it, RowKey)]
            done += len(changes) - len(rejected)
            left += len(failed) + sum(it.kind == MIRRORED for it in rejected)  # a copy keeps its source's key
            for row_key in failed:
                log.error("the key of %r in %s is damaged, and is not rewrapped", row_key.key, row_key.bucket)
        if done:
            log.info("rewrapped keys with the master key %s", named.name, extra={"rows": done})
        uses = find_uses(self._keys)
        if sum(uses.rows[it] for it in old) <= left:
            self._keys.change(functools.partial(_finished, named.name, named.current))

    def _pages(self) -> Iterator[list[Row]]:
        raft_node = self._ledger.raft_node
        for kind, bucket in raft_node.read(LedgerReader.usage_by_bucket):
            for page in row_pages(raft_node, RowKey(kind, bucket, "", MIN_VERSION), PAGE_ROWS) if bucket else ():
                if not raft_node.raft.is_leader:
                    raise errors.Unready("another node is the leader now")
                yield page

    def _erase_due(self, registry: Registry) -> None:
        now_s = (self._confirmed_ms() or 0) / 1000
        due = [it for it in registry.kept() if it.removed_at and erase_time_s(self._keys, it) <= now_s]
        if not due:
            return
        # Another member may have rows that this ledger lacks. Unlike space, an erasure can wait for a dead one.
        if dead := self._keys.cluster.missing_members():
            raise errors.Unready(f"no master key is erased while members are dead: {', '.join(it.name for it in dead)}")
        self._ledger.check_collectable()
        uses = find_uses(self._keys)
        for version in due:
            if self._keys.change(functools.partial(_settled, version, uses)):
                is_erased = self._keys.registry().versions[version.fingerprint].is_erased
                log.warning("the removed master key %s is %s", version.label, "erased" if is_erased else "in use: kept")


def _rewrapped(rows: list[Row], old: Mapping[str, bytes], new: bytes) -> tuple[list[Txn], list[RowKey]]:
    """Return a transaction for each row that uses one of the keys `old`, and the rows for which there can be none."""
    changes, failed = [], []
    for row, value in with_wrapped_keys(rows):
        if (material := old.get(value["seal"]["master"])) is not None:
            with contextlib.suppress(errors.Corrupt):
                value["seal"] |= wrapping.wrap(new, wrapping.unwrap(material, value["seal"]))
                if len(text := wire.dump_json(value).decode()) <= MAX_VALUE_BYTES:
                    changes.append(Txn(((row.row_key, text),), ((row.row_key, row.seq),)))
                    continue
            failed.append(row.row_key)
    return changes, failed


def _finished(name: str, fingerprint: str, registry: Registry) -> Txn | None:
    named = registry.named(name)
    return named._replace(is_rewrapping=False).change() if named.current == fingerprint else None


def _settled(version: Version, uses: Uses, registry: Registry) -> Txn | None:
    """Erase a removed version, or take the removal back if something has come to use it."""
    if registry.versions.get(version.fingerprint) != version:
        return None
    named = registry.named(version.name)
    if uses.rows[version.fingerprint] or (not named.current and uses.buckets.get(version.name)):
        return named._replace(current=named.current or version.fingerprint).change(version._replace(removed_at=0))
    return named.change(version._replace(is_erased=True, escrow=()))
