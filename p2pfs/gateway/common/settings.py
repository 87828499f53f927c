"""The settings that a node sends to its gateway processes, as a line of JSON at their start and after each change."""

from collections.abc import Sequence
from typing import Any, TypedDict


class OidcSettings(TypedDict, total=False):
    """`[oidc]`, with the rules for this gateway."""

    providers: Sequence[Sequence[Any]]
    """The fields of each `config.oidc.Provider`."""
    rules: Sequence[Sequence[Any]]
    """The fields of each `config.oidc.Rule`."""
    console_url: str


class GatewaySettings(TypedDict):
    """Written by `node/gateway_supervisor.py`. Most fields are options of the same name."""

    section: str
    """What this process serves: `gateway`, `share`, `s3` or `website`."""
    control: str
    siblings: list[int]
    """The descriptors for `Siblings.join`."""
    requests: int
    """How many requests this process may have in progress."""
    spool: dict[str, Any]
    """The fields of `SpoolLimits`."""
    anonymous: str
    names: str
    domains: str
    website_domains: str
    trusted_proxies: list[str]
    key_login: bool
    oidc: OidcSettings
    tls_cert: str
    tls_key: str
    tls_pem: str
    auto_https: dict[str, str]
    """The chain and key for each host name."""
    log_level: str
    log_format: str
    access_log: str
