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
from p2pfs.config import Config
from p2pfs.core.features import Feature
from p2pfs.core.protocol import wire
from p2pfs.core.status.alerts import Alert, Condition, Notice, TargetState, senders, to_wire
from p2pfs.node.alerts.delivery import deliver, targets
from p2pfs.node.services import Services
from p2pfs.node.status.report import status_report
from p2pfs.node.worker import Worker

log = logging.getLogger(__name__)

MIN_INTERVAL_S, MAX_INTERVAL_S = 0.25, 15.0
STATUS_TIMEOUT_S = 20.0
SAVED_KEY = "alerts"
"""In the catalog's metadata: the last notices, so that a restart neither repeats an alert nor omits the all-clear."""


def make_alert(event: str, status: dict[str, Any]) -> Alert:
    """Return the message for a response to STATUS."""
    return Alert(event, status["verdict"], Condition.of(status).is_fine, status["node"], status["reasons"])


class AlertWorker(Worker):
    """Keeps `Services.alerts` current, and sends what is due."""

    def __init__(self, services: Services) -> None:
        super().__init__("alerts")
        self._services = services
        self._states = services.alerts
        self._saved = self._load()
        self._news_since: dict[str, float] = {}
        self._status: dict[str, Any] = {}
        self._has_status = green.Event()
        self._has_status.set()
        self._configure(services.config)
        self._add_loop("send", self._step)

    def _step(self) -> float:
        config = self._services.config
        self._configure(config)
        if self._states and (own := self._agree()):
            status = self._current_status()
            for target in own:
                self._update(config, target, status)
        if (notices := {name: it.last for name, it in self._states.items() if it.last.number}) != self._saved:
            self._saved = notices
            self._group.spawn("save", self._save)
        return min(MAX_INTERVAL_S, max(MIN_INTERVAL_S, config.alerts.delay / 4))

    def _configure(self, config: Config) -> None:
        states = {it: self._states.get(it) or TargetState(self._saved.get(it, Notice())) for it in targets(config)}
        self._states.clear()
        self._states.update(states)

    def _agree(self) -> list[str]:
        """Learn what others have sent, and return the targets that this node serves."""
        cluster = self._services.cluster
        ids = [it.member.id for it in cluster.live_peers() if Feature.ADMINISTRATION.is_in(it.member.version)]
        parse = partial(wire.decode_body, dict[str, TargetState])
        peers = cluster.query_peers(parse, "ALERTS", "state", ids=ids).results
        own = []
        for target, state in self._states.items():
            others = {id: it[target] for id, it in peers.items() if target in it}
            if (last := max((it.last for it in others.values()), default=state.last)) > state.last:
                self._states[target] = state = TargetState(last)
                self._news_since.pop(target, None)
            if cluster.id in senders({cluster.id: state, **others}):
                own.append(target)
            else:
                self._news_since.pop(target, None)
        return own

    def _update(self, config: Config, target: str, status: dict[str, Any]) -> None:
        condition, (last, old_error) = Condition.of(status), self._states[target]
        is_news = condition.is_news_after(last.condition)
        if not is_news and (condition.is_fine or abs(time.time() - last.at) < config.alerts.repeat):
            self._news_since.pop(target, None)
            self._states[target] = TargetState(last)
            return
        now = time.monotonic()
        if now - self._news_since.setdefault(target, now) < condition.delay_s(config.alerts.delay):
            return
        alert = make_alert("changed" if is_news else "reminder", status)
        if error := deliver(config, target, alert):
            self._states[target] = TargetState(last, error)
            if error != old_error:
                log.warning("cannot send an alert to %s: %s", target, error)
        else:
            self._states[target] = TargetState(Notice(last.number + 1, time.time(), condition))
            del self._news_since[target]
            log.info("sent an alert to %s: %s", target, alert.title)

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

    def _save(self) -> None:
        catalog = self._services.replicated_catalog
        with contextlib.suppress(errors.P2pfsError):  # a failing disk is what the alert may be about
            catalog.run(catalog.catalog.set_meta, SAVED_KEY, to_wire(self._saved).decode())
