"""The sweep phase: deletes the garbage that a walk found, once the live set is known to be complete and current."""

from collections.abc import Callable

from p2pfs import errors
from p2pfs.catalog.pins import Pin
from p2pfs.content.stripes.expired_maps import ExpiredMaps
from p2pfs.disks.index.live_table import LiveTable
from p2pfs.formats.ipld.cid import CID
from p2pfs.ledger.storage.reader import DroppedContent
from p2pfs.repair.audit.audit_report import AuditReport
from p2pfs.repair.audit.audit_schedule import AuditSchedule, AuditWork
from p2pfs.repair.garbage_collection import GarbageCollector, GcResult
from p2pfs.repair.gc_roots import dropped_pin
from p2pfs.repair.horizon import Horizon
from p2pfs.repair.mark.live_set import LiveSet, LiveSetUpdate
from p2pfs.repair.remover import Remover
from p2pfs.repair.resync_queue import Amount


class Sweep:
    """Runs after each walk. If the walk turns out to be incomplete, it deletes nothing and schedules another."""

    def __init__(
        self, gc: GarbageCollector, remover: Remover, horizon: Horizon, expired_maps: ExpiredMaps,
        schedule: AuditSchedule, on_update: Callable[[LiveSetUpdate], None], between_rounds: Callable[[], None],
    ) -> None:
        """`on_update` gets the blocks of pins that arrived during the walk. `between_rounds` may do urgent work."""
        self._gc = gc
        self._remover = remover
        self._horizon = horizon
        self._expired_maps = expired_maps
        self._schedule = schedule
        self._on_update = on_update
        self._between_rounds = between_rounds
        self._has_checked_catalog = False
        self._without_orphans: set[object] = set()

    def run(self, live_set: LiveSet, gc_result: GcResult, report: AuditReport, is_dry: bool) -> None:
        """Delete the garbage that is old enough, unless something blocks garbage collection, and fill in `report`."""
        assert live_set.table is not None
        blocker = self._blocker(live_set, gc_result, report)
        # In this order, a map that reaches this node in between is examined at least once.
        unread_of_others = "" if blocker else self._spare_stripes_of_others(live_set, gc_result)
        unread_stripes = self._spare_stripes(live_set, bool(blocker))  # also then: reads and repair need them
        report.gc_blocker = blocker or unread_stripes or unread_of_others
        waiting = [gc_result.too_recent, gc_result.deferred]
        if report.gc_blocker:
            waiting.append(Amount(len(gc_result.candidates), sum(info.size for _, info in gc_result.candidates)))
        else:
            self._collect(live_set.table, gc_result, report, is_dry)
            if gc_result.deferred.blocks and not is_dry:
                waiting[1] = self._collect_deferred(live_set, gc_result, report)
            report.has_more_garbage = waiting[1].blocks > 0 and not report.gc_blocker
        for amount in [*waiting, report.refused]:
            report.waiting = report.waiting.plus(amount.blocks, amount.bytes)

    def _collect(self, table: LiveTable, found: GcResult, report: AuditReport, is_dry: bool) -> tuple[Amount, Amount]:
        collected, refused = self._remover.collect(found.candidates, table, found.cutoff_ns, is_dry)
        report.collected, report.refused = report.collected.plus(*collected), report.refused.plus(*refused)
        return collected, refused

    def _collect_deferred(self, live_set: LiveSet, gc_result: GcResult, report: AuditReport) -> Amount:
        """Collect what did not fit into memory in further rounds, each with all checks. Returns what is left."""
        table, left = live_set.table, gc_result.deferred
        assert table is not None
        while gc_result.deferred_shards:
            self._between_rounds()
            gc_result = self._gc.gather(live_set.blocks or table, gc_result)
            report.gc_blocker = self._blocker(live_set, gc_result, report)
            if report.gc_blocker:
                return left
            collected, refused = self._collect(table, gc_result, report, is_dry=False)
            tried = collected.plus(*refused)
            left = Amount(max(0, left.blocks - tried.blocks), max(0, left.bytes - tried.bytes))
            if not collected.blocks and gc_result.deferred_shards:
                return left
        return Amount()

    def _blocker(self, live_set: LiveSet, gc_result: GcResult, report: AuditReport) -> str:
        """Return why collection is blocked. If it is not, all catalogs are synced and the live set is current."""
        if report.unreadable:
            return (
                f"{len(report.unreadable)} roots cannot be read, the first is {report.unreadable[0]}: their blocks are "
                "unknown; bring back the nodes or disks that hold them, or store the files again. If they are gone "
                "for good, `p2pfs-cli rm` gives them up"
            )
        # This check costs more than the walk. With nothing to collect, once after startup is enough.
        needs_check, self._has_checked_catalog = gc_result.candidates or not self._has_checked_catalog, True
        if needs_check and not live_set.checks.walked_all_pins():
            self._schedule.pins_missed()
            return "the catalog was damaged, and is rebuilt from its journal: its pins are walked again in a moment"
        gc, unknown_writes = self._gc, self._spare_writes(gc_result)
        # Check again after the sync, because a member may have gone down during it.
        if reason := gc.blocker() or gc.sync_with_all() or gc.blocker() or unknown_writes:
            return reason
        if gc_result.candidates and not live_set.checks.walked_all_rows():
            self._schedule.fail(AuditWork.WALK)
            return "the ledger was rebuilt during the walk: buckets are walked again in a moment"
        return self._add_new_pins(live_set)

    def _add_new_pins(self, live_set: LiveSet) -> str:
        if not live_set.add_new_pins(self._on_update):
            self._schedule.fail(AuditWork.RECENT)
            return "new pins could not be walked yet"
        return ""

    def _spare_writes(self, gc_result: GcResult) -> str:
        """Keep the blocks of writes that were frozen beyond `gc_grace`. Returns why that is not possible.

        This comes before the sync, which finds the writes that have ended by now.
        """
        try:
            if gc_result.candidates and (since_ns := self._horizon.oldest_write_ns()) is not None:
                gc_result.spare(since_ns)
        except errors.Unready as error:
            return str(error)
        return ""

    def _spare_stripes(self, live_set: LiveSet, is_blocked: bool) -> str:
        """Keep removed content whose stripes a live leaf still needs. Returns why that is not possible."""
        try:
            live_set.retain(needed := self._expired_maps.still_needed() + self._orphans(live_set, is_blocked))
        except errors.P2pfsError as error:
            return f"cannot read the stripes of removed content: {error}"
        return self._add_new_pins(live_set) if needed else ""

    def _spare_stripes_of_others(self, live_set: LiveSet, gc_result: GcResult) -> str:
        """Like `_spare_stripes`. It comes after the sync, so the members have seen what the walk has."""
        if not (gc_result.candidates or gc_result.deferred.blocks):
            return ""
        try:
            maps = self._expired_maps.needed_elsewhere()
        except errors.P2pfsError as error:
            return f"cannot read the stripes that the members have seen removed: {error}"
        live_set.retain(_tombstones(maps, live_set))
        return self._add_new_pins(live_set) if maps else ""

    def _orphans(self, live_set: LiveSet, is_blocked: bool) -> list[Pin]:
        """Tombstones are lost only with their catalog or ledger, so one search after a start or a rebuild will do."""
        if (state := (live_set.walks.sources, is_blocked)) in self._without_orphans:
            return []
        if not (maps := self._expired_maps.needed_orphans()):
            self._without_orphans.add(state)
        return _tombstones(maps, live_set)


def _tombstones(maps: list[CID], live_set: LiveSet) -> list[Pin]:
    return [dropped_pin(DroppedContent(str(it), live_set.retains_since_ms)) for it in maps]
