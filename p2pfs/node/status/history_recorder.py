"""Keeps the node's history on disk, and tells it of the scrub. Other workers tell it of faults and alerts."""

from __future__ import annotations

import logging
import time

from p2pfs import errors, green
from p2pfs.core.status.history import History
from p2pfs.node.services import Services
from p2pfs.node.worker import Worker
from p2pfs.store.age_clock import since_boot_s
from p2pfs.store.record_file import HISTORY

log = logging.getLogger(__name__)


class HistoryRecorder(Worker):
    """Saves `services.history` after each event."""

    def __init__(self, services: Services) -> None:
        super().__init__("history")
        self._services = services
        self._changed = green.Signal()
        events = services.local.run(HISTORY.load, services.config.node.data_dir)
        services.history = History(events, self._changed.notify)
        self._saved = services.history.events
        self._add_loop("record", self._step, wakes_on=[self._changed])

    def _step(self) -> green.Idle:
        services = self._services
        note_scrub(services)
        if (events := services.history.events) is not self._saved and not services.cluster.has_disk_fault:
            try:
                services.local.run(HISTORY.save, services.config.node.data_dir, events)
                self._saved = events
            except errors.P2pfsError as error:  # a full or failing disk is what the events may be about
                log.debug("cannot save the history: %s", error)
        return green.Idle()


def note_scrub(services: Services) -> None:
    """Bring the scrub's events up to date."""
    state = services.scrub.state()
    has_absent_disks = bool(services.disk_manager.disks.unavailable())
    services.history.note_scrub(time.time(), since_boot_s(), state["oldest_s"], state["bad_blocks"], has_absent_disks)
