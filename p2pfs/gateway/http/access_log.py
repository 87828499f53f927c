"""The access log (`[log] access`): a JSON line for each request that a gateway process receives.

The server knows client, status, sizes and times. An application adds what a request meant, under DETAILS.
"""

from __future__ import annotations

import json
import logging
import random
import re
import time
from collections.abc import Mapping
from datetime import UTC, datetime
from typing import Any
from urllib.parse import unquote

from p2pfs.core.auth import sessions, share_links, tokens
from p2pfs.core.auth.principal import Principal
from p2pfs.gateway.http.log_writer import LogWriter

log = logging.getLogger(__name__)

DETAILS = "p2pfs.access"
"""The WSGI environ key for the further fields of each of a request's lines: an iterable, which is read once the
response is made. The first line is the request's own. Empty values are omitted."""
MAX_TEXT_CHARS = 1024
FLUSH_S = 1.0
"""How long a process that stops waits for its last lines to be written."""
_CREDENTIAL = re.compile(
    rf"((?:signature|token|#k|%23k)(?:=|%(?:25)*3d)|{tokens.PREFIX}|{sessions.PREFIX}).*", re.IGNORECASE | re.DOTALL
)
_SHARE_SECRET = re.compile(rf"^(/*{share_links.URL_PREFIX.strip('/')}/+[^/]{{32}})[^/]+", re.IGNORECASE)
"""Unlike `share_links.redacted`, this also covers a mistyped link."""


def redacted(path: str) -> str:
    """Return a decoded path without a share link's secret, or the credentials of a URL that was escaped as a whole."""
    return _SHARE_SECRET.sub(r"\1...", _CREDENTIAL.sub(r"\1...", share_links.redacted(path)))


def caller_fields(principal: Principal) -> dict[str, str]:
    """Return the fields that say who made a request."""
    return {"access_key": principal.access_key, "token_id": principal.id, "user": principal.user}


class AccessLog:
    """Formats requests, and hands the lines to a writer."""

    def __init__(self) -> None:
        self._writer: LogWriter | None = None

    @property
    def is_on(self) -> bool:
        """Whether requests are logged."""
        return self._writer is not None

    def configure(self, target: str) -> None:
        """Write to a file, to standard output (`-`), or nowhere (empty)."""
        if target != (self._writer.target if self._writer else ""):
            self.close(0.0)
            if target:
                self._writer = LogWriter(target, lambda count: _line({"time": _now(), "dropped": count}))

    def close(self, wait_s: float = FLUSH_S) -> None:
        """Write the queued lines, and turn the log off."""
        writer, self._writer = self._writer, None
        if writer is not None:
            writer.close(wait_s)

    def settle(self, environ: dict[str, Any], peer: str, started: float, status: int) -> None:
        """Log all but a request's own line before the response is sent, so that a slow client keeps only that one."""
        lines = _details(environ)
        environ[DETAILS] = lines[:1]
        if lines[1:]:
            self.record(environ | {DETAILS: lines[1:]}, peer, started, status=status)

    def record(self, environ: Mapping[str, Any], peer: str, started: float, **outcome: Any) -> None:
        """Log a request from the address `peer` that began at the monotonic time `started`. It may be malformed."""
        if self._writer is None:
            return
        common = {
            "time": _now(), "request_id": f"{random.getrandbits(64):016X}", "port": int(environ["SERVER_PORT"]),
            "client": environ.get("REMOTE_ADDR") or peer, "method": environ.get("REQUEST_METHOD"), **outcome,
            "duration_ms": round(1000 * (time.monotonic() - started), 1),
        }
        path = redacted(unquote(environ.get("RAW_URI", "").partition("?")[0]))
        for details in _details(environ):
            self._writer.add(_line({**common, "path": path, **details}))


def _details(environ: Mapping[str, Any]) -> list[dict[str, Any]]:
    try:
        return list(environ.get(DETAILS, [{}]))
    except Exception:
        log.exception("cannot describe a request for the access log")
        return [{}]


def _now() -> str:
    return datetime.now(UTC).isoformat(timespec="milliseconds").replace("+00:00", "Z")


def _line(fields: Mapping[str, Any]) -> bytes:
    """Encode as ASCII, so that no name can end a line or control a terminal."""
    shown = {
        name: value[:MAX_TEXT_CHARS] if isinstance(value, str) else value
        for name, value in fields.items() if value not in ("", None)
    }
    return json.dumps(shown, separators=(",", ":")).encode() + b"\n"


ACCESS_LOG = AccessLog()
"""The log of all servers in this process."""
