"""Sends one alert for the cluster when its health changes or stays bad.

The members with a target tell each other what it was last told, and one of them sends. That needs no majority, since
its loss must be reported too; so each side of a partition sends its own alerts.
"""

import contextlib
import json
import logging
import os
import signal
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any
lazy import html

from p2pfs import errors, green
from p2pfs.admin import verbs
from p2pfs.admin.status import StatusHandlers
from p2pfs.base import linux
from p2pfs.catalog.replicated_catalog import ReplicatedCatalog
from p2pfs.cluster.cluster_view import Cluster
from p2pfs.config import Config
from p2pfs.config.webhooks import by_unique_name
from p2pfs.formats.json_records import encode
from p2pfs.formats.problems import printable_text
from p2pfs.health.alerts import ALERT_STATES, Alert, Condition, Notice, Schedule, TargetState, senders
from p2pfs.health.event_history import History
from p2pfs.health.status_summary import digest
from p2pfs.net.handler_session import Session, handles
from p2pfs.protocol import wire
from p2pfs.worker import Worker
lazy from p2pfs.net.webhook_client import JSON, WebhookClient, tls_context

RELOAD_S = 20.0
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
    summary = tuple(digest(status).lines())
    return Alert(event, status["verdict"], Condition.of(status).is_fine, status["node"], reasons, summary)


@dataclass(eq=False)
class AlertWorker(Worker):
    """Keeps `reports.alerts` current, and sends what is due."""

    config: Callable[[], Config]
    reloading: green.Semaphore
    """Held while the configuration is read and applied."""
    cluster: Cluster
    catalog: ReplicatedCatalog
    reports: StatusHandlers
    history: History

    def __post_init__(self) -> None:
        super().__init__("alerts")
        self._states = self.reports.alerts
        self._saved = self._load()
        self._schedules: dict[str, Schedule] = {}
        self._status: dict[str, Any] = {}
        self._has_status = green.Event()
        self._has_status.set()
        self._states_changed = green.Signal()
        self._configure()
        self._add_loop("send", self._step)
        self._add_loop("save", self._save, wakes_on=[self._states_changed])  # apart, since the disk may hang

    @handles(ALERT_STATES)
    def states(self, session: Session, request: None) -> dict[str, TargetState]:
        """Tell a member what each target was last told."""
        return self._states

    @handles(verbs.TEST_ALERTS)
    def test(self, session: Session, request: None) -> dict[str, str]:
        """Send a message to each target."""
        self.reloading.wait(RELOAD_S)  # `systemctl reload` returns once it has sent the signal
        config = self.config()
        if not (targets := Targets(config)).names:
            raise errors.ConfigError(f"{config.node.name} has no [alerts] webhooks or command; set one, and reload it")
        alert = make_alert("test", encode(self.reports.status_report()))
        return {it: targets.deliver(it, alert) for it in targets.names}

    @property
    def _interval_s(self) -> float:
        return min(MAX_INTERVAL_S, max(MIN_INTERVAL_S, self.config().alerts.delay / 4))

    def _step(self) -> float:
        if self._targets.config is not self.config():
            self._configure()
        self._targets.prepare()
        if self._states and (own := self._agree()):
            status = self._current_status()
            for target in own:
                self._update(target, status)
        return self._interval_s

    def _configure(self) -> None:
        self._targets = Targets(self.config())
        for target in self._states.keys() - self._targets.names:
            del self._states[target]
        for target in self._targets.names - self._states.keys():
            self._set(target, self._saved.get(target, Notice()))
            self._schedules[target] = Schedule()

    def _set(self, target: str, last: Notice, error: str = "") -> None:
        self._states[target] = TargetState(last, error, self.reports.started)
        self._states_changed.notify()

    def _agree(self) -> list[str]:
        """Learn what others have sent, and return the targets that this node serves."""
        cluster = self.cluster
        peers = cluster.query_peers(ALERT_STATES).results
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
                self.history.note_alert(time.time(), target, alert.title, is_sent=False)
        else:
            self._set(target, Notice(last.number + 1, time.time(), condition))
            schedule.note_sent(time.monotonic(), event)
            log.info("sent an alert to %s: %s", target, alert.title)
            self.history.note_alert(time.time(), target, alert.title, is_sent=True)

    def _current_status(self) -> dict[str, Any]:
        """A report that hangs or fails, as on a dead system disk, is an alert too."""
        if self._has_status.is_set():
            self._has_status.clear()
            self._group.spawn("status", self._fetch_status)
        return self._status if self._has_status.wait(STATUS_TIMEOUT_S) else self._unknown("it does not respond")

    def _fetch_status(self) -> None:
        self._status = self._unknown("see its log")
        try:
            self._status = encode(self.reports.status_report())
        except errors.P2pfsError as error:
            self._status = self._unknown(str(error))
        finally:
            self._has_status.set()

    def _unknown(self, cause: str) -> dict[str, Any]:
        node = self.cluster.name
        reason = f"{node} cannot determine the status ({cause}); check the disk of its data_dir"
        return {"verdict": "at-risk", "node": node, "reasons": [reason], "advice": []}

    def _load(self) -> dict[str, Notice]:
        catalog = self.catalog
        with contextlib.suppress(errors.P2pfsError):
            return wire.decode_body(dict[str, Notice], (catalog.catalog.get_meta(SAVED_KEY) or "{}").encode())
        return {}

    def _save(self) -> green.Pause:
        catalog = self.catalog
        if (notices := {name: it.last for name, it in self._states.items() if it.last.number}) != self._saved:
            with contextlib.suppress(errors.P2pfsError):  # a full or failing disk is what the alert may be about
                catalog.run(catalog.catalog.set_meta, SAVED_KEY, wire.encode_body(notices).decode())
                self._saved = notices
        pause_s = min(SAVE_INTERVAL_S, self._interval_s)
        return pause_s if notices != self._saved else green.Idle(pause_s)


# --- delivery ------------------------------------------------------------------------------------------
# Delivers an alert to a webhook, in its format, or to the operator's command.

COMMAND = "command"
TIMEOUT_S = 10.0
POLL_S = 0.05
MAX_OUTPUT_BYTES = 200
_PRIORITIES = {"degraded": "high", "at-risk": "urgent", "lost": "urgent"}
_INHERITED = ("PATH", "HOME", "LANG", "TZ")
"""The rest of the node's environment may hold secrets."""


class Targets:
    """The webhooks and the command of one configuration."""

    def __init__(self, config: Config) -> None:
        self.config = config
        self._webhooks = by_unique_name(config.alerts.webhooks)
        self._clients: dict[str, Callable[[Sequence[str]], WebhookClient]] = {}
        self.names = [*self._webhooks, *[COMMAND] * bool(config.alerts.command)]

    def prepare(self) -> None:
        """Load code and certificates now: an alert may be about the disk that they are on."""
        for name in self._webhooks:
            with contextlib.suppress(errors.P2pfsError):  # a delivery tries again, and reports it
                self._client(name, ())

    def deliver(self, name: str, alert: Alert) -> str:
        """Send an alert, and return why that failed, or an empty string."""
        try:
            with green.deadline(TIMEOUT_S, "the delivery"):
                if name == COMMAND:
                    _run(self.config.alerts.command, alert)
                else:
                    body, headers = _request(self._webhooks[name].name, alert)
                    with contextlib.closing(self._client(name, headers)) as client:
                        client.post(body.encode())
        except (errors.P2pfsError, OSError) as error:
            return printable_text(str(error))
        return ""

    def _client(self, name: str, headers: Sequence[str]) -> WebhookClient:
        if name not in self._clients:
            webhook = self._webhooks[name]
            is_tls = webhook.url.lower().startswith("https:")
            context = green.run_once("alert-ca", lambda: tls_context(webhook.ca_file)) if is_tls else None
            self._clients[name] = partial(WebhookClient, webhook.url, self.config.token_of(webhook), context, TIMEOUT_S)
        return self._clients[name](headers or JSON)


def _request(format: str, alert: Alert) -> tuple[str, Sequence[str]]:
    """Return the body, and its headers unless it is JSON."""
    if format == "ntfy":
        priority = _PRIORITIES.get(alert.verdict, "default")
        return alert.text, ("Content-Type: text/plain", f"Title: {alert.title}", f"Priority: {priority}")
    if format == "slack":
        return json.dumps({"text": html.escape(f"{alert.title}\n{alert.text}", quote=False)}), ()
    return json.dumps({"title": alert.title, "message": alert.text, **alert._asdict()}), ()


def _run(command: str, alert: Alert) -> None:
    """`subprocess` would fork, and the child would inherit the locks of other threads."""
    environment = {name: os.environ[name] for name in _INHERITED if name in os.environ}
    environment |= {"ALERT_TITLE": alert.title, "ALERT_VERDICT": alert.verdict, "ALERT_EVENT": alert.event}
    with open(linux.memfd_create("alert"), "w+b") as message, open(linux.memfd_create("errors"), "w+b") as output:
        os.pwrite(message.fileno(), f"{alert.text}\n".encode(), 0)
        green.watch_children()
        pid = os.posix_spawn("/bin/sh", ["sh", "-c", command], environment, setpgroup=0, file_actions=[
            (os.POSIX_SPAWN_DUP2, message.fileno(), 0), (os.POSIX_SPAWN_DUP2, output.fileno(), 2),
            (os.POSIX_SPAWN_OPEN, 1, os.devnull, os.O_WRONLY, 0),
        ], setsigdef=[signal.SIGPIPE])
        if code := _wait(pid):
            said = os.pread(output.fileno(), MAX_OUTPUT_BYTES, 0).decode(errors="replace").split()
            raise errors.Refused(f"exit code {code}: {' '.join(said)}".removesuffix(": "))


def _wait(pid: int) -> int:
    """Return the exit code. A command that outlasts the deadline or the node is killed with its children."""
    try:
        while not (exited := os.waitpid(pid, os.WNOHANG))[0]:
            green.sleep(POLL_S)
    except BaseException:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(pid, signal.SIGKILL)
        raise
    return os.waitstatus_to_exitcode(exited[1])
