"""Sends one alert for the cluster when its health changes or stays bad.

The members with a target tell each other what it was last told, and one of them sends. That needs no majority, since
its loss must be reported too; so each side of a partition sends its own alerts.
"""

from __future__ import annotations

import contextlib
import logging
import time
from functools import partial
from typing import Any

from p2pfs import errors, green
from p2pfs.health.alerts import Alert, Condition, Notice, Schedule, TargetState, senders, to_wire
from p2pfs.health.digest import digest
from p2pfs.node.alerts.delivery import COMMAND, Targets
from p2pfs.node.services import Services
from p2pfs.node.status.report import status_report
from p2pfs.protocol import wire
from p2pfs.worker import Worker

log = logging.getLogger(__name__)

MIN_INTERVAL_S, MAX_INTERVAL_S = 0.25, 15.0
SAVE_INTERVAL_S = 5.0
STATUS_TIMEOUT_S = 20.0
SAVED_KEY = "alerts"
"""In the catalog's metadata: the last notices, so that a restart neither repeats an alert nor omits the all-clear."""


def make_alert(event: str, status: dict[str, Any]) -> Alert:
    """Return the message for a response to STATUS."""
    absences = {it["reason"] for it in status["advice"] if it["action"].startswith("bring-back-")}
    reasons = sorted(status["reasons"], key=lambda it: it not in absences)  # the cause first
    summary = tuple(digest(wire.parse_json(wire.dump_json(status), dict)).lines())
    return Alert(event, status["verdict"], Condition.of(status).is_fine, status["node"], reasons, summary)


class AlertWorker(Worker):
    """Keeps `Services.alerts` current, and sends what is due."""

    def __init__(self, services: Services) -> None:
        super().__init__("alerts")
        self._services = services
        self._states = services.alerts
        self._saved = self._load()
        self._schedules: dict[str, Schedule] = {}
        self._status: dict[str, Any] = {}
        self._has_status = green.Event()
        self._has_status.set()
        self._configure()
        self._add_loop("send", self._step)
        self._add_loop("save", self._save)  # apart, since the disk may hang

    @property
    def _interval_s(self) -> float:
        return min(MAX_INTERVAL_S, max(MIN_INTERVAL_S, self._services.config.alerts.delay / 4))

    def _step(self) -> float:
        if self._targets.config is not self._services.config:
            self._configure()
        self._targets.prepare()
        if self._states and (own := self._agree()):
            status = self._current_status()
            for target in own:
                self._update(target, status)
        return self._interval_s

    def _configure(self) -> None:
        self._targets = Targets(self._services.config)
        for target in self._states.keys() - self._targets.names:
            del self._states[target]
        for target in self._targets.names - self._states.keys():
            self._set(target, self._saved.get(target, Notice()))
            self._schedules[target] = Schedule()

    def _set(self, target: str, last: Notice, error: str = "") -> None:
        self._states[target] = TargetState(last, error, self._services.started)

    def _agree(self) -> list[str]:
        """Learn what others have sent, and return the targets that this node serves."""
        cluster = self._services.cluster
        parse = partial(wire.decode_body, dict[str, TargetState])
        peers = cluster.query_peers(parse, "ALERTS", "state").results
        own = []
        for target, state in self._states.items():
            others = {id: it[target] for id, it in peers.items() if target in it}
            if (last := max((it.last for it in others.values()), default=state.last)) > state.last:
                self._set(target, last)
                self._schedules[target].reset()
            if cluster.id in senders({cluster.id: self._states[target], **others}):
                own.append(target)
            else:
                self._schedules[target].reset()
        return own

    def _update(self, target: str, status: dict[str, Any]) -> None:
        config, schedule = self._targets.config, self._schedules[target]
        condition, (last, old_error, _) = Condition.of(status), self._states[target]
        may_remind = abs(time.time() - last.at) >= config.alerts.repeat
        if not (event := schedule.due(time.monotonic(), condition, last.condition, config.alerts.delay, may_remind)):
            if condition.is_fine and last.condition.is_fine:
                self._set(target, last)
            return
        alert = make_alert(event, status)
        if error := self._targets.deliver(target, alert):
            if target == COMMAND:  # its output may quote a secret, so only `test-alert` shows that
                error = error.partition(":")[0]
            self._set(target, last, error)
            schedule.note_failure(time.monotonic())
            if error != old_error:
                log.warning("cannot send an alert to %s: %s", target, error)
                self._services.history.note_alert(time.time(), target, alert.title, is_sent=False)
        else:
            self._set(target, Notice(last.number + 1, time.time(), condition))
            schedule.note_sent(time.monotonic(), event)
            log.info("sent an alert to %s: %s", target, alert.title)
            self._services.history.note_alert(time.time(), target, alert.title, is_sent=True)

    def _current_status(self) -> dict[str, Any]:
        """A report that hangs or fails, as on a dead system disk, is an alert too."""
        if self._has_status.is_set():
            self._has_status.clear()
            self._group.spawn("status", self._fetch_status)
        return self._status if self._has_status.wait(STATUS_TIMEOUT_S) else self._unknown("it does not respond")

    def _fetch_status(self) -> None:
        self._status = self._unknown("see its log")
        try:
            self._status = status_report(self._services)
        except errors.P2pfsError as error:
            self._status = self._unknown(str(error))
        finally:
            self._has_status.set()

    def _unknown(self, cause: str) -> dict[str, Any]:
        node = self._services.caller.name
        reason = f"{node} cannot determine the status ({cause}); check the disk of its data_dir"
        return {"verdict": "at-risk", "node": node, "reasons": [reason], "advice": []}

    def _load(self) -> dict[str, Notice]:
        catalog = self._services.replicated_catalog
        with contextlib.suppress(errors.P2pfsError):
            return wire.decode_body(dict[str, Notice], (catalog.catalog.get_meta(SAVED_KEY) or "{}").encode())
        return {}

    def _save(self) -> float:
        catalog = self._services.replicated_catalog
        if (notices := {name: it.last for name, it in self._states.items() if it.last.number}) != self._saved:
            with contextlib.suppress(errors.P2pfsError):  # a full or failing disk is what the alert may be about
                catalog.run(catalog.catalog.set_meta, SAVED_KEY, to_wire(notices).decode())
                self._saved = notices
        return min(SAVE_INTERVAL_S, self._interval_s)
