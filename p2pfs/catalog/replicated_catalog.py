"""Writes pins to the local catalog and pushes them to all members. `anti_entropy.py` repairs missed pushes."""

import contextlib
import functools
import logging
import math
import time
import weakref
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import NamedTuple

from p2pfs import errors, green, metrics
from p2pfs.base.rate_limit import pause_after
from p2pfs.catalog import pins
from p2pfs.catalog.catalog import Catalog
from p2pfs.catalog.former_records import in_former_form
from p2pfs.catalog.pins import Pin
from p2pfs.catalog.protection import Protection
from p2pfs.catalog.tail_writer import TailWriter
from p2pfs.catalog.verbs import PIN, PinBatch, PinResponse
from p2pfs.cluster import hlc
from p2pfs.cluster.cluster_clock import ClusterClock
from p2pfs.cluster.cluster_view import Cluster
from p2pfs.cluster.features import Feature, lacking
from p2pfs.cluster.peer_client import PeerClient
from p2pfs.disks.datadir import disk_error
from p2pfs.formats.problems import Advice, Problem
from p2pfs.units import format_duration
from p2pfs.worker import Worker

log = logging.getLogger(__name__)


PUSH_S = 10.0
STRAGGLER_S = 1.0
BATCH = 250
"""Records per PIN message. At up to 3.7 KiB each (a 1024-byte name, JSON-escaped), a message stays under 1 MiB."""
STAMP_STEP = 64
"""Leaves room for `pin_versions.amend`, which must not overtake a removal even while stamps are ahead of the clock."""
ATTEMPTS = 3
"""Attempts to publish a pin, each with a later stamp than a conflicting remote tombstone. Then the tombstone wins."""
FULL_LOG_S = 60.0
SLICE = 100
"""Remote records to parse or merge before yielding to other work. A slice takes a few milliseconds."""
FIRST_PAGE, MAX_PAGE = 16, 1000
"""Of `paged`. Most callers need only the first few records."""
EXPIRE_S = 1.0
"""Maximum delay in removing an expired pin."""
JOURNAL_S = 5.0
"""How often to check whether the journal needs compaction."""
JOURNAL_RETRY_S = 60.0
CHECK_S = 3600.0
"""How often the catalog and its journal are verified while they change."""
MAX_HOURLY_CHECKED_PINS = 10_000
MAX_SKIPPED_CHECKS = 23
"""A larger or unchanged catalog is verified once a day."""


class Published(NamedTuple):
    """Which members have stored some records."""

    informed: frozenset[str]
    holders: list[str]
    """Those of them that count towards a quorum. The records of a draining node leave with it."""
    is_thought_dead: bool
    """Whether one of them lists this node as dead."""


def send_pins(peer: PeerClient, batch: PinBatch, wait_s: float = 10.0) -> PinResponse:
    """Have a member merge the records. Raises P2pfsError."""
    return peer.call("catalog", lambda it: it.call(PIN, batch), wait_s)


def _wait(pushes: list[green.Greenlet], seconds: float, is_enough: Callable[[], bool] = lambda: False) -> None:
    """Wait until all pushes have finished, `is_enough` returns true, or `seconds` have passed."""
    end = time.monotonic() + seconds
    while (left_s := end - time.monotonic()) > 0 and not is_enough() and not all(it.dead for it in pushes):
        green.wait([it for it in pushes if not it.dead], left_s, 1)


def _later(one_ms: int | None, other_ms: int | None) -> int | None:
    return None if one_ms is None or other_ms is None else max(one_ms, other_ms)


def _replacing(existing: Pin, pin: Pin, may_lower: bool) -> Pin:
    stamp = max(pin.stamp, existing.stamp + 1)
    pin = pin._replace(sha256=pin.sha256 or existing.sha256)
    if pin.removed:
        return pin._replace(stamp=stamp)  # its revision stays the one that the removal has seen
    pin = pin.revised(stamp)
    if existing.removed:
        return pin
    if pin.notes is not None and not existing.is_partial:  # the same content must not make a complete version partial
        pin = pin._replace(notes=pin.notes._replace(is_complete=True))
    pin = Protection.of(existing).stored_again(Protection.of(pin), may_lower).apply(pin)
    return pin if may_lower else pin._replace(expires=_later(pin.expires, existing.expires))


def _is_outranked(pin: Pin, existing: Pin) -> bool:
    """Return whether a tombstone wins against a live record although the removal has not seen that."""
    has_seen = existing.history is not None and existing.revision == pin.revision
    return existing.removed and not has_seen and pins.supersedes(existing, pin)


class ReplicatedCatalog(Worker):
    """The catalog and its hybrid clock, for use from greenlets. One native thread makes all SQLite calls."""

    def __init__(
        self, catalog: Catalog, cluster: Cluster, journal: Path, clock: ClusterClock, tail: TailWriter,
        on_change: Callable[[list[Pin]], None], on_rebuilt: Callable[[], None],
        on_publish: Callable[[list[Pin]], None], on_missed: Callable[[str], None] = lambda id: None,
    ) -> None:
        """`on_change` gets the records that a merge changed, and before those tombstones for the live ones that were
        replaced by records that need other blocks or fewer. `on_rebuilt` follows the rebuild of a damaged database from
        the journal. Both are called on the hub, and must not block.

        `on_publish` is called before this node publishes live records, and after it has published tombstones. It
        may block. `on_missed` gets the ID of a member that did not take a push, and must not block.
        """
        super().__init__("catalog")
        self.catalog = catalog
        self.clock = clock
        self.now_ms = clock.now_ms
        self._cluster, self._tail = cluster, tail
        self._thread = green.NativePool("catalog", 1)
        catalog.attach_journal(journal)
        self._clock = hlc.HybridClock(0, catalog.newest_stamp())  # not the wall clock, which is not confirmed yet
        self._full_logged = -math.inf
        self._checked: object = None
        self._skipped_checks = 0
        self._merge_locks: weakref.WeakValueDictionary[str, green.Semaphore] = weakref.WeakValueDictionary()
        self._changing, self._digests_before = 0, list[int]()
        self._on_change, self._on_rebuilt, self._on_missed = on_change, on_rebuilt, on_missed
        self.on_publish = on_publish
        self.changes = green.Signal()
        """Notified with `on_change` and `on_rebuilt`, and when the journal may need a rewrite."""
        self._add_loop("expire", self.expire, wakes_on=[self.changes])
        self._add_loop("journal", self._compact_journal, wakes_on=[self.changes])
        self._add_loop("check", self._check_regularly, delay_s=CHECK_S)

    def stop(self) -> None:
        """Stop the workers and close the catalog. Raises NoSpace, after closing, if the journal cannot be written."""
        super().stop()
        try:
            self._thread.run(self.catalog.close)
        finally:
            self._thread.close()

    def run[**P, T](self, job: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> T:
        """Run `job` in the catalog's thread. If the database is damaged, it is rebuilt and the job is retried."""
        before = self.catalog.quarantined
        try:
            return self._thread.run(self._run, functools.partial(job, *args, **kwargs))
        except OSError as error:  # on XFS, even `stat` fails after a disk error
            raise disk_error(f"cannot use {self.catalog.path}", error) from error
        finally:
            if self.catalog.quarantined != before:
                self.changes.notify()
                self._on_rebuilt()

    def _run[T](self, job: Callable[[], T]) -> T:
        catalog = self.catalog
        if not catalog.is_damaged:
            try:
                return job()
            except errors.Corrupt as error:
                if not catalog.is_damaged:
                    raise
                log.error("%s", error)
        catalog.rebuild()
        return job()

    # --- records -------------------------------------------------------------------------------------

    def paged(self, read: Callable[[Pin | None, int], list[Pin]]) -> Iterator[Pin]:
        """Yield all that a query returns, which takes the last record of the previous page and a limit."""
        after, limit = None, FIRST_PAGE
        while True:
            page = self.run(read, after, limit)
            yield from page
            if len(page) < limit:
                return
            after, limit = page[-1], min(8 * limit, MAX_PAGE)

    @property
    def members_without_history(self) -> list[str]:
        """The names of the members for whose sake new records still get no history."""
        return [] if self.catalog.has_history else lacking(Feature.HISTORY, self._cluster.members())

    def in_common_form(self, records: list[Pin]) -> list[Pin]:
        """Return what to publish for these records, so that all members understand it."""
        if not self.members_without_history:
            return records
        return in_former_form(records, lambda name: self.paged(functools.partial(self.catalog.named, name)))

    def stamp(self) -> int:
        """Return a stamp that is newer than every record seen so far."""
        return self._clock.tick(self.now_ms(), STAMP_STEP)

    def time_ms(self) -> int:
        """Return the start time of a pin's lifetime: now, or a member's later stamp if this node's time is behind."""
        now_ms = self.clock.stamp_ms()
        return max(now_ms, min(hlc.ms_of(self._clock.last), now_ms + hlc.MAX_FOLLOW_MS))

    def problems(self) -> list[Problem]:
        """Report what keeps nodes from taking each other's pins."""
        return [*self._future_stamps(), *self._late_old_members()]

    def _late_old_members(self) -> list[Problem]:
        known = [member for member in self._cluster.members() if member.version]
        if not self.catalog.has_history or not (names := lacking(Feature.HISTORY, known)):
            return []
        return [Problem("degraded", (
            f"{', '.join(names)} cannot take this cluster's pins, which have a history that needs p2pfs 0.11; "
            "upgrade there"
        ))]

    def _future_stamps(self) -> list[Problem]:
        """Report stamps that a clock has issued while it was wrong. `ClusterClock` reports one that still is."""
        left_ms = hlc.ms_of(self._clock.last) - self.now_ms() - hlc.MAX_AHEAD_MS
        if left_ms <= 0 or self.clock.problems():
            return []
        name, left = self._cluster.membership.me.name, format_duration(3600 * math.ceil(left_ms / 3_600_000))
        return [Problem("degraded", (
            f"{name} has pins with a date in the future, from a clock that was wrong; for up to {left} it cannot store "
            "or remove pins, and no garbage is collected. Buckets are not affected"
        ), (Advice("wait"),))]

    def expire(self) -> green.Pause:
        """Remove expired pins. Every node does this on its own, so the removal needs no replication."""
        try:
            with self._announcing():
                while (now_ms := self.clock.confirmed_ms()) and (changed := self.run(self.catalog.expire, now_ms)):
                    self._notify(changed)
        except errors.NoSpace as error:
            log.warning("expired pins are not removed yet: %s", error)
            return JOURNAL_RETRY_S
        return EXPIRE_S if self.run(self.catalog.has_expiring) else green.Idle(EXPIRE_S)

    def merge(self, records: Iterable[Pin], is_bulk: bool = False) -> list[Pin]:
        """Merge records durably, and return those that changed the catalog. Skips stamps too far in the future.

        `is_bulk` is for a page of a snapshot.
        """
        accepted = []
        for pin in records:
            try:
                self._clock.observe(pin.stamp, self.now_ms())
                accepted.append(pin)
            except errors.Refused as error:
                log.warning("catalog record %r of node %s refused: %s", pin.name, pin.origin, error)
        rejected = self.catalog.dropped_records
        with self._announcing():
            changed = self.run(self.catalog.load if is_bulk else self.catalog.merge, accepted)
            if replaced := self.catalog.take_replaced():  # only a walk lowers what the live set asks for
                stamp = hlc.stamp_of(self.now_ms())
                self._on_change([pin._replace(removed=True, expires=None, stamp=stamp) for pin in replaced])
            if changed:
                self._notify(changed)
        if self.catalog.dropped_records != rejected and time.monotonic() - self._full_logged > FULL_LOG_S:
            self._full_logged = time.monotonic()
            log.warning("%s; %d records were left out so far", self.full_message(), self.catalog.dropped_records)
        return changed

    @property
    def announced_digests(self) -> list[int]:
        """The digests of the partitions at a moment when `on_change` had been called for all their records."""
        return self._digests_before if self._changing else list(self.catalog.digests().buckets)

    @contextlib.contextmanager
    def _announcing(self) -> Iterator[None]:
        self._digests_before = self.announced_digests
        self._changing += 1
        try:
            yield
        finally:
            self._changing -= 1

    def _notify(self, changed: list[Pin]) -> None:
        counts = self.run(self.catalog.counts)
        metrics.PINS.set(counts.live)
        metrics.TOMBSTONES.set(counts.removed)
        self.changes.notify()
        self._on_change(changed)

    def merge_remote(self, records: list[Pin], member_id: str) -> int:
        """Merge a member's records in slices, one message per member at a time. Returns the number of changes."""
        lock = self._merge_locks.get(member_id)
        if lock is None:
            lock = self._merge_locks[member_id] = green.Semaphore(1)
        with lock:
            return sum(len(self.merge(records[start : start + SLICE])) for start in range(0, len(records), SLICE))

    def full_message(self) -> str:
        """Return the error message for a full catalog."""
        return f"the catalog is full with {self.catalog.max_records} records; see [storage] max_pins"

    def check_space(self) -> None:
        """Raise NoSpace if the catalog is full or its disk has failed. Call it before storing blocks for a new pin."""
        if fault := self._cluster.membership.me.fault:
            raise errors.NoSpace(
                f"the disk of this node accepts no writes: {fault}; use another node until it is repaired"
            )
        if self.catalog.is_full:
            raise errors.NoSpace(self.full_message())

    def superseding(self, records: Iterable[Pin], may_lower: bool = True) -> list[Pin]:
        """Return the records with stamps that supersede the existing ones, which may be ahead of this node's clock.

        Unless `may_lower` is set, an existing pin's redundancy and lifetime are not reduced. A known SHA-256 is kept,
        and so are its stripes until something has replaced them.
        """
        records = self.in_common_form(list(records))
        return [
            pin if existing is None else _replacing(existing, pin, may_lower)
            for pin, existing in zip(records, self._lookup(records), strict=True)
        ]

    def _lookup(self, records: list[Pin]) -> list[Pin | None]:
        """Return the local record, or None, for the key of each record."""
        existing: list[Pin | None] = []
        for start in range(0, len(records), SLICE):
            keys = [pin.key for pin in records[start : start + SLICE]]
            existing += self.run(list, map(self.catalog.record, keys))
        return existing

    def count_rejected(self, records: list[Pin], cutoff_ms: int = 0) -> int:
        """After a merge, return how many of these records are missing because the catalog is full.

        Tombstones that were already purged here, or are older than `cutoff_ms`, do not count.
        """
        accepted = [pin for pin in records if not self.is_too_far_ahead(pin)]
        missing = [pin for pin, existing in zip(accepted, self._lookup(accepted), strict=True) if existing is None]
        if not missing:  # the common case: avoid a second job in the catalog's thread
            return 0
        cutoff_ms = max(cutoff_ms, self.run(self.catalog.digests).purged_ms)
        return sum(not pins.is_purgeable(pin, cutoff_ms) for pin in missing)

    def outranking_stamp(self, records: list[Pin]) -> int:
        """Return the latest stamp among the local tombstones that outrank any of these live records; 0 if none do."""
        live = [pin for pin in records if not pin.removed]
        return max((
            existing.stamp for pin, existing in zip(live, self._lookup(live), strict=True)
            if existing is not None and _is_outranked(pin, existing)
        ), default=0)

    def parse_records(self, batch: PinBatch) -> list[Pin]:
        """Parse the records of a message, in slices. Raises ProtocolError."""
        records: list[Pin] = []
        now_ms = self.clock.confirmed_ms() or 0  # nothing expires without a confirmed time
        for pin in batch.parse():
            records.append(pin.as_of(now_ms))
            if not len(records) % SLICE:
                green.sleep(0)
        green.sleep(0)
        return records

    def is_too_far_ahead(self, pin: Pin) -> bool:
        """Return whether the stamp is so far in the future that `merge` skips the record."""
        return hlc.ms_of(pin.stamp) - self.now_ms() > hlc.MAX_AHEAD_MS

    def publish(self, records: list[Pin], quorum: int | None = None, retries: bool = True) -> Published:
        """Push records to every live member and merge them locally.

        With a `quorum`, that merge waits until so many nodes, counting this one, have them durably. The others get
        STRAGGLER_S more, and otherwise catch up by anti-entropy. If the quorum is not reached there is no local merge,
        so a failed write is visible only where it was accepted. With `retries`, a pin is sent again with a later stamp
        if an unknown tombstone, written by a clock ahead of ours, supersedes it. Records that no other node has taken
        are synced to the data disks.

        Raises Refused if the stamps are too far ahead of this node's clock to be accepted, NoSpace if the catalog is
        full, and ProtocolError for a record that no node could parse.
        """
        for row in map(Pin.to_wire, records):
            Pin.from_wire(row)  # once merged, an invalid record would break every future sync with this node
        if self.catalog.is_full and None in self._lookup(records):
            raise errors.NoSpace(self.full_message())
        if live := [it for it in records if not it.removed]:
            self.on_publish(live)
        for attempts_left in reversed(range(ATTEMPTS if retries else 1)):
            for pin in records:
                self._clock.observe(pin.stamp, self.now_ms())
            published, tombstone = self._push(records, quorum, is_last=not attempts_left)
            if not tombstone:
                break
            records = [it if it.removed else it.revised(max(it.stamp, tombstone + 1)) for it in records]
        if removed := [it for it in records if it.removed]:
            self.on_publish(removed)
        return published

    def _push(self, records: list[Pin], quorum: int | None, is_last: bool) -> tuple[Published, int]:
        """Make one attempt to `publish`. Also returns the latest stamp of any superseding tombstone.

        Such a tombstone ends the attempt early, unless it is the last attempt.
        """
        holders: list[str] = []
        informed, doubts, tombstones = set[str](), set[bool](), [0]
        batches = [PinBatch.of(batch) for batch in pins.in_batches(records, BATCH)]

        def push(peer: PeerClient) -> None:
            remote_stamp, rejection = 0, None
            try:
                for batch in batches:
                    response = send_pins(peer, batch, PUSH_S)
                    # Send all batches: a member with no space for one record may have a tombstone for another.
                    remote_stamp, rejection = max(remote_stamp, response.outranked_by), response.rejection or rejection
                    doubts.add(response.is_caller_dead)
                if rejection is not None:
                    raise rejection
                if not remote_stamp:
                    informed.add(peer.member.id)
                    if not peer.member.drains:
                        holders.append(peer.member.id)
            except errors.P2pfsError as error:
                log.warning(
                    "%s did not take a catalog record; anti-entropy will deliver it: %s",
                    peer.member.name, error,
                )
                self._on_missed(peer.member.id)
            finally:
                if remote_stamp:
                    log.info("%s has a newer removal of a pin that was made here", peer.member.name)
                    tombstones.append(remote_stamp)

        pushes = [self._group.spawn(f"push-{peer.member.name}", push, peer) for peer in self._cluster.live_peers()]
        ours = [] if self._cluster.is_draining else [self._cluster.id]
        others = 0 if quorum is None else quorum - len(ours)
        _wait(pushes, PUSH_S, lambda: len(holders) >= others or (len(tombstones) > 1 and not is_last))
        if len(holders) < others:
            return Published(frozenset(informed), list(holders), any(doubts)), max(tombstones)
        if len(self.merge(records)) < len(records):
            tombstones.append(self.outranking_stamp(records))  # a sync may have brought a tombstone in the meantime
        if self.count_rejected(records):
            raise errors.NoSpace(self.full_message())
        _wait(pushes, PUSH_S if quorum is None else STRAGGLER_S)
        if not holders:
            self._tail.add_pins(records)
            self._tail.sync()
        return Published(frozenset({self._cluster.id, *informed}), ours + holders, any(doubts)), max(tombstones)

    # --- maintenance ---------------------------------------------------------------------------------

    def check(self) -> None:
        """Verify that queries find every record, and rebuild the catalog if they do not."""
        self._run_steps(self.catalog.check())
        self.changes.notify()  # it may have found the journal damaged

    def purge(self, until_ms: int) -> int:
        """Run `Catalog.purge`, after which the journal has to be rewritten."""
        try:
            return self.run(self.catalog.purge, until_ms)
        finally:
            self.changes.notify()

    def _check_regularly(self) -> float:
        digests = self.run(self.catalog.digests)
        is_large = self._checked is not None and self.run(self.catalog.counts).live > MAX_HOURLY_CHECKED_PINS
        if (is_large or digests == self._checked) and self._skipped_checks < MAX_SKIPPED_CHECKS:
            self._skipped_checks += 1
        else:
            self.check()
            self._checked, self._skipped_checks = digests, 0
        return CHECK_S

    def _run_steps(self, steps: Iterator[int]) -> None:
        begin = time.monotonic()
        while self.run(lambda: next(steps, 0)):
            green.sleep(pause_after(time.monotonic() - begin, 1, most_s=1.0))  # leave time for new pins and other work
            begin = time.monotonic()

    def _compact_journal(self) -> green.Pause:
        try:
            self._run_steps(self.catalog.compaction_steps())
        except errors.NoSpace as error:
            log.warning("%s; retrying in %g s", error, JOURNAL_RETRY_S)
            return JOURNAL_RETRY_S
        return green.Idle(JOURNAL_S)
