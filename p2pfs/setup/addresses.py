"""Builds and checks the addresses at which a new or restored node listens."""

from __future__ import annotations

from p2pfs import errors
from p2pfs.config import value_types
from p2pfs.net.listen import listen_tcp


def with_port(host: str, port: int) -> str:
    """Return HOST:PORT for the value of `--host`. Raises UsageError."""
    host = f"[{host}]" if host.count(":") > 1 and not host.startswith("[") else host
    try:
        value_types.ADDRESS.parse(f"{host}:1")
    except errors.UsageError:
        raise errors.UsageError("--host takes an IP address or a name of this machine, without a port") from None
    return f"{host}:{port}"


def has_host(host: str) -> bool:
    """Return whether this machine can listen at that IP address or name. Raises UsageError, Refused."""
    try:
        listen_tcp(with_port(host, 0))[0].close()
    except errors.Unready:
        return False
    return True
