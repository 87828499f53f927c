"""Derives the cluster's certificate authority (CA) from its secret, and issues and parses X.509 certificates.

Every node derives the same CA: an Ed25519 key from the secret by HKDF-SHA256 (RFC 5869), and a certificate with fixed
names, serial number and dates. That certificate is byte-identical everywhere, because Ed25519 signatures are
deterministic.

The id of a node or client is the hash of its public key, whichever certificate holds that key. A client's role is an
organizational unit of the subject, such as `p2pfs-read`, so any CA can issue such certificates.

An invitation token is also a secret. Its CA authenticates the inviting node and the guest to each other.
"""

import base64
import datetime
import hashlib
from typing import NamedTuple

from cryptography import x509
from cryptography.exceptions import InternalError, UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey, Ed25519PublicKey
from cryptography.hazmat.primitives.kdf.hkdf import HKDF
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from p2pfs import errors
from p2pfs.protocol import rights
from p2pfs.protocol.limits import Limit
from p2pfs.protocol.rights import Right

Key = Ed25519PrivateKey
PublicKey = Ed25519PublicKey
MAX_CSR_BYTES = 4096
"""The largest certificate signing request, in bytes."""
LIFETIME_DAYS = 3650
"""A certificate's lifetime. It is reissued at each start, and a new secret is what ends a membership."""
CA_NOT_BEFORE = datetime.datetime(2025, 1, 1, tzinfo=datetime.UTC)
_PARSE_ERRORS = (
    InternalError, TypeError, UnsupportedAlgorithm, x509.DuplicateExtension, x509.InvalidVersion,
    x509.UnsupportedGeneralNameType,
)
"""What `cryptography` raises for unusable input, besides ValueError. TypeError also means a missing password."""
CA_NOT_AFTER = datetime.datetime(2125, 1, 1, tzinfo=datetime.UTC)


class Purpose(NamedTuple):
    """The use of a secret. The same secret yields a different CA for each purpose."""

    title: str
    """The first word of the CA's common name."""
    info: bytes
    """The `info` parameter of HKDF."""


CLUSTER = Purpose("cluster", b"p2pfs cluster authority, Ed25519, version 1")
INVITATION = Purpose("invitation", b"p2pfs invitation authority, Ed25519, version 1")


class Authority(NamedTuple):
    """The certificate authority of a cluster, or of an invitation."""

    key: Key
    certificate: x509.Certificate

    @property
    def pem(self) -> bytes:
        """The CA's public certificate in PEM format."""
        return self.certificate.public_bytes(serialization.Encoding.PEM)

    @property
    def fingerprint(self) -> str:
        """The certificate's SHA-256 in hex, which identifies the cluster."""
        return self.certificate.fingerprint(hashes.SHA256()).hex()

    @property
    def name(self) -> str:
        """The CA's subject, which `read` returns as the issuer of its certificates."""
        return self.certificate.subject.rfc4514_string()

    @property
    def id(self) -> str:
        """The hash of the CA's key, which is also part of its name. It serves as an invitation's id."""
        return node_id_of(public_bytes(self.key))


def _name(common: str, *extra: x509.NameAttribute[str]) -> x509.Name:
    return x509.Name([
        x509.NameAttribute(NameOID.ORGANIZATION_NAME, "p2pfs"), *extra, x509.NameAttribute(NameOID.COMMON_NAME, common),
    ])


def derive_authority(secret: str, purpose: Purpose = CLUSTER) -> Authority:
    """Derive a CA deterministically from a secret."""
    seed = HKDF(algorithm=hashes.SHA256(), length=32, salt=None, info=purpose.info).derive(secret.encode("utf-8"))
    key = Ed25519PrivateKey.from_private_bytes(seed)
    # The subject includes the key's hash, because OpenSSL looks up CAs by name and there are two during a rotation.
    name = _name(f"{purpose.title} {node_id_of(public_bytes(key))}")
    certificate = (
        x509.CertificateBuilder()
        .subject_name(name).issuer_name(name).public_key(key.public_key()).serial_number(1)
        .not_valid_before(CA_NOT_BEFORE).not_valid_after(CA_NOT_AFTER)
        .add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
        .add_extension(key_usage(signs_certificates=True), critical=True)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
        .sign(key, None)
    )
    return Authority(key, certificate)


def derive_key(authority: Authority, purpose: bytes) -> bytes:
    """Derive a 32-byte key for `purpose`, known only to the holders of the CA's secret."""
    return HKDF(algorithm=hashes.SHA256(), length=32, salt=None, info=purpose).derive(
        authority.key.private_bytes_raw()
    )


def key_usage(signs_certificates: bool) -> x509.KeyUsage:
    """Return the extension for a CA's key, or for one that signs handshakes."""
    return x509.KeyUsage(
        digital_signature=not signs_certificates, key_cert_sign=signs_certificates, crl_sign=False,
        content_commitment=False, key_encipherment=False, data_encipherment=False, key_agreement=False,
        encipher_only=False, decipher_only=False,
    )


def new_key() -> bytes:
    """Generate an Ed25519 private key as unencrypted PKCS #8 PEM."""
    return Ed25519PrivateKey.generate().private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    )


def load_key(pem: bytes) -> Key:
    """Parse a key from `new_key`. Raises ValueError."""
    try:
        key = serialization.load_pem_private_key(pem, None)
    except _PARSE_ERRORS as error:
        raise ValueError(f"it cannot be read: {str(error)[:80]}") from None
    if not isinstance(key, Ed25519PrivateKey):
        raise ValueError("not an Ed25519 key")
    return key


def public_bytes(key: Key) -> bytes:
    """Return the public key as a DER SubjectPublicKeyInfo."""
    return key.public_key().public_bytes(
        serialization.Encoding.DER, serialization.PublicFormat.SubjectPublicKeyInfo
    )


def node_id_of(public_key: bytes) -> str:
    """Return the node id of a SubjectPublicKeyInfo: the first 20 bytes of its SHA-256, as 32 base32 characters."""
    return base64.b32encode(hashlib.sha256(public_key).digest()[:20]).decode("ascii").lower()


def issue(authority: Authority, key: Key, common_name: str, now: datetime.datetime, days: int = LIFETIME_DAYS) -> bytes:
    """Issue a member certificate (PEM), valid from a day before `now` to allow for clock skew."""
    usages = [ExtendedKeyUsageOID.CLIENT_AUTH, ExtendedKeyUsageOID.SERVER_AUTH]
    end = now + datetime.timedelta(days=days)
    return _issue(authority, key.public_key(), _name(common_name), usages, now, end)


def issue_client(
    authority: Authority, key: PublicKey, name: str, role: str | Limit, now: datetime.datetime, end: datetime.datetime
) -> bytes:
    """Issue a client certificate (PEM), valid from a day before `now`. TLS rejects it as a server certificate."""
    units = (x509.NameAttribute(NameOID.ORGANIZATIONAL_UNIT_NAME, it) for it in units_for(role))
    subject = _name(rights.CLIENT, *units, x509.NameAttribute(NameOID.USER_ID, name))
    return _issue(authority, key, subject, [ExtendedKeyUsageOID.CLIENT_AUTH], now, end)


def units_for(role: str | Limit) -> list[str]:
    """Return a client's organizational units. Those of a limit are no roles, and give no rights by themselves."""
    return [rights.ROLE_PREFIX + it for it in ([role] if isinstance(role, str) else role.words())]


def _limit_in(units: list[str]) -> Limit | None:
    """Return the limit that units give. With a role beside it, or a fault in it, the client has neither."""
    roles = [it for it in units if rights.names_role(it)]
    try:
        return Limit.from_words([it.removeprefix(rights.ROLE_PREFIX) for it in roles]) if roles else None
    except errors.UsageError:
        return None


def _issue(
    authority: Authority, key: PublicKey, subject: x509.Name, usages: list[x509.ObjectIdentifier],
    now: datetime.datetime, end: datetime.datetime,
) -> bytes:
    certificate = (
        x509.CertificateBuilder()
        .subject_name(subject).issuer_name(authority.certificate.subject)
        .public_key(key).serial_number(x509.random_serial_number())
        .not_valid_before(now - datetime.timedelta(days=1)).not_valid_after(end)
        .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
        .add_extension(key_usage(signs_certificates=False), critical=True)
        .add_extension(x509.ExtendedKeyUsage(usages), critical=False)
        .add_extension(
            x509.AuthorityKeyIdentifier.from_issuer_public_key(authority.key.public_key()), critical=False
        )
        .sign(authority.key, None)
    )
    return certificate.public_bytes(serialization.Encoding.PEM)


def make_csr(key: Key) -> bytes:
    """Create a signing request (PKCS #10, PEM) that proves possession of the key. The issuer sets the subject."""
    csr = x509.CertificateSigningRequestBuilder().subject_name(x509.Name([])).sign(key, None)
    return csr.public_bytes(serialization.Encoding.PEM)


def verify_csr(pem: bytes) -> PublicKey:
    """Verify a signing request and return its public key. Raises ValueError for any invalid input."""
    if len(pem) > MAX_CSR_BYTES:
        raise ValueError(f"it has {len(pem)} bytes, at most {MAX_CSR_BYTES}")
    try:
        csr = x509.load_pem_x509_csr(pem)
        key = csr.public_key()
        is_signed = csr.is_signature_valid
    except _PARSE_ERRORS as error:
        raise ValueError(f"its type is unknown: {str(error)[:80]}") from None
    if not isinstance(key, PublicKey):
        raise ValueError("its key is not an Ed25519 key")
    if not is_signed:
        raise ValueError("it is not signed with the key that it names")
    return key


class CertInfo(NamedTuple):
    """The identity and rights of a certificate's holder."""

    id: str
    name: str
    """A client's user id or a member's common name: the first if there are several, empty if none."""
    rights: Right | None
    """A client's rights, or None for a member."""
    issuer: str
    """The name of the issuing CA (RFC 4514)."""
    expires: float
    """The certificate's expiry as Unix time."""
    limit: Limit | None = None


def read(der: bytes) -> CertInfo:
    """Parse a certificate that TLS has verified. Raises ValueError.

    Members act as servers, so a certificate that is not valid for servers belongs to a client, whatever its name.
    """
    try:
        certificate = x509.load_der_x509_certificate(der)
        public = certificate.public_key().public_bytes(
            serialization.Encoding.DER, serialization.PublicFormat.SubjectPublicKeyInfo
        )
        subject, issuer = certificate.subject, certificate.issuer.rfc4514_string()
        expires = certificate.not_valid_after_utc.timestamp()
        allows_server_auth = _allows_server_auth(certificate)
    except _PARSE_ERRORS as error:
        raise ValueError(f"unknown version, key type or name type: {str(error)[:80]}") from None
    names = _values(subject, NameOID.COMMON_NAME)
    limit = _limit_in(units := _values(subject, NameOID.ORGANIZATIONAL_UNIT_NAME))
    allowed = rights.for_subject(names, units) if limit is None else limit.rights
    if allowed is None and not allows_server_auth:
        allowed = rights.ROLES["read"]
    own_names = names if allowed is None else _values(subject, NameOID.USER_ID)
    return CertInfo(node_id_of(public), "".join(own_names[:1]), allowed, issuer, expires, limit)


def _allows_server_auth(certificate: x509.Certificate) -> bool:
    try:
        usages = certificate.extensions.get_extension_for_class(x509.ExtendedKeyUsage).value
    except (ValueError, x509.ExtensionNotFound, *_PARSE_ERRORS):
        return True  # the usage is absent or unreadable, so the names decide
    return ExtendedKeyUsageOID.SERVER_AUTH in usages or ExtendedKeyUsageOID.ANY_EXTENDED_KEY_USAGE in usages


def _values(subject: x509.Name, oid: x509.ObjectIdentifier) -> list[str]:
    return [str(name.value) for name in subject.get_attributes_for_oid(oid)]


def read_pem(pem: bytes) -> CertInfo:
    """Like `read`, for the first certificate in a PEM file. Raises ValueError."""
    return read(x509.load_pem_x509_certificate(pem).public_bytes(serialization.Encoding.DER))
