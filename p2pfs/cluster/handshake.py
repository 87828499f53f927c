"""Implements the HELLO handshake, in which both ends of a connection between members identify themselves."""

from __future__ import annotations

import re
import secrets
import time
from collections.abc import Callable
from typing import Annotated, NamedTuple

from p2pfs import errors
from p2pfs.cluster.swim.member import MemberId, ShortText
from p2pfs.formats.json_records import between, decode, matches
from p2pfs.net.client_connection import Connection
from p2pfs.protocol import wire

MAX_TIME_MS = 2**53 - 1
"""The largest integer that every JSON parser represents exactly; later than any real clock."""
_INSTANCE = re.compile(r"[0-9a-f]{16}")


class Caller(NamedTuple):
    """The identity that this node presents in HELLO."""

    id: str
    name: str
    instance: str


def new_instance(now: float) -> str:
    """Return an instance ID of 16 hex digits that sorts by start time: 11 of milliseconds and 5 random ones."""
    return f"{int(now * 1000):011x}"[-11:] + secrets.token_hex(3)[:5]


class Hello(NamedTuple):
    """A parsed HELLO response."""

    id: MemberId
    instance: Annotated[str, matches(_INSTANCE, "16 hex digits")]
    time_ms: Annotated[int, between(0, MAX_TIME_MS)]
    name: ShortText
    runs: bool = False
    """Whether it knows TAKES and STOW, as every node since release 0.9.0 does."""


def hello(connection: Connection, caller: Caller, check: Callable[[Hello], None]) -> Hello:
    """Send HELLO and return the response, unless `check` raises.

    Closes the connection on failure. Raises IdentityRefused, ProtocolError.
    """
    try:
        body = connection.request("HELLO", wire.VERSION, caller.id, caller.instance, int(time.time() * 1000))
        response = parse_hello(body)
        check(response)
        return response
    except BaseException:
        connection.close()
        raise


def parse_hello(body: bytes) -> Hello:
    """Parse and validate a HELLO response. Raises ProtocolError."""
    response = wire.parse_json(body, dict)
    if response.get("version") != wire.VERSION:
        raise errors.ProtocolError(f"it speaks {str(response.get('version'))[:40]!r}, this node {wire.VERSION}")
    return decode(Hello, response)
