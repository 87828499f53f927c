"""Makes an earlier state of a mirrored bucket, prefix or pin available under a new name. No data is copied."""

from collections.abc import Iterable, Iterator
from itertools import batched

from p2pfs import errors
from p2pfs.buckets.rows import BUCKET, VERSION_KINDS, bucket_of, bucket_row_key, dump_value
from p2pfs.ledger.rows import Row, value_of
from p2pfs.mirror.copy_reader import MirrorView
from p2pfs.mirror.node_services import MirrorSite
from p2pfs.mirror.report import entry
from p2pfs.mirror.verbs import MirrorEntry
from p2pfs.restore.ledger_merge import MAX_LOAD_ROWS, Scope
from p2pfs.restore.pin_rows import PIN, PIN_GROUPS, pin_of
from p2pfs.restore.rows import RestoreItem, Restorer

ORIGIN_TAG = "p2pfs:restored-from"
"""Tells the bucket of an interrupted restore from any other."""
Entries = Iterator[MirrorEntry | None]
"""The results of long work. None shows that it goes on."""


def restore_bucket(view: MirrorView, epoch: int, scope: Scope, target: str, restorer: Restorer) -> Entries:
    """Fill a new, private bucket with the versions of a checkpoint, without their locks. This can be repeated."""
    states = view.states(epoch, [BUCKET], prefix=scope.bucket)
    settings = next((value_of(row) for _, then in states for row in then if row.row_key.key == scope.bucket), None)
    if settings is None:
        raise errors.NotFound(f"the mirror had no bucket {scope.bucket} at that time")
    if scope.prefix and not any(then for _, then in view.states(epoch, VERSION_KINDS, [scope.bucket], scope.prefix)):
        raise errors.NotFound(f"no key in {scope.bucket} began with {scope.prefix[:200]!r} at that time")
    origin = f"{view.mirror.name}/{scope.bucket}@{epoch}"
    if (existing := view.row(bucket_row_key(target))) and bucket_of(existing).tags.get(ORIGIN_TAG) != origin:
        raise errors.Refused(f"the bucket {target} exists; restore into a new one")
    bucket = {name: it for name, it in settings.items() if name in ("at", "versioning", "encryption")}
    bucket["tags"] = settings.get("tags", {}) | {ORIGIN_TAG: origin}
    for it in import_rows(restorer, [] if existing else [Row(bucket_row_key(target), 0, dump_value(bucket))]):
        if it.reason:
            raise errors.Refused(f"the bucket {target} cannot be created: {it.reason}")
    for keys in batched(view.states(epoch, VERSION_KINDS, [scope.bucket], scope.prefix), MAX_LOAD_ROWS):
        yield from import_rows(restorer, (_moved(row, target) for _, then in keys for row in then))
        yield None


def _moved(row: Row, bucket: str) -> Row:
    value = {name: it for name, it in value_of(row).items() if name not in ("lock", "acl", "arrived", "since")}
    return Row(row.row_key._replace(bucket=bucket), 0, dump_value(value))


def import_rows(restorer: Restorer, rows: Iterable[Row]) -> Iterator[MirrorEntry]:
    """Merge rows into this cluster as `s3 import` does, and yield their outcomes."""
    for items in batched(map(RestoreItem, rows), MAX_LOAD_ROWS):
        restorer.apply(items)
        yield from (entry(it.outcome, it.row, it.reason) for it in items)


def restore_pin(site: MirrorSite, view: MirrorView, epoch: int, name: str, target: str) -> Entries:
    """Pin what a name meant at a checkpoint, or a CID that was pinned then."""
    rows = [it for it in next(view.states(epoch, [PIN], PIN_GROUPS, name), ([], []))[1] if it.row_key.key == name]
    for _, then in () if rows else view.states(epoch, [PIN], PIN_GROUPS):
        rows += (it for it in then if value_of(it)["cid"] == name)
        yield None
    if not rows:
        raise errors.NotFound(f"the mirror had no pin {name[:200]!r} at that time")
    pin = max(map(pin_of, rows), key=lambda it: it.position)
    catalog = site.catalog
    if (existing := catalog.run(catalog.catalog.find_name, target)) and existing.cid != pin.cid:
        raise errors.Refused(f"the pin {target[:200]!r} exists; restore to a new name")
    site.pin_restorer.publish([pin._replace(name=target, expires=None)])
    yield MirrorEntry("restored", PIN, target, cid=str(pin.cid))
