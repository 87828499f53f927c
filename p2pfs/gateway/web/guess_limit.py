"""Bounds the wrong secrets that the login form accepts from one client, and for one access key."""

from __future__ import annotations

import contextlib
import ipaddress
from collections.abc import Iterator
from dataclasses import dataclass

from p2pfs import errors
from p2pfs.gateway.common.ttl_cache import TtlCache

WINDOW_S = 300
PER_CLIENT = 10
PER_KEY = 100
"""Higher, so that one client cannot lock the key's owner out."""
MAX_COUNTERS = 50_000


@dataclass(slots=True)
class _Allowance:
    left: int


class GuessLimit:
    """Counts failures in windows of WINDOW_S."""

    def __init__(self) -> None:
        self._allowances: TtlCache[_Allowance] = TtlCache(MAX_COUNTERS)

    @contextlib.contextmanager
    def attempt(self, address: str, access_key: str) -> Iterator[None]:
        """Count an attempt if the block raises IdentityRefused. Raises Busy if there were too many."""
        charged = [self._allowance(f"client {_network(address)}", PER_CLIENT)]
        charged.append(self._allowance(f"key {access_key[:128]}", PER_KEY))
        for it in charged:  # in advance, so that concurrent attempts count too
            it.left -= 1
        try:
            yield
        except errors.IdentityRefused:
            charged.clear()
            raise
        finally:
            for it in charged:
                it.left += 1

    def _allowance(self, name: str, limit: int) -> _Allowance:
        if (allowance := self._allowances.get(name)) is None:
            self._allowances.put(name, allowance := _Allowance(limit), ttl_s=WINDOW_S)
        if allowance.left <= 0:
            raise errors.Busy(f"too many wrong secrets; wait {WINDOW_S // 60} minutes, or log in with a token")
        return allowance


def _network(address: str) -> str:
    """One IPv6 client has a whole /64."""
    try:
        ip = ipaddress.IPv6Address(address)
    except ValueError:
        return address
    return str(ip.ipv4_mapped or ip.packed[:8].hex())
