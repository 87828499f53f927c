"""Works out the names and addresses at which clients reach this node, for the certificates of `auto_https`."""

import contextlib
import ipaddress
import re
import ssl
from collections.abc import Iterator
from pathlib import Path
from urllib.parse import urlsplit

from p2pfs.access import https_trust
from p2pfs.config import Config, split_address
from p2pfs.config.value_types import is_ip, is_wildcard
from p2pfs.net import https_certificates
from p2pfs.net.https_certificates import LOCALHOST, PERIOD_S, Scope


def authorities(config: Config, roots: tuple[bytes, ...]) -> str:
    """Return what clients must trust, in PEM. It covers every accepted secret, and so outlasts a rotation."""
    return https_certificates.authorities_pem(roots, [Scope(), *_named_scopes(config)])


def link_fragment(config: Config, root: bytes, url: str) -> str:
    """Return the end of a share link at `url`, by which `p2pfs-cli get` recognizes the authority."""
    host = urlsplit(url).hostname
    scope = next((it for it in _named_scopes(config) if it.name == host), Scope())
    certificate = ssl.PEM_cert_to_DER_cert(https_certificates.authorities_pem([root], [scope]))
    return https_trust.FRAGMENT + https_trust.fingerprint(certificate)


def certificates(config: Config, root: bytes, now: float) -> dict[str, str]:
    """Return each chain with its key, by the name that selects it; that for IP addresses by "". Reads /proc."""
    addresses = {it for it in _hosts(config) if is_ip(it) and not ipaddress.ip_address(it).is_unspecified}
    if any(map(is_wildcard, config.http_addresses)):
        addresses |= {"127.0.0.1", "::1", *_machine_addresses()}
    period = int(now // PERIOD_S)
    return {"": https_certificates.server_pem(root, Scope(), tuple(sorted(addresses)), period)} | {
        name: https_certificates.server_pem(root, scope, (), period)
        for scope in _named_scopes(config) for name in scope.host_names
    }


def _hosts(config: Config) -> set[str]:
    addresses = filter(None, (*config.http_addresses, config.node.advertise or config.node.listen))
    urls = filter(None, (config.gateway.share_url, config.oidc.console_url))
    hosts = [*(split_address(it)[0] for it in addresses), *(urlsplit(it).hostname or "" for it in urls)]
    return {it.lower().rstrip(".") for it in (*hosts, *config.gateway.names.split())}


def _named_scopes(config: Config) -> list[Scope]:
    domains = {*config.s3.domains.split(), *config.s3.website_domains.split()}
    return [Scope(it, it in domains) for it in sorted((_hosts(config) | domains) - {LOCALHOST, ""}) if not is_ip(it)]


def _machine_addresses() -> Iterator[str]:
    """getifaddrs(3) needs a netlink socket, which the service's sandbox forbids."""
    with contextlib.suppress(OSError):
        yield from re.findall(r"([\d.]+)\n\s+/32 host LOCAL", Path("/proc/net/fib_trie").read_text(encoding="ascii"))
    with contextlib.suppress(OSError):  # the kernel may lack IPv6
        for line in Path("/proc/net/if_inet6").read_bytes().splitlines():
            address, _, _, _, flags, *_ = line.split()
            ip, is_temporary = ipaddress.IPv6Address(int(address, 16)), int(flags, 16) & 1
            if not ip.is_link_local and not is_temporary:
                yield str(ip)
