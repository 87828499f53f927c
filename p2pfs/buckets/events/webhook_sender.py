"""Sends pages of events to one webhook, over several connections but in order for each key."""

from __future__ import annotations

import functools
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING

from p2pfs import errors, green
from p2pfs.buckets.events.event_messages import QueuedEvent
from p2pfs.config import Config
from p2pfs.config.webhooks import DISCARD, Webhook
from p2pfs.ledger.rows import Row

if TYPE_CHECKING:
    from p2pfs.net.webhook_client import WebhookClient

CONNECTIONS = 4
PAGE_S = 1.0
"""No request starts later than this into a page, so that a slow webhook's progress is recorded too."""


class Pending:
    """An event that waits in the ledger."""

    def __init__(self, row: Row) -> None:
        self.row = row
        self.event = QueuedEvent.parse(row.value or "")
        self.key = hash((self.event.bucket, self.event.key))
        """Events with the same one are sent in order."""


@dataclass
class Sent:
    """What became of a page."""

    delivered: list[Pending]
    reason: str = ""
    """Why an event failed, if any did."""
    is_unreachable: bool = False
    """A request got no response."""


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
            self._clients = [
                webhook_client.WebhookClient(webhook.url, config.token_of(webhook), context, self._timeout_s)
                for _ in range(CONNECTIONS)
            ]
            self._timeout_s += webhook_client.BODY_S  # a late body must not undo the status

    def send(self, page: Sequence[Pending], held: set[int], may_send: Callable[[], bool]) -> Sent:
        """Send the events whose keys are not `held`, while `may_send` allows it. Adds the keys that fail to `held`."""
        if self.is_discarding:
            return Sent(list(page) if may_send() else [])
        from p2pfs.net.webhook_client import NotAccepted

        queues: dict[WebhookClient, list[Pending]] = {}
        for it in page:
            queues.setdefault(self._clients[it.key % CONNECTIONS], []).append(it)
        sent = Sent([])
        end = time.monotonic() + PAGE_S

        def send_queue(client: WebhookClient) -> None:
            for it in queues[client]:
                if it.key in held:
                    continue
                if time.monotonic() > end or not may_send():
                    return
                try:
                    with green.deadline(self._timeout_s, "the request"):
                        client.post(it.event.message(_iso_time))
                    sent.delivered.append(it)
                except (errors.Unreachable, errors.DeadlinePassed) as error:
                    held.add(it.key)
                    sent.reason = str(error)
                    if not isinstance(error, NotAccepted):
                        sent.is_unreachable = True
                        return

        green.run_all("webhook", [functools.partial(send_queue, client) for client in queues])
        return sent

    def close(self) -> None:
        """Close the connections. They open again when needed."""
        for client in self._clients:
            client.close()


def _iso_time(at_ms: int) -> str:
    return f"{time.strftime('%Y-%m-%dT%H:%M:%S', time.gmtime(at_ms // 1000))}.{at_ms % 1000:03d}Z"
