"""Translates MinIO's `MINIO_NOTIFY_WEBHOOK_*` variables into `[s3] webhooks`."""

from __future__ import annotations

import os
import re
from collections.abc import MutableMapping
from pathlib import Path

from p2pfs import errors
from p2pfs.base import ini
from p2pfs.config import Secret
from p2pfs.config.webhooks import WEBHOOKS, Webhook
from p2pfs.disks.datadir import write_atomically

PREFIX = "MINIO_NOTIFY_WEBHOOK_"
VARIABLE = "P2PFS_S3_WEBHOOKS"
DEFAULT_NAME = "_"
"""MinIO's name for the webhook whose variables have no suffix."""
_ON = ("on", "true", "1", "t", "enabled")


def pop_webhooks(environ: MutableMapping[str, str]) -> dict[Webhook, Secret]:
    """Remove the enabled webhooks from the environment, and return them with their tokens. Raises ConfigError.

    None is taken if our own variable is set.
    """
    def pop(name: str) -> str:
        return ini.unquote(environ.pop(f"{PREFIX}{name}", "").strip(ini.PADDING))

    webhooks = {}
    matches = (re.fullmatch(rf"{PREFIX}ENABLE(_.+)?", name) for name in sorted(environ) if VARIABLE not in environ)
    for suffix in [match[1] or "" for match in matches if match]:
        if pop(f"ENABLE{suffix}").lower() in _ON:
            url = pop(f"ENDPOINT{suffix}").replace(",", "%2C").replace(" ", "%20")
            try:
                webhook = WEBHOOKS.parse(f"{suffix[1:] or DEFAULT_NAME} {url}")[0]
            except errors.UsageError as error:
                raise errors.ConfigError(f"{PREFIX}ENDPOINT{suffix[:80]}: {error}") from None
            webhooks[webhook] = Secret(pop(f"AUTH_TOKEN{suffix}"))
    return webhooks


def configure(webhooks: dict[Webhook, Secret], folder: str, environ: MutableMapping[str, str]) -> None:
    """Write the tokens to files in `folder`, and set our variable. Raises P2pfsError."""
    entries = []
    for webhook, token in webhooks.items():
        path = Path(folder, f"webhook-{webhook.name}.token").absolute()
        if token:
            write_atomically(path, os.fsencode(token.reveal()))
        entries.append(str(webhook._replace(token_file=path if token else None)))
    if entries:
        environ[VARIABLE] = ", ".join(entries)
