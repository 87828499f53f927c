"""Turns a mirror's copy into this cluster's own buckets, pins and access keys."""

import contextlib
from collections.abc import Iterable, Iterator
from itertools import batched

from p2pfs import errors
from p2pfs.access.key_format import KEY_KINDS
from p2pfs.access.revocations import access_key_id
from p2pfs.buckets.master_keys.registry import bucket_key_name, with_wrapped_keys
from p2pfs.buckets.master_keys.wrapping import DEFAULT_KEY, FINGERPRINT
from p2pfs.buckets.mirror_write_guard import claim_key
from p2pfs.buckets.rows import BUCKET, VERSION_KINDS, bucket_row_key, dump_value
from p2pfs.formats.problems import printable_text
from p2pfs.ledger.rows import MAX_SEQ, Row, value_of
from p2pfs.mirror import point_in_time
from p2pfs.mirror.copy_writer import BATCH_ROWS, Copy
from p2pfs.mirror.records import FAILED, RETAINED
from p2pfs.mirror.report import entry
from p2pfs.mirror.restore import Entries, import_rows
from p2pfs.mirror.source_rows import source_fields
from p2pfs.mirror.verbs import MirrorEntry
from p2pfs.restore.ledger_merge import NOT_APPLIED, UNCHANGED
from p2pfs.restore.pin_rows import PIN, PIN_GROUPS, pin_of
from p2pfs.restore.rows import Restorer

MAX_MASTER_KEYS = 1000
States = Iterator[tuple[list[Row], list[Row]]]


def missing_keys(
    copy: Copy, epoch: int, source_keys: list[bytes], recovery_keys: list[bytes], registers: bool = False
) -> Entries:
    """Yield the master keys and the secrets of access keys that a state needs and this cluster lacks.

    `source_keys` and `recovery_keys` are those of the source's secrets, for access keys and for the escrow.
    """
    keys, needed = copy.site.master_keys, set[str]()
    for bucket in sorted(copy.buckets):
        for found in copy.histories(VERSION_KINDS, [bucket]):
            if len(needed) < MAX_MASTER_KEYS:
                then = point_in_time.as_of(epoch, *([row for row, _ in with_wrapped_keys(rows)] for rows in found))
                needed.update(value_of(row)["seal"]["master"] for row in then)
            yield None
    with contextlib.suppress(errors.ProtocolError):
        keys.keyring.fetch(filter(FINGERPRINT.fullmatch, needed))
    opened = keys.opened(keys.registry().foreign, recovery_keys)  # also those that only the history needs
    if opened and registers:
        keys.add(opened, is_exported=False)
    for fingerprint in sorted(needed - {it.fingerprint for it in opened}):
        if fingerprint not in keys.keyring.keys:
            reason = "import the source's recovery kit, or its export of the key: p2pfs-cli s3 kms import FILE"
            yield MirrorEntry("missing", "master-key", printable_text(fingerprint), reason=reason)
        elif registers:
            keys.adopt(fingerprint)
    known = {DEFAULT_KEY, None, *(it.name for it in keys.fresh_registry().names.values() if it.current)}
    known.update(it.name for it in opened)
    named = {bucket_key_name(row) for _, then in copy.states(epoch, [BUCKET]) for row in then}
    for name in sorted(map(str, named - known)):
        reason = "a bucket's default; import or create it"
        yield MirrorEntry("missing", "master-key", printable_text(name), reason=reason)
    for row in (row for _, then in _key_states(copy, epoch) for row in then):
        if not value_of(row)["secret"]:
            yield entry("missing", row, "the source cannot encrypt its secret; use `p2pfs-cli s3 key import` here")
        elif _reencrypted(copy, row, source_keys) is None:
            yield entry("missing", row, "name the source's cluster secret with --secret-file, or make a new key")


def _reencrypted(copy: Copy, key: Row, source_keys: list[bytes]) -> Row | None:
    with contextlib.suppress(errors.Refused):
        return copy.site.access_keys.reencrypted(key._replace(value=_source_value(key)), source_keys)
    return None


def roll_back(copy: Copy, epoch: int, is_dry: bool = False) -> Entries:
    """Make the copy what it was at a checkpoint, and yield what that changes. All that arrived later is retained."""
    for keys in batched(_all_states(copy, epoch), BATCH_ROWS):
        changes: list[Row] = []
        for now, then in keys:
            if set(now) != set(then):
                wanted = {it.row_key for it in then}
                changes += (*then, *(Row(it.row_key, 0, None) for it in now if it.row_key not in wanted))
                yield from (entry("set-aside", it) for it in _without(now, then))
                yield from (entry("brought-back", it) for it in _without(then, now))
        if not is_dry:
            copy.write(changes)
        yield None


def _all_states(copy: Copy, epoch: int) -> States:
    """Leave out the buckets that an interrupted promotion has released: clients may have written to them."""
    existed: set[str] = set()
    for now, then in copy.states(epoch, [BUCKET]):
        if all(it.row_key.key in copy.buckets for it in (*now, *then)):
            existed.update(it.row_key.key for it in then)
            yield now, then
    for bucket in sorted(copy.buckets):
        yield from ((now, then * (bucket in existed)) for now, then in copy.states(epoch, VERSION_KINDS, [bucket]))
    yield from _key_states(copy, epoch)
    for group in PIN_GROUPS:
        yield from copy.states(epoch, [PIN], [group])


def _key_states(copy: Copy, epoch: int) -> States:
    """Leave out the access keys that the source has removed or changed since: going back must not undo a revocation."""
    for now, then in copy.states(epoch, KEY_KINDS):
        ids = set(map(access_key_id, now))
        yield now, [it for it in then if access_key_id(it) in ids]


def _without(rows: Iterable[Row], others: Iterable[Row]) -> Iterator[Row]:
    known = set(map(_source_value, others))
    return (row for row in rows if _source_value(row) not in known)


def _source_value(row: Row) -> str:
    return dump_value(dict(sorted(source_fields(value_of(row)).items())))


def _confined(key: Row, until_ms: int) -> Row:
    """An admin key could otherwise invite a machine or forget a disk in the console, and so destroy the history."""
    return key._replace(value=dump_value(value_of(key) | {"confined_until": until_ms}))


def _release_buckets(copy: Copy, restorer: Restorer) -> Entries:
    """Activate the buckets' settings. Versions that were locked here before an adoption return, with their locks."""
    def bound() -> Iterator[Row]:
        return (it for it in copy.own_rows(RETAINED) if point_in_time.is_bound(copy.mirror, it, now_ms))

    now_ms = copy.site.clock.confirmed_ms()
    locked = {it.row_key.bucket for it in bound()}
    for row_key in map(bucket_row_key, sorted(copy.buckets)):
        marker = dump_value({"mirror": copy.mirror.name, "epoch": copy.progress.epoch})
        copy.commit({copy.mirror.promoted_key(row_key.key): marker})  # see mirror/mirrored_buckets.py
        row = copy.lookup([row_key]).get(row_key)
        settings = source_fields(value_of(row)) if row else {}
        if row_key.key in locked:
            settings = {"at": copy.mirror.created_ms, **settings, "versioning": "Enabled"}
            settings["lock"] = settings.get("lock") or {"is_on": True}
        copy.commit({row_key: dump_value(settings) if settings else None, claim_key(row_key.key): None})
        yield row and entry("promoted", row)
    for rows in batched(bound(), BATCH_ROWS):
        done = list(import_rows(restorer, (point_in_time.unwrap(it)[0] for it in rows)))
        yield from (it for it in done if it.outcome != UNCHANGED)
        returned = (row for row, it in zip(rows, done, strict=True) if it.outcome not in NOT_APPLIED)
        yield from copy.rewrite((row.row_key, point_in_time.without_lock(row).value) for row in returned)


def promote(copy: Copy, restorer: Restorer, source_keys: list[bytes]) -> Entries:
    """Complete a mirror's state `promoting`. Every step can be repeated after an interruption."""
    site, epoch = copy.site, copy.mirror.promoted_epoch
    if not copy.progress.is_final:  # this keeps what arrived last apart from what the rollback writes
        copy.note(is_final=True, has_changes=copy.progress.has_changes or epoch == copy.progress.epoch)
        copy.end_round(site.clock.now_ms(), None, is_whole=False)
    yield from roll_back(copy, epoch)
    names = copy.states(epoch, [PIN], [group for _, group in copy.groups(PIN)])
    pins = (pin for now, _ in names for pin in sorted(map(pin_of, now), key=lambda it: it.position))
    for batch in batched(pins, BATCH_ROWS):
        site.pin_restorer.publish_as_newest(batch)
        yield None
    keys = (_reencrypted(copy, row, source_keys) for kind in KEY_KINDS for row in copy.scan(kind))
    until_ms = site.clock.stamp_ms() + int(1000 * copy.mirror.retain_s)
    yield from import_rows(restorer, (_confined(it, until_ms) for it in keys if it))
    yield from _release_buckets(copy, restorer)
    for _, group in copy.groups(PIN):  # from now on, the catalog decides how long their content lives
        copy.write(row._replace(value=None) for row in copy.scan(PIN, group))
        yield None
    yield from copy.erase(row.row_key for row in copy.own_rows(FAILED))
    # No restore chooses this checkpoint. It lets all that is retained expire.
    copy.note(has_changes=True, error="")
    copy.end_round(MAX_SEQ, None)
    copy.change_settings(state="promoted", credentials="")
