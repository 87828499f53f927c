"""Converts the pending pins and objects: those that CONVERT marked, and those written while too few members were up.

The coordinator of a root's shard converts it. The record itself is all the state there is, so after a crash the same
member or another starts on it again, and finds the blocks that were already written. Content for which the free space
is too small is converted in rounds: each records the stripes so far, which frees the replicas of their leaves.
"""

import contextlib
import functools
import logging
import time

from p2pfs import errors, green
from p2pfs.base.rate_limit import pause_after
from p2pfs.catalog.replicated_catalog import ReplicatedCatalog
from p2pfs.conversion.convert_record import ConversionBudget, Converter
from p2pfs.conversion.map_renewal import MapRenewal
from p2pfs.conversion.pending_records import Record
from p2pfs.formats.problems import printable_text
from p2pfs.formats.stripes.status_records import Backlog
from p2pfs.health.survey import query_health
from p2pfs.worker import Worker

log = logging.getLogger(__name__)

STEP_S = 1.0
MAX_RETRY_S = 30.0
"""The limit of the backoff while records cannot be converted, and the members and the backlog stay the same."""
PAUSE_FACTOR = 10
"""Counting pauses for this multiple of its duration."""


class ConversionWorker(Worker):
    """It reads nothing in a cluster that never had parity."""

    def __init__(self, converter: Converter, map_renewal: MapRenewal, catalog: ReplicatedCatalog) -> None:
        super().__init__("conversion")
        self._converter, self._map_renewal = converter, map_renewal
        self._records = converter.conversions
        self._budget = ConversionBudget(converter)
        self._objects_first = ObjectsFirst(converter)
        self._retry_s, self._retry_at = STEP_S, 0.0
        self._tried: object = None
        self._counted = green.Signal()
        changes = catalog.changes, converter.ledger.raft_node.changes, converter.cluster.changes
        self._add_loop("count", self._count, STEP_S, [*changes, converter.local.changes])
        self._add_loop("convert", self._step, STEP_S, [self._counted])
        self._add_loop("maps", self._renew_maps, STEP_S, [converter.audit.backlog.changes])

    def progress(self) -> str:
        """Return the backlog."""
        return self._records.backlog.text

    def _renew_maps(self) -> green.Pause:
        audit = self._converter.audit
        return self._map_renewal.renew_maps() if audit.diff.lost or audit.stripes.lost else green.Idle(STEP_S)

    def _count(self) -> green.Pause:
        begin = time.monotonic()
        if self._converter.stripes.loader.has_seen_parity:
            with contextlib.suppress(errors.Unready):  # the ledger is being replaced
                counted = Backlog.of(it.pin.size for it in self._records)
                self._records.backlog = counted.explained_by([self._records.backlog])
        self._counted.notify()
        pause_s = max(STEP_S, pause_after(time.monotonic() - begin, PAUSE_FACTOR))
        return pause_s if self._records.backlog.pending else green.Idle(pause_s)

    def _step(self) -> green.Pause:
        if not self._records.backlog.pending:
            self._budget.reset()
            return green.Idle(STEP_S)
        if not self._converter.stripes.loader.is_loaded:
            return STEP_S
        has_surplus = self._converter.audit.stripes.temporary_bytes > 0
        inputs = self._converter.stripes.exchange.topology(), self._records.backlog[:2], has_surplus
        if inputs != self._tried:
            self._tried, self._retry_s = inputs, STEP_S
        elif time.monotonic() < self._retry_at:
            return STEP_S
        with contextlib.suppress(errors.Unready):
            self._convert_all()
        self._retry_at, self._retry_s = time.monotonic() + self._retry_s, min(MAX_RETRY_S, 2 * self._retry_s)
        return STEP_S

    def _convert_all(self) -> None:
        converter, first_reason = self._converter, ""
        self._budget.begin_pass()
        may_code_pins = functools.cache(self._objects_first.may_code_pins)
        for record in self._records:
            green.sleep(0)
            if converter.stripes.exchange.topology().coordinator(record.pin.cid.shard) != converter.cluster.id:
                continue
            if record.row is None and record.protection.policy.is_coded and not may_code_pins():
                continue
            try:
                with contextlib.ExitStack() as until_commit:
                    self._convert(record, until_commit)
            except errors.P2pfsError as error:
                if not first_reason:
                    first_reason = f"{record.title}: {error}"
                    self._report(first_reason)
        self._report(first_reason)

    def _report(self, reason: str) -> None:
        backlog = self._records.backlog
        if reason and not backlog.waits_for:
            log.info("a conversion has to wait: %s", reason)
        self._records.backlog = backlog._replace(waits_for=printable_text(reason))

    def _convert(self, listed: Record, until_commit: contextlib.ExitStack) -> None:
        record = self._records.current(listed)
        if record is None or not record.protection.is_pending:
            return
        converted = self._converter.convert_content(record.pin, self._budget, until_commit)
        if record.row is None:
            self._converter.anti_entropy.catch_up()
        current = self._records.current(record)
        if current and current.protection == record.protection and not self._records.change([(current, converted)]):
            log.info("%s now has %s%s", record.title, converted.policy.title, " in part" * converted.is_pending)
            self._retry_s = STEP_S


# --- objects first ------------------------------------------------------------------------------------
# Makes the conversion of pins wait for that of objects.
#
# A snapshot takes over the stripes of its objects. In the other order its stripes would run across objects, each of
# which would then have too little of a stripe to take it over, and be stored a second time. Only space depends on this
# order.

class ObjectsFirst:
    """Objects that become pending during the wait do not prolong it, nor do those of a member that is stuck."""

    def __init__(self, converter: Converter) -> None:
        self._converter = converter
        self._last_seq = 0
        """The ledger's last change when the wait began."""

    def may_code_pins(self) -> bool:
        """Return whether the wait is over, and if so, let the index catch up with the new stripes. Raises Unready."""
        converter = self._converter
        with contextlib.suppress(errors.P2pfsError):  # pins do not need the ledger
            converter.ledger.proposer.refresh()
        self._last_seq = self._last_seq or converter.ledger.raft_node.complete_up_to
        if self._is_converting():
            return False
        self._last_seq = 0
        converter.stripes.loader.await_index()
        return True

    def _is_converting(self) -> bool:
        converter, topology = self._converter, self._converter.stripes.exchange.topology()
        backlogs = {id: it.conversions for id, it in query_health(converter.cluster).items()}
        backlogs[converter.cluster.id] = converter.conversions.backlog
        working = {id for id, it in backlogs.items() if not it.waits_for}
        return any(
            it.row and it.row.seq <= self._last_seq and topology.coordinator(it.pin.cid.shard) in working
            for it in converter.conversions.objects()
        )
