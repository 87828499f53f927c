"""Determines the client's address and scheme behind reverse proxies (`[gateway] trusted_proxies`)."""

import functools
import logging
import re
from collections.abc import Iterable, Mapping
from ipaddress import IPv4Address, IPv6Address, ip_address, ip_network
from typing import Any

log = logging.getLogger(__name__)

UNKNOWN = ""
"""Stands for an unknown address. It matches no network."""
MAX_HOPS = 16
"""The number of addresses that are read from the end of a forwarding header."""
TLS_VERSION = "p2pfs.tls_version"
"""The WSGI environ key for the client's version of TLS, such as `1.3`. It is empty without TLS, or behind a proxy."""
_CLAIMED = "p2pfs.claimed"
_WITH_PORT = re.compile(r"\[([^\]]*)\](?::[0-9]+)?|([0-9.]+):[0-9]+")
_FOR = re.compile(r'\bfor="?([^";,]{0,100})', re.IGNORECASE)
_FORWARDING = frozenset(("x-forwarded-for", "x-real-ip", "forwarded"))


def source_addresses(environ: Mapping[str, Any]) -> tuple[str, ...]:
    """Return every address that the request may come from, nearly always one. A policy must allow each of them.

    An untrusted peer that sends a forwarding header is either an unlisted proxy or a spoofing client. Checking both
    addresses keeps the proxy's clients from inheriting its address, and gives the spoofing client nothing.
    """
    return (environ.get("REMOTE_ADDR", UNKNOWN), *environ.get(_CLAIMED, ()))


class Proxies:
    """The networks whose `X-Forwarded-For` and `X-Forwarded-Proto` headers are trusted."""

    def __init__(self, networks: Iterable[str] = ()) -> None:
        self._networks = [ip_network(network) for network in networks]
        self._has_warned = False

    def origin(self, peer: str, fields: Mapping[str, str]) -> Mapping[str, str | tuple[str, ...]]:
        """Return the WSGI environ entries that describe the origin of a request with these headers."""
        if self._is_trusted(peer):
            return self._forwarded(peer, fields)
        if _FORWARDING.isdisjoint(fields):
            return {"REMOTE_ADDR": _normalize(peer)}
        self._warn("%s forwards requests but is not in [gateway] trusted_proxies", peer)
        claimed = [
            *(hop for name in ("x-forwarded-for", "x-real-ip") if name in fields for hop in _hops(fields[name])),
            *_FOR.findall(fields.get("forwarded", ""))[-MAX_HOPS:],
        ]
        return {"REMOTE_ADDR": _normalize(peer), _CLAIMED: tuple(dict.fromkeys(map(_normalize, claimed)))}

    def _forwarded(self, peer: str, fields: Mapping[str, str]) -> dict[str, str]:
        hops, scheme = fields.get("x-forwarded-for"), fields.get("x-forwarded-proto")
        if hops is None:
            self._warn("the trusted proxy %s sends no X-Forwarded-For: aws:SourceIp matches no network", peer)
        origin = {"REMOTE_ADDR": UNKNOWN if hops is None else self._client_address(hops)}
        if hops is not None or scheme is not None:  # otherwise keep the scheme of the connection
            is_secure = {it.strip().lower() for it in (scheme or "").split(",")} == {"https"}
            origin["wsgi.url_scheme"] = "https" if is_secure else "http"
            origin[TLS_VERSION] = ""
        return origin

    def _client_address(self, header: str) -> str:
        """Return the rightmost address that is not a trusted proxy. The client controls everything to its left."""
        hops = _hops(header)
        fallback = hops[0] if header.count(",") < MAX_HOPS else UNKNOWN
        return _normalize(next((hop for hop in reversed(hops) if not self._is_trusted(hop)), fallback))

    def _is_trusted(self, text: str) -> bool:
        address = _parse_address(text) if self._networks else None
        return address is not None and any(address in network for network in self._networks)

    def _warn(self, message: str, peer: str) -> None:
        if not self._has_warned:
            self._has_warned = True
            log.warning(message, peer)


def _hops(header: str) -> list[str]:
    return [hop.strip()[:100] for hop in header.rsplit(",", MAX_HOPS)[-MAX_HOPS:]]


@functools.lru_cache(1024)
def _parse_address(text: str) -> IPv4Address | IPv6Address | None:
    """Parse an address, dropping port and zone. IPv4-mapped addresses, as a socket on `::` reports them, become IPv4.
    """
    if match := _WITH_PORT.fullmatch(text):
        text = match[1] or match[2] or ""
    try:
        address = ip_address(text.partition("%")[0])
    except ValueError:
        return None
    return (address.ipv4_mapped or address) if isinstance(address, IPv6Address) else address


@functools.lru_cache(1024)
def _normalize(text: str) -> str:
    address = _parse_address(text)
    return UNKNOWN if address is None else str(address)
