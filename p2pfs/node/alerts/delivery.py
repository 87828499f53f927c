"""Delivers an alert to a webhook, in its format, or to the operator's command."""

from __future__ import annotations

import contextlib
import html
import json
import os
import signal

from p2pfs import errors, green
from p2pfs.config import Config
from p2pfs.config.webhooks import Webhook
from p2pfs.core.disk_report import printable_text
from p2pfs.core.status.alerts import Alert

COMMAND = "command"
TIMEOUT_S = 10.0
POLL_S = 0.05
MAX_OUTPUT_BYTES = 200
_PRIORITIES = {"degraded": "high", "at-risk": "urgent", "lost": "urgent"}
_INHERITED = ("PATH", "HOME", "LANG", "TZ")
"""The rest of the node's environment may hold secrets."""


def targets(config: Config) -> list[str]:
    """Return the names of the configured targets."""
    return [*(it.name for it in config.alerts.webhooks), *[COMMAND] * bool(config.alerts.command)]


def deliver(config: Config, target: str, alert: Alert) -> str:
    """Send an alert, and return why that failed, or an empty string."""
    try:
        with green.deadline(TIMEOUT_S, "the delivery"):
            if target == COMMAND:
                _run(config.alerts.command, alert)
            else:
                _post(config, next(it for it in config.alerts.webhooks if it.name == target), alert)
    except (errors.P2pfsError, OSError) as error:
        return printable_text(str(error))
    return ""


def _post(config: Config, webhook: Webhook, alert: Alert) -> None:
    from p2pfs.net.webhook_client import JSON, WebhookClient, tls_context  # most nodes never need an HTTP client

    headers = JSON
    if webhook.name == "ntfy":
        priority = _PRIORITIES.get(alert.verdict, "default")
        body, headers = alert.text, ("Content-Type: text/plain", f"Title: {alert.title}", f"Priority: {priority}")
    elif webhook.name == "slack":
        body = json.dumps({"text": html.escape(f"{alert.title}\n{alert.text}", quote=False)})
    else:
        body = json.dumps({"title": alert.title, "message": alert.text, **alert._asdict()})
    is_tls = webhook.url.lower().startswith("https:")
    context = green.run_once("alert-ca", lambda: tls_context(webhook.ca_file)) if is_tls else None
    client = WebhookClient(webhook.url, config.token_of(webhook), context, TIMEOUT_S, headers)
    with contextlib.closing(client):
        client.post(body.encode())


def _run(command: str, alert: Alert) -> None:
    """`subprocess` would fork, and the child would inherit the locks of other threads."""
    environment = {name: os.environ[name] for name in _INHERITED if name in os.environ}
    environment |= {"ALERT_TITLE": alert.title, "ALERT_VERDICT": alert.verdict, "ALERT_EVENT": alert.event}
    with open(os.memfd_create("alert"), "w+b") as message, open(os.memfd_create("errors"), "w+b") as output:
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
