"""Delivers an alert to a webhook, in its format, or to the operator's command."""

from __future__ import annotations

import contextlib
import json
import os
import signal
from collections.abc import Callable, Sequence
from functools import partial
from typing import TYPE_CHECKING

from p2pfs import errors, green
from p2pfs.base import linux
from p2pfs.config import Config
from p2pfs.config.webhooks import by_unique_name
from p2pfs.disks.disk_report import printable_text
from p2pfs.health.alerts import Alert

if TYPE_CHECKING:
    from p2pfs.net.webhook_client import WebhookClient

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
        from p2pfs.net.webhook_client import JSON, WebhookClient, tls_context  # most nodes never need an HTTP client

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
        import html  # its table of entities takes half a megabyte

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
