"""Renews the certificates of `auto_https`, picks up others' renewals, and reports certificates that expire.

certbot and cert-manager send no signal.
"""

import logging
import math
import ssl
import time
from collections.abc import Callable, Iterator
from pathlib import Path

from cryptography import x509

from p2pfs import errors, green
from p2pfs.access import auto_https
from p2pfs.access.node_identity import Identity
from p2pfs.config import Config
from p2pfs.formats.problems import Advice, Problem
from p2pfs.net.pem import read_file
from p2pfs.net.tls import load_pem
from p2pfs.net.tls_sockets import isolated
from p2pfs.node.gateway_supervisor import GatewaySupervisor
from p2pfs.worker import Worker

log = logging.getLogger(__name__)

INTERVAL_S = 2.0
MAX_FILE_BYTES = 1024 * 1024
WARNING_S, WARNING_SHARE = 14 * 86400, 0.2
"""A certificate expires soon within the shorter of these. Tools renew one when a third of its lifetime is left."""


class _Files:
    """The certificate, key and any CA of one section. Those in use stay until others can be used."""

    def __init__(self, section: str) -> None:
        self.section = section
        self.contents: list[bytes] = []
        self.validity: dict[Path, tuple[float, float]] = {}
        self.issuers_end = math.inf
        """When the first of the other certificates in the chain expires. Some clients do without it."""
        self.error, self.failures = "", 0

    def read(self, paths: list[Path], activate: Callable[[], None]) -> None:
        """Call `activate` if the files have changed, and fit together."""
        try:
            if (contents := green.run_once("certificates", lambda: _read(paths)) if paths else []) != self.contents:
                validity = green.run_once("certificates", lambda: _check(paths, contents))
                issuers_end = _issuers_end(contents)
                if self.contents and contents:
                    if (invalid := _invalid(validity)) and not _invalid(self.validity):
                        raise errors.ConfigError(f"{invalid[0]} has expired, or is not valid yet")
                    activate()
                    log.info("[%s] tls_cert: the new certificate is in use", self.section)
                self.contents, self.validity, self.issuers_end = contents, validity, issuers_end
            self.failures = 0
        except (errors.P2pfsError, OSError, ValueError) as error:
            self.error, self.failures = str(error), self.failures + 1

    @property
    def is_valid(self) -> bool:
        """Whether there are no files, or a certificate is in use that is valid now."""
        return not _invalid(self.validity) if self.contents else not self.failures

    def faults(self, now: float) -> Iterator[str]:
        if self.failures > bool(self.contents):  # a renewal replaces the files one by one
            kept = ", so it keeps the earlier ones" * bool(self.contents)
            yield f"cannot use the files of [{self.section}] tls_cert and tls_key{kept} ({self.error}); correct them"
        for path, (start, end) in self.validity.items():
            if now < start:
                yield f"has a certificate that is not valid before {_date(start)}; check the clock, or replace {path}"
            elif end - now < min(WARNING_S, WARNING_SHARE * (end - start)):
                when = f"{'expires' if end > now else 'expired'} on {_date(end)}"
                yield f"has a certificate that {when}; replace {path} with a renewed one"
        if self.issuers_end <= now:
            yield (
                f"sends an issuer's certificate that expired on {_date(self.issuers_end)}; put the current chain in "
                f"[{self.section}] tls_cert"
            )


class CertificateWatcher(Worker):
    """Polls the files of `[gateway]` and `[cluster]`, and keeps the gateways' certificates current."""

    def __init__(self, config: Callable[[], Config], identity: Identity, gateways: list[GatewaySupervisor]) -> None:
        """The gateways have their certificate when this returns."""
        super().__init__("certificates")
        self._config, self._identity, self._gateways = config, identity, gateways
        self._https, self._cluster = _Files("gateway"), _Files("cluster")
        self._refreshing = green.Semaphore(1)
        self._reloaded = green.Signal()
        self._look()
        self._add_loop("watch", self._look, INTERVAL_S, [self._reloaded])

    def refresh(self) -> None:
        """Look at the files now, because the configuration has changed."""
        self._look()
        self._reloaded.notify()

    def _look(self) -> green.Pause:
        with self._refreshing:
            gateway, cluster = self._config().gateway, self._config().cluster
            self._https.read([it for it in (gateway.tls_cert, gateway.tls_key) if it], lambda: None)
            pems = self._own_certificates() or {"": _joined(self._https.contents).decode("ascii", "ignore")}
            for it in self._gateways:
                it.use_certificates(pems, self._https.is_valid)
            self._cluster.read([it for it in (cluster.tls_cert, cluster.tls_key, cluster.tls_ca) if it], self._renew)
            for _, end in self._https.validity.values():
                self._identity.expiries["https"] = end
        return INTERVAL_S if gateway.tls_cert or cluster.tls_cert or any(pems.values()) else green.Idle()

    def _own_certificates(self) -> dict[str, str]:
        """They change with the date, the secret, the options and the machine's addresses."""
        config, root, now = self._config(), self._identity.https_roots[0], time.time()
        if not any(map(config.has_auto_https, config.http_addresses)):
            return {}
        return green.run_once("certificates", lambda: auto_https.certificates(config, root, now))

    def _renew(self) -> None:
        config = self._config()
        activate = green.run_once("certificates", lambda: self._identity.prepare(config))
        if config is self._config():  # or else a reload has read the files meanwhile
            activate()

    def problems(self) -> list[Problem]:
        """Return the certificates that expire soon, and files that cannot be used."""
        node = self._config().node.name
        faults = (text for it in (self._https, self._cluster) for text in it.faults(time.time()))
        return [Problem("degraded", f"{node} {text}", (Advice("inspect", node),)) for text in faults]


def _date(at: float) -> str:
    return time.strftime("%F at %R UTC", time.gmtime(at))


def _issuers_end(contents: list[bytes]) -> float:
    issuers = x509.load_pem_x509_certificates(contents[0])[1:] if contents else []
    return min((it.not_valid_after_utc.timestamp() for it in issuers), default=math.inf)


def _read(paths: list[Path]) -> list[bytes]:
    return [read_file(path, MAX_FILE_BYTES) for path in paths]


def _joined(contents: list[bytes]) -> bytes:
    """Return the chain and the key. One file may have both, and strict clients refuse a chain that is sent twice."""
    return b"\n".join(dict.fromkeys(contents[:2]))


def _invalid(validity: dict[Path, tuple[float, float]]) -> list[Path]:
    return [path for path, (start, end) in validity.items() if not start <= time.time() < end]


def _check(paths: list[Path], contents: list[bytes]) -> dict[Path, tuple[float, float]]:
    """Return from and until when the certificate is valid, and the CA that lasts longest."""
    if not paths:
        return {}
    load_pem(isolated(ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)), _joined(contents))
    found = {paths[0]: x509.load_pem_x509_certificate(contents[0])} | {
        path: max(x509.load_pem_x509_certificates(pem), key=lambda it: it.not_valid_after_utc)
        for path, pem in zip(paths[2:], contents[2:], strict=True)
    }
    return {
        path: (it.not_valid_before_utc.timestamp(), it.not_valid_after_utc.timestamp()) for path, it in found.items()
    }
