"""Handles CONVERT, which marks pins and objects as pending for `worker.py`, and RAISE, which adds replicas to pins."""

import contextlib
import itertools
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field

from p2pfs import errors, green
from p2pfs.base.rate_limit import pause_after
from p2pfs.buckets.bucket_objects import Objects
from p2pfs.buckets.names import SCHEME, split_name
from p2pfs.buckets.redundancy_policies import Policies
from p2pfs.buckets.rows import OBJECT, VERSION
from p2pfs.catalog import pin_versions
from p2pfs.catalog.anti_entropy import AntiEntropy
from p2pfs.catalog.pins import Key, Pin
from p2pfs.catalog.protection import Protection
from p2pfs.catalog.replicated_catalog import BATCH, ReplicatedCatalog
from p2pfs.cluster.cluster_view import Cluster
from p2pfs.config import Config
from p2pfs.content.fetch_block import Fetcher
from p2pfs.content.progress import Work, report_progress
from p2pfs.content.stripes.components import StripeStore
from p2pfs.content.stripes.rules.waste_limit import is_wasteful
from p2pfs.conversion import verbs
from p2pfs.conversion.pending_records import PAGE, PendingRecords, Record
from p2pfs.conversion.verbs import Converted, ConvertRequest, Raised, RaiseRequest
from p2pfs.disk_health.reports import DiskReports
from p2pfs.disks.buffers import SMALL
from p2pfs.disks.local_store import LocalStore
from p2pfs.formats.ipld import dag
from p2pfs.formats.ipld.multihash import Multihash
from p2pfs.formats.redundancy import Coding, Redundancy
from p2pfs.formats.stripes import stripe_map
from p2pfs.formats.stripes.pieces import MIN_CONTENT_BYTES, MIN_LEAF_BYTES
from p2pfs.formats.stripes.status_records import Backlog
from p2pfs.formats.stripes.stripe import Stripe
from p2pfs.formats.version_refs import PIN_SCHEME
from p2pfs.health.capacity import usable_bytes
from p2pfs.health.space import SpaceSurvey, replica_layout
from p2pfs.health.survey import HealthSurvey, query_health
from p2pfs.ledger.bulk import retry, row_pages
from p2pfs.ledger.raft_node import RaftNode
from p2pfs.ledger.rows import MIN_VERSION, RowKey, prefix_end
from p2pfs.net.handler_session import handles
from p2pfs.net.server import Session
from p2pfs.pins.resolve_ref import Resolver, resolve
from p2pfs.pins.verbs import MAX_REPLICAS
from p2pfs.repair.gc_roots import GcRoots
from p2pfs.repair.verbs import AuditStep
from p2pfs.units import format_size

POLL_S = 0.5
PAUSE_FACTOR = 5
"""A waiting request pauses for this multiple of the time that it took to count."""


@dataclass
class Marking:
    """Gives records another redundancy policy."""

    config: Callable[[], Config]
    local: LocalStore
    cluster: Cluster
    anti_entropy: AntiEntropy
    raft_node: RaftNode
    objects: Objects
    fetcher: Fetcher
    stripes: StripeStore
    gc_roots: GcRoots
    conversions: PendingRecords
    disk_reports: DiskReports
    catalog: ReplicatedCatalog
    resolver: Resolver
    policies: Policies
    space: SpaceSurvey
    health: HealthSurvey

    @handles(verbs.CONVERT)
    def convert(self, session: Session, request: ConvertRequest) -> Converted:
        """Mark the records. With `wait`, respond once none of them is pending."""
        parity, replicas, refs, should_wait = request
        if (parity is None) == (not replicas):
            raise errors.UsageError(f"give either parity (K+M) or replicas (1 to {MAX_REPLICAS}); optional: refs, wait")
        policy = Redundancy.of_replicas(replicas or 1) if parity is None else Redundancy.parse(parity)
        self.anti_entropy.catch_up()
        selection = self.select(refs)
        if policy.is_coded:
            self.policies.require_capacity(policy)
            if self.cluster.is_undiscovered:
                raise errors.Refused("this node has met no other member yet; try again when they are up")
            self.stripes.here.record_parity()
        elif policy.replicas > (most := max(self.cluster.size, self.config().cluster.replicas)):
            raise errors.Refused(
                f"this cluster keeps at most {most} replicas; add nodes, or raise [cluster] replicas to use more disks"
            )
        else:
            self.require_space(selection, policy)
        client, changed, left = Work(), 0, Backlog()
        with report_progress(session, lambda: left, client.fail):
            records = self.selected(selection)
            while page := list(itertools.islice(records, PAGE)):
                client.check()
                changed += self.mark(page, policy)
            begin = time.monotonic()
            left = self.still_pending(selection)
            while should_wait and left.pending:
                green.sleep(max(POLL_S, pause_after(time.monotonic() - begin, PAUSE_FACTOR)))
                client.check()
                begin = time.monotonic()
                left = self.still_pending(selection)
        return Converted(policy.title, changed, *left)

    @handles(verbs.RAISE)
    def raise_replicas(self, session: Session, request: RaiseRequest) -> Raised:
        """Publish updated pin records. The audits on all nodes then create the replicas.

        Pins with parity are left as they are.
        """
        ref, replicas = request
        replicas = replicas or self.config().cluster.replicas
        work, scanned, raised = Work(), 0, 0
        total = 1 if ref else self.catalog.run(self.catalog.catalog.counts).live

        with report_progress(session, lambda: AuditStep("raise", scanned, total, 0, 0), work.fail):
            for page in self.pin_pages(ref):
                work.check()
                low = [pin for pin in page if pin.replicas < replicas]
                records = [
                    Protection.of(pin).towards(Redundancy.of_replicas(replicas)).apply(pin)
                    for pin in low if not Protection.of(pin).policy.is_coded
                ]
                if ref and low and not records:
                    raise errors.Refused(
                        f"{ref!r} has {Protection.of(low[0]).policy.title}; `p2pfs-cli convert --replicas={replicas}` "
                        "replaces it with replicas"
                    )
                pin_versions.amend(self.catalog, records, self.cluster.id, is_requested=True)
                raised += len(records)
                scanned += len(page)
        return Raised(raised, replicas)

    def pin_pages(self, ref: str | None) -> Iterator[list[Pin]]:
        """Yield the pin that a REF names, or all pins of its root, or without a REF all pins.

        Raises NotFound, UsageError.
        """
        catalog = self.catalog
        if ref is not None:
            ref = ref.removeprefix(PIN_SCHEME)
            try:
                resolved = resolve(ref, catalog, self.fetcher, self.config().storage.gc_grace)
            except errors.NotFound:
                if (version := self.resolver.version(ref)) is None:
                    raise
                resolved = version
            if resolved.path:
                raise errors.UsageError(f"{ref!r} is inside a root; only a root has a replica count or parity")
            pins = [resolved.pin] if resolved.pin else catalog.run(catalog.catalog.find_cid, resolved.cid)
            if not pins:
                raise errors.NotFound(f"{resolved.cid} is not pinned")
            yield pins
            return
        yield from self.gc_roots.pinned(BATCH)

    def require_space(self, selection: Selection, policy: Redundancy) -> None:
        """Raise NoSpace if replicas of the erasure-coded content would fill the cluster, where no store could go on."""
        if not self.stripes.loader.has_seen_parity:
            return
        reports = self.health.all_reports()
        nodes = self.space.node_spaces([disk for it in reports for disk in it.disks])
        # The disks of a small cluster follow its setting, however few replicas a pin asks for.
        on_disks = self.disk_reports.replicas() or 0
        layout = replica_layout(max(policy.replicas, on_disks), nodes)
        copies = layout.policy.replicas
        free = copies * self.local.run(usable_bytes, nodes, layout)
        # Versions share leaves, so their sizes may exceed this.
        striped = sum(it.stripes.content_bytes for it in reports if it.stripes)
        if copies * striped <= free:
            return
        size = cut = 0
        for record in self.selected(selection):
            if record.protection.map and record.protection.policy != policy:
                size += record.pin.size
                cut += sum(it.leaf_sizes[0] for it in self._stripes(record.pin) if it.cut)  # these have no copy yet
        if (needed := (copies - 1) * min(size, striped) + min(cut, striped)) > free:
            raise errors.NoSpace(
                f"{copies} replicas need up to {format_size(needed)} more, and {format_size(free)} are free for them; "
                "add space, or convert less at a time"
            )

    def select(self, refs: Sequence[str]) -> Selection:
        """Resolve all REFs before anything changes. Raises NotFound, UsageError, Unready."""
        selection, catalog = Selection(not refs), self.catalog
        if not refs:
            selection.ranges = [(it.name, "", None) for it in self.objects.buckets()]
        for ref in refs:
            if ref.startswith(SCHEME):
                bucket, prefix = split_name(ref)
                self.objects.bucket(bucket)
                selection.ranges.append((bucket, prefix, prefix_end(prefix)))
                continue
            resolved = self.resolver.find(ref)
            if resolved.row_key is not None:
                selection.ranges.append((resolved.row_key.bucket, resolved.row_key.key, f"{resolved.row_key.key}\0"))
                continue
            if resolved.path:
                raise errors.UsageError(f"{ref!r} is inside a root; only a root can be converted")
            is_name = resolved.pin is not None and resolved.pin.name == (ref := ref.removeprefix(PIN_SCHEME))
            pins = list(pin_versions.live(catalog, ref)) if is_name else catalog.run(
                catalog.catalog.find_cid, resolved.cid
            )
            if resolved.pin and resolved.is_dated:
                pins = [resolved.pin]
            if not pins:
                raise errors.NotFound(f"{resolved.cid} is not pinned")
            selection.pins |= {pin.key: Record(pin) for pin in pins}
        return selection

    def selected(self, selection: Selection) -> Iterator[Record]:
        """Yield the selected objects and versions, and then the pins: see `worker.py`."""
        for bucket, first, end in selection.ranges:
            for kind in (OBJECT, VERSION):  # in this order, because an overwritten object becomes a version
                for rows in row_pages(self.raft_node, RowKey(kind, bucket, first, MIN_VERSION), PAGE, end):
                    yield from self.conversions.of_rows(rows)
        catalog = self.catalog
        yield from filter(None, map(self.conversions.current, selection.pins.values()))
        last = None
        while selection.is_all and (page := catalog.run(catalog.catalog.records_after, last, PAGE)):
            yield from (Record(pin) for pin in page if not pin.removed)
            last = page[-1]

    def mark(self, records: Iterable[Record], policy: Redundancy) -> int:
        """Mark the records that have another policy or would gain by cut leaves, and return their number."""
        conversions, pending, count = self.conversions, list(records), 0

        def read() -> list[tuple[Record, Protection]]:
            return [(it, new) for it in pending if (new := self._marked(it, policy)) != it.protection]

        def commit(changes: list[tuple[Record, Protection]]) -> bool:
            nonlocal count
            conflicts = conversions.change(changes, is_requested=True)
            count += len(changes) - len(conflicts)
            pending[:] = filter(None, map(conversions.current, conflicts))
            return not pending

        retry(read, commit, lambda: errors.Refused(f"too many concurrent writes to {pending[0].title}; try again"))
        return count

    def _marked(self, record: Record, policy: Redundancy) -> Protection:
        if record.row is not None and not policy.is_coded:
            policy = Redundancy.of_replicas(max(policy.replicas, self.config().cluster.replicas))
        old, pin = record.protection, record.pin
        is_small = pin.size <= SMALL or not self.stripes.needs_map(policy, pin.size, pin.cid.is_leaf)
        if policy.is_coded and policy != old.policy and is_small and not old.map:
            return Protection(policy.replicas, Coding(policy))  # it has no stripes under any policy
        if policy == old.policy and not is_small and not old.is_pending and self._gains_by_cutting(pin):
            return Protection(old.replicas, Coding(policy, old.map, is_pending=True))
        return old.towards(policy)

    def _gains_by_cutting(self, pin: Pin) -> bool:
        """Return whether content with parity takes more space than a store would give it now."""
        if not self.stripes.may_cut or pin.size < MIN_CONTENT_BYTES:
            return False
        # The audit reports these.
        with contextlib.suppress(errors.NotFound, errors.Unavailable, errors.Corrupt, errors.Malformed):
            sizes, least = {}, MIN_LEAF_BYTES
            for it in dag.walk(self.fetcher.branch, pin.cid, pin.size):
                if it.cid.is_leaf and it.size > least:
                    sizes[it.cid.multihash] = it.size
                    least = SMALL if it.size <= SMALL else least  # a store codes only one small leaf
            return sum(sizes.values()) >= MIN_CONTENT_BYTES and is_wasteful(self._stripes_with_replicas(pin, sizes))
        return False

    def _stripes_with_replicas(self, pin: Pin, leaves: dict[Multihash, int]) -> Iterator[Stripe]:
        """Yield a record's stripes, and for each leaf outside them a stripe that takes as much as its replicas."""
        for stripe in self._stripes(pin):
            for leaf in stripe.leaves:
                leaves.pop(leaf, None)
            yield stripe
        yield from (Stripe(Protection.of(pin).policy, (leaf,), (size,)) for leaf, size in leaves.items())

    def _stripes(self, pin: Pin) -> Iterator[Stripe]:
        for _, content in stripe_map.walk(self.fetcher.branch, filter(None, [Protection.of(pin).map]), lambda *_: None):
            yield from content.stripes

    def still_pending(self, selection: Selection) -> Backlog:
        """Count the selected records that are not converted yet, and ask the members why."""
        left = Backlog.of(it.pin.size for it in self.conversions if selection.has(it))
        if not left.pending:
            return left
        others = [it.conversions for it in query_health(self.cluster).values()]
        return left.explained_by([self.conversions.backlog, *others])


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
