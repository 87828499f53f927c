"""Converts the pending pins and objects: those that CONVERT marked, and those written while too few members were up.

The coordinator of a root's shard converts it. The record itself is all the state there is, so after a crash the same
member or another starts on it again, and finds the blocks that were already written. Content for which the free space
is too small is converted in rounds: each records the stripes so far, which frees the replicas of their leaves.
"""

from __future__ import annotations

import contextlib
import functools
import logging
import time

from p2pfs import errors, green
from p2pfs.base.rate_limit import pause_after
from p2pfs.conversion.pending_records import Record
from p2pfs.conversion.rules import Backlog
from p2pfs.disks.disk_report import printable_text
from p2pfs.node.conversion.convert_record import ConversionBudget, convert_content
from p2pfs.node.conversion.map_renewal import renew_maps
from p2pfs.node.services import Services
from p2pfs.node.status.health import query_health
from p2pfs.worker import Worker

log = logging.getLogger(__name__)

STEP_S = 1.0
MAX_RETRY_S = 30.0
"""The limit of the backoff while records cannot be converted, and the members and the backlog stay the same."""
PAUSE_FACTOR = 10
"""Counting pauses for this multiple of its duration."""


class ConversionWorker(Worker):
    """It reads nothing in a cluster that never had parity."""

    def __init__(self, services: Services) -> None:
        super().__init__("conversion")
        self._services = services
        self._records = services.conversions
        self._budget = ConversionBudget(services)
        self._objects_first = ObjectsFirst(services)
        self._retry_s, self._retry_at = STEP_S, 0.0
        self._tried: object = None
        self._add_loop("count", self._count, delay_s=STEP_S)
        self._add_loop("convert", self._step, delay_s=STEP_S)
        self._add_loop("maps", lambda: renew_maps(self._services), delay_s=STEP_S)

    def progress(self) -> str:
        """Return the backlog."""
        return self._records.backlog.text

    def _count(self) -> float:
        begin = time.monotonic()
        if self._services.stripes.loader.has_seen_parity:
            with contextlib.suppress(errors.Unready):  # the ledger is being replaced
                counted = Backlog.of(it.pin for it in self._records)
                self._records.backlog = counted.explained_by([self._records.backlog])
        return max(STEP_S, pause_after(time.monotonic() - begin, PAUSE_FACTOR))

    def _step(self) -> float:
        if not self._records.backlog.records:
            self._budget.reset()
            return STEP_S
        if not self._services.stripes.loader.is_loaded:
            return STEP_S
        has_surplus = self._services.audit.stripes.temporary_bytes > 0
        basis = self._services.stripes.exchange.topology(), self._records.backlog[:2], has_surplus
        if basis != self._tried:
            self._tried, self._retry_s = basis, STEP_S
        elif time.monotonic() < self._retry_at:
            return STEP_S
        with contextlib.suppress(errors.Unready):
            self._convert_all()
        self._retry_at, self._retry_s = time.monotonic() + self._retry_s, min(MAX_RETRY_S, 2 * self._retry_s)
        return STEP_S

    def _convert_all(self) -> None:
        services, first_reason = self._services, ""
        self._budget.begin_pass()
        may_code_pins = functools.cache(self._objects_first.may_code_pins)
        for record in self._records:
            green.sleep(0)
            if services.stripes.exchange.topology().coordinator(record.pin.cid.shard) != services.cluster.id:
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
        converted = convert_content(self._services, record.pin, self._budget, until_commit)
        if record.row is None:
            self._services.anti_entropy.catch_up()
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

    def __init__(self, services: Services) -> None:
        self._services = services
        self._last_seq = 0
        """The ledger's last change when the wait began."""

    def may_code_pins(self) -> bool:
        """Return whether the wait is over, and if so, let the index catch up with the new stripes. Raises Unready."""
        services = self._services
        with contextlib.suppress(errors.P2pfsError):  # pins do not need the ledger
            services.proposer.refresh()
        self._last_seq = self._last_seq or services.raft_node.complete_up_to
        if self._is_converting():
            return False
        self._last_seq = 0
        services.stripes.loader.await_index()
        return True

    def _is_converting(self) -> bool:
        services, topology = self._services, self._services.stripes.exchange.topology()
        backlogs = {id: it.conversions for id, it in query_health(services.cluster).items()}
        backlogs[services.cluster.id] = services.conversions.backlog
        working = {id for id, it in backlogs.items() if not it.waits_for}
        return any(
            it.row and it.row.seq <= self._last_seq and topology.coordinator(it.pin.cid.shard) in working
            for it in services.conversions.objects()
        )
