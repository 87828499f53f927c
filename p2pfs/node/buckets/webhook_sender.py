"""Sends pages of events to one webhook, over several connections but in order for each key."""

from __future__ import annotations

import functools
import time
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING

from p2pfs import errors, green
from p2pfs.config import Config
from p2pfs.config.webhooks import DISCARD, Webhook
from p2pfs.core.buckets.event_messages import QueuedEvent
from p2pfs.core.meta.ledger import Row

if TYPE_CHECKING:
    from p2pfs.net.webhook_client import WebhookClient

CONNECTIONS = 4
PAGE_S = 1.0
"""No request starts later than this into a page, so that a slow webhook's progress is recorded too."""


class WebhookSender:
    """The connections to one webhook, for one greenlet at a time."""

    def __init__(self, webhook: Webhook, config: Config) -> None:
        """This reads certificates, so call it in a native thread. Raises ConfigError."""
        self.is_discarding = webhook.url == DISCARD
        self._timeout_s = config.s3.webhook_timeout
        self._clients: list[WebhookClient] = []
        if not self.is_discarding:
            from p2pfs.net import webhook_client  # most nodes never need an HTTP client

            context = webhook_client.tls_context(webhook.ca_file) if webhook.url.lower().startswith("https:") else None
            token = dict(config.webhook_tokens).get(webhook.name)
            self._clients = [
                webhook_client.WebhookClient(webhook.url, token.reveal() if token else "", context, self._timeout_s)
                for _ in range(CONNECTIONS)
            ]
            self._timeout_s += webhook_client.BODY_S  # a late body must not undo the status

    def send(self, rows: Sequence[Row], may_send: Callable[[], bool]) -> tuple[list[Row], str]:
        """Send events while `may_send` allows it. Return those that are done with, and why one failed, if any."""
        if self.is_discarding:
            return list(rows) if may_send() else [], ""
        queues: dict[WebhookClient, list[tuple[Row, QueuedEvent]]] = {}
        for row in rows:
            event = QueuedEvent.parse(row.value or "")
            queues.setdefault(self._clients[hash((event.bucket, event.key)) % CONNECTIONS], []).append((row, event))
        delivered: list[Row] = []
        failures: list[str] = []
        end = time.monotonic() + PAGE_S

        def send_queue(client: WebhookClient) -> None:
            try:
                for row, event in queues[client]:
                    if time.monotonic() > end or not may_send():
                        break
                    with green.deadline(self._timeout_s, "the request"):
                        client.post(event.message(_iso_time))
                    delivered.append(row)
            except (errors.Unreachable, errors.DeadlinePassed) as error:
                failures.append(str(error))

        green.run_all("webhook", [functools.partial(send_queue, client) for client in queues])
        return delivered, failures[0] if failures else ""

    def close(self) -> None:
        """Close the connections. They open again when needed."""
        for client in self._clients:
            client.close()


def _iso_time(at_ms: int) -> str:
    return f"{time.strftime('%Y-%m-%dT%H:%M:%S', time.gmtime(at_ms // 1000))}.{at_ms % 1000:03d}Z"
