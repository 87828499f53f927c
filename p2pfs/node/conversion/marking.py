"""Selects pins and objects, and marks them as pending. `worker.py` then converts them."""

from __future__ import annotations

import contextlib
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field

from p2pfs import errors
from p2pfs.buckets.names import SCHEME, split_name
from p2pfs.buckets.rows import OBJECT, VERSION
from p2pfs.catalog import pin_versions
from p2pfs.catalog.pins import Key, Pin
from p2pfs.catalog.protection import Protection
from p2pfs.content.stripes.rules.allowance import is_wasteful
from p2pfs.conversion.pending_records import PAGE, Record
from p2pfs.conversion.rules import Backlog
from p2pfs.disks.buffers import SMALL
from p2pfs.formats.ipld import dag
from p2pfs.formats.ipld.multihash import Multihash
from p2pfs.formats.redundancy import Coding, Redundancy
from p2pfs.formats.stripes import stripe_map
from p2pfs.formats.stripes.pieces import MIN_CONTENT_BYTES, MIN_LEAF_BYTES
from p2pfs.formats.stripes.stripe import Stripe
from p2pfs.health.capacity import usable_bytes
from p2pfs.ledger.bulk import retry, row_pages
from p2pfs.ledger.rows import MIN_VERSION, RowKey, prefix_end
from p2pfs.node.pins.resolve_ref import Resolver
from p2pfs.node.services import Services
from p2pfs.node.status.capacity import node_spaces, replica_layout
from p2pfs.node.status.health import all_reports, query_health
from p2pfs.units import format_size


@dataclass
class Selection:
    """The records that a request names."""

    is_all: bool
    pins: dict[Key, Record] = field(default_factory=dict)
    ranges: list[tuple[str, str, str | None]] = field(default_factory=list)
    """A bucket, its first selected key, and the key after the last."""

    def has(self, record: Record) -> bool:
        """Return whether a record is selected."""
        if self.is_all or record.row is None:
            return self.is_all or record.pin.key in self.pins
        _, name, key, _ = record.row.row_key
        return any(name == bucket and first <= key and (end is None or key < end) for bucket, first, end in self.ranges)


def require_space(services: Services, selection: Selection, policy: Redundancy) -> None:
    """Raise NoSpace if replicas of the erasure-coded content would fill the cluster, where no store could go on."""
    if not services.stripes.loader.has_seen_parity:
        return
    reports = all_reports(services)
    nodes = node_spaces(services, [disk for it in reports for disk in it.disks])
    # The disks of a small cluster follow its setting, however few replicas a pin asks for.
    on_disks = services.disk_reports.replicas() or 0
    layout = replica_layout(max(policy.replicas, on_disks), nodes)
    copies = layout.policy.replicas
    free = copies * services.local.run(usable_bytes, nodes, layout)
    # Versions share leaves, so their sizes may exceed this.
    striped = sum(it.stripes.content_bytes for it in reports if it.stripes)
    if copies * striped <= free:
        return
    size = cut = 0
    for record in selected(services, selection):
        if record.protection.map and record.protection.policy != policy:
            size += record.pin.size
            cut += sum(it.leaf_sizes[0] for it in _stripes(services, record.pin) if it.cut)  # these have no copy yet
    if (needed := (copies - 1) * min(size, striped) + min(cut, striped)) > free:
        raise errors.NoSpace(
            f"{copies} replicas need up to {format_size(needed)} more, and {format_size(free)} are free for them; add "
            "space, or convert less at a time"
        )


def select(services: Services, refs: Sequence[str]) -> Selection:
    """Resolve all REFs before anything changes. Raises NotFound, UsageError, Unready."""
    selection, catalog = Selection(not refs), services.replicated_catalog
    if not refs:
        selection.ranges = [(it["name"], "", None) for it in services.objects.buckets()]
    for ref in refs:
        if ref.startswith(SCHEME):
            bucket, prefix = split_name(ref)
            services.objects.bucket(bucket)
            selection.ranges.append((bucket, prefix, prefix_end(prefix)))
            continue
        resolved = Resolver(services).find(ref)
        if resolved.row_key is not None:
            selection.ranges.append((resolved.row_key.bucket, resolved.row_key.key, f"{resolved.row_key.key}\0"))
            continue
        if resolved.path:
            raise errors.UsageError(f"{ref!r} is inside a root; only a root can be converted")
        is_name = resolved.pin is not None and resolved.pin.name == ref
        pins = list(pin_versions.live(catalog, ref)) if is_name else catalog.run(catalog.catalog.find_cid, resolved.cid)
        if resolved.pin and resolved.is_dated:
            pins = [resolved.pin]
        if not pins:
            raise errors.NotFound(f"{resolved.cid} is not pinned")
        selection.pins |= {pin.key: Record(pin) for pin in pins}
    return selection


def selected(services: Services, selection: Selection) -> Iterator[Record]:
    """Yield the selected objects and versions, and then the pins: see `worker.py`."""
    for bucket, first, end in selection.ranges:
        for kind in (OBJECT, VERSION):  # in this order, because an overwritten object becomes a version
            for rows in row_pages(services.raft_node, RowKey(kind, bucket, first, MIN_VERSION), PAGE, end):
                yield from services.conversions.of_rows(rows)
    catalog = services.replicated_catalog
    yield from filter(None, map(services.conversions.current, selection.pins.values()))
    last = None
    while selection.is_all and (page := catalog.run(catalog.catalog.records_after, last, PAGE)):
        yield from (Record(pin) for pin in page if not pin.removed)
        last = page[-1]


def mark(services: Services, records: Iterable[Record], policy: Redundancy) -> int:
    """Mark the records that have another policy or would gain by cut leaves, and return their number."""
    conversions, pending, count = services.conversions, list(records), 0

    def read() -> list[tuple[Record, Protection]]:
        return [(it, new) for it in pending if (new := _marked(services, it, policy)) != it.protection]

    def commit(changes: list[tuple[Record, Protection]]) -> bool:
        nonlocal count
        conflicts = conversions.change(changes, is_requested=True)
        count += len(changes) - len(conflicts)
        pending[:] = filter(None, map(conversions.current, conflicts))
        return not pending

    retry(read, commit, lambda: errors.Refused(f"too many concurrent writes to {pending[0].title}; try again"))
    return count


def _marked(services: Services, record: Record, policy: Redundancy) -> Protection:
    if record.row is not None and not policy.is_coded:
        policy = Redundancy.of_replicas(max(policy.replicas, services.config.cluster.replicas))
    old, pin = record.protection, record.pin
    is_small = pin.size <= SMALL or not services.stripes.needs_map(policy, pin.size, pin.cid.is_leaf)
    if policy.is_coded and policy != old.policy and is_small and not old.map:
        return Protection(policy.replicas, Coding(policy))  # it has no stripes under any policy
    if policy == old.policy and not is_small and not old.is_pending and _gains_by_cutting(services, pin):
        return Protection(old.replicas, Coding(policy, old.map, is_pending=True))
    return old.towards(policy)


def _gains_by_cutting(services: Services, pin: Pin) -> bool:
    """Return whether content with parity takes more space than a store would give it now."""
    if not services.stripes.may_cut or pin.size < MIN_CONTENT_BYTES:
        return False
    # The audit reports these.
    with contextlib.suppress(errors.NotFound, errors.Unavailable, errors.Corrupt, errors.Malformed):
        sizes, least = {}, MIN_LEAF_BYTES
        for it in dag.walk(services.fetcher.branch, pin.cid, pin.size):
            if it.cid.is_leaf and it.size > least:
                sizes[it.cid.multihash] = it.size
                least = SMALL if it.size <= SMALL else least  # a store codes only one small leaf
        return sum(sizes.values()) >= MIN_CONTENT_BYTES and is_wasteful(_stripes_with_replicas(services, pin, sizes))
    return False


def _stripes_with_replicas(services: Services, pin: Pin, leaves: dict[Multihash, int]) -> Iterator[Stripe]:
    """Yield a record's stripes, and for each of the leaves outside them a stripe that takes as much as its replicas."""
    for stripe in _stripes(services, pin):
        for leaf in stripe.leaves:
            leaves.pop(leaf, None)
        yield stripe
    yield from (Stripe(Protection.of(pin).policy, (leaf,), (size,)) for leaf, size in leaves.items())


def _stripes(services: Services, pin: Pin) -> Iterator[Stripe]:
    for _, content in stripe_map.walk(services.fetcher.branch, filter(None, [Protection.of(pin).map]), lambda *_: None):
        yield from content.stripes


def still_pending(services: Services, selection: Selection) -> Backlog:
    """Count the selected records that are not converted yet, and ask the members why."""
    left = Backlog.of(it.pin for it in services.conversions if selection.has(it))
    if not left.records:
        return left
    others = [it.conversions for it in query_health(services.cluster).values()]
    return left.explained_by([services.conversions.backlog, *others])
