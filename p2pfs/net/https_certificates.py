"""Derives the certificates of `[gateway] auto_https` from a secret (docs/internals/TRUST.md).

Nothing is random and nothing is stored, so every member, and a restored one, arrives at the same authorities. Their
keys are P-256, since browsers do not accept Ed25519, and have nothing to do with the CA that admits members.

An authority is limited by name constraints (RFC 5280, 4.2.1.10). One vouches for IP addresses and `localhost`, and each
host name has one of its own. A single list of names would change whenever a name is added, for every client.
"""

import datetime
import functools
import hmac
import ipaddress
from collections.abc import Iterable
from typing import NamedTuple

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from p2pfs.net.certificates import CA_NOT_AFTER, CA_NOT_BEFORE, key_usage

KEY_CONTEXT = b"p2pfs authorities for HTTPS, P-256, version 1"
PERIOD_S = 180 * 86400
"""A certificate is replaced after one period, and is valid for two."""
SKEW_S = 7 * 86400
"""It is valid from this long before its period, for clients whose clock is behind."""
LOCALHOST = "localhost"
_ALL_ADDRESSES = [x509.IPAddress(ipaddress.ip_network(it)) for it in ("0.0.0.0/0", "::/0")]
_FOR_SERVERS = x509.ExtendedKeyUsage([ExtendedKeyUsageOID.SERVER_AUTH])


class Scope(NamedTuple):
    """What an authority may vouch for."""

    name: str = ""
    """A host name. Empty: all IP addresses, and `localhost`."""
    has_subdomains: bool = False

    @property
    def constraints(self) -> x509.NameConstraints:
        """The scope as an extension. A name permits its subdomains too, unless they are excluded."""
        if not self.name:
            return x509.NameConstraints([x509.DNSName(LOCALHOST)], None)
        subdomains = [] if self.has_subdomains else [x509.DNSName(f".{self.name}")]
        return x509.NameConstraints([x509.DNSName(self.name)], [*subdomains, *_ALL_ADDRESSES])

    @property
    def host_names(self) -> list[str]:
        """The names in its servers' certificates."""
        return [self.name or LOCALHOST, *[f"*.{self.name}"] * self.has_subdomains]


def authorities_pem(roots: Iterable[bytes], scopes: Iterable[Scope]) -> str:
    """Return the certificates that clients must trust. A root is a key derived for KEY_CONTEXT."""
    scopes = list(scopes)
    return "".join(_pem(_authority(root, scope)[1]) for root in roots for scope in scopes)


@functools.lru_cache(256)
def server_pem(root: bytes, scope: Scope, addresses: tuple[str, ...], period: int) -> str:
    """Return a certificate, its authority's and its key. `period` is the Unix time divided by PERIOD_S."""
    ca_key, ca = _authority(root, scope)
    key = _derive_key(root, "server", *scope, *addresses, period)
    names = [*map(x509.DNSName, scope.host_names), *(x509.IPAddress(ipaddress.ip_address(it)) for it in addresses)]
    times = period * PERIOD_S - SKEW_S, (period + 2) * PERIOD_S
    start, end = (datetime.datetime.fromtimestamp(it, datetime.UTC) for it in times)
    certificate = (
        _builder(key, is_authority=False).subject_name(_name("p2pfs node")).issuer_name(ca.subject)
        .not_valid_before(start).not_valid_after(end)
        .add_extension(x509.SubjectAlternativeName(names), critical=False)
        .add_extension(x509.AuthorityKeyIdentifier.from_issuer_public_key(ca_key.public_key()), critical=False)
        .sign(ca_key, hashes.SHA256(), ecdsa_deterministic=True)
    )
    private = key.private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    )
    return _pem(certificate) + _pem(ca) + private.decode("ascii")


@functools.lru_cache(256)
def _authority(root: bytes, scope: Scope) -> tuple[ec.EllipticCurvePrivateKey, x509.Certificate]:
    key = _derive_key(root, "authority", *scope)
    # Clients look an authority up by its name, and may trust those of several clusters.
    name = _name(f"p2pfs {_key_id(key).digest[:6].hex()} for {scope.name or 'IP addresses'}"[:64])
    return key, (
        _builder(key, is_authority=True).subject_name(name).issuer_name(name)
        .not_valid_before(CA_NOT_BEFORE).not_valid_after(CA_NOT_AFTER)
        .add_extension(scope.constraints, critical=True)
        .sign(key, hashes.SHA256(), ecdsa_deterministic=True)
    )


def _builder(key: ec.EllipticCurvePrivateKey, is_authority: bool) -> x509.CertificateBuilder:
    return (
        x509.CertificateBuilder().public_key(key.public_key()).serial_number(int.from_bytes(_key_id(key).digest[:16]))
        .add_extension(x509.BasicConstraints(ca=is_authority, path_length=0 if is_authority else None), critical=True)
        .add_extension(key_usage(signs_certificates=is_authority), critical=True)
        .add_extension(_FOR_SERVERS, critical=False)
        .add_extension(_key_id(key), critical=False)
    )


def _derive_key(root: bytes, *label: str | int) -> ec.EllipticCurvePrivateKey:
    """255 bits are always below the curve's order."""
    digest = hmac.digest(root, " ".join(map(str, label)).encode(), "sha256")
    return ec.derive_private_key(int.from_bytes(digest) // 2 + 1, ec.SECP256R1())


def _key_id(key: ec.EllipticCurvePrivateKey) -> x509.SubjectKeyIdentifier:
    return x509.SubjectKeyIdentifier.from_public_key(key.public_key())


def _name(common: str) -> x509.Name:
    return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, common)])


def _pem(certificate: x509.Certificate) -> str:
    return certificate.public_bytes(serialization.Encoding.PEM).decode("ascii")
