"""Manages this node's identity: its key, its certificate from the cluster CA, and the TLS contexts built from them.

A node with no configured secret generates one (`own-secret` in its data directory). It is then a single-node cluster on
loopback, which no other node can join and no other user of the machine can connect to.
"""

import contextlib
import datetime
import logging
import os
import re
import shlex
import ssl
from collections.abc import Callable, Iterable
from pathlib import Path

from p2pfs import errors
from p2pfs.access import tokens
from p2pfs.access.fallback_secret import load_own_secret
from p2pfs.base.secret_permissions import require_private
from p2pfs.config import Config, spellings
from p2pfs.config.value_types import Secret
from p2pfs.disks.datadir import is_data_dir, write_atomically
from p2pfs.disks.set.registry import has_marker
from p2pfs.metadata_copy.disk_copy import FOLDER, read_manifests
from p2pfs.metadata_copy.restore import is_unused, stored_file, used_disks
from p2pfs.net import certificates, https_certificates, tls
from p2pfs.net.certificates import Authority, Key, PublicKey
from p2pfs.net.pem import read_file
from p2pfs.protocol import rights
from p2pfs.protocol.limits import Limit

log = logging.getLogger(__name__)

KEY_FILE = "identity.pem"
CLUSTER_FILE = "cluster"
"""The file that records which cluster a data directory belongs to."""
ENCRYPTION_CONTEXT = b"p2pfs secrets of the ledger, version 1"
_KEY_ID = re.compile(rb"^id: (\w+)$", re.MULTILINE)
"""Follows a key's PEM block. Any 32 bytes are a valid key, so without it a damaged key would be another node's."""


def check_data_dir(config: Config) -> None:
    """Before writing to the data directory, raise Unready if it should hold this node's data but does not."""
    node = config.node
    service_dir = os.environ.get("STATE_DIRECTORY", node.data_dir)  # systemd.exec(5)
    if is_data_dir(service_dir) and os.path.realpath(service_dir) != os.path.realpath(node.data_dir):
        log.warning(
            "%s holds the data of a node, too; this one uses %s, as [node] data_dir says", service_dir, node.data_dir
        )
    if is_data_dir(node.data_dir):
        return
    check_disks_unused(config)
    if node.id:
        raise errors.Unready(
            f"{node.data_dir} holds no data, but should hold that of node {node.id}: is its disk mounted? To start a "
            "new node there, remove `id` from [node] in the configuration"
        )
    log.info("%s holds no data: creating a new node there", node.data_dir)


def check_disks_unused(config: Config) -> None:
    """Raise Unready if a new node would be created although the listed disks belong to an existing one.

    Raises Refused if `data_dir` is itself such a disk.
    """
    data_dir, storage = config.node.data_dir, config.storage
    if not is_data_dir(data_dir) and has_marker(str(data_dir)):
        raise errors.Refused(
            f"{data_dir} is a disk of a node, not its data directory: list it in [storage] disks, and set [node] "
            "data_dir to another directory"
        )
    if is_unused(data_dir) and (disks := used_disks([str(it) for it in storage.disks], storage.disk_timeout)):
        command = shlex.join(["p2pfs-node", "restore", f"--data={data_dir}", *disks])
        raise errors.Unready(
            f"{data_dir} holds no data, but {disks[0]} is the disk of an existing node: is the disk of data_dir "
            f"mounted? If it is lost, `{command}` rebuilds it from the disks, best with --kit=FILE; so does "
            "`p2pfs-node restore -c FILE` if you have its configuration. For a new node, list other directories in "
            "[storage] disks"
        )


def warn_if_id_unset(config: Config, id: str) -> None:
    """Warn if `[node] id` is unset, as in older configurations: an unmounted disk would look like a new node."""
    folder = config.node.data_dir
    if not config.node.id and os.stat(folder).st_dev != os.stat("/").st_dev:
        log.warning(
            "%s is on a separate disk: set `id = %s` under [node] in the configuration, or a new node "
            "will start there when that disk is not mounted", folder, id,
        )


class Identity:
    """The node's key, certificate and TLS contexts. Secrets are rotated by calling `prepare` with the new ones."""

    def __init__(self, data_dir: Path, config: Config, guest_lookup: tls.GuestLookup | None = None) -> None:
        """`guest_lookup` looks up the TLS context for an invited node.

        Raises ConfigError, or Refused if the directory belongs to another cluster.
        """
        self._data_dir = data_dir
        self._guest_lookup = guest_lookup
        self.id = ""
        self.prepare(config)()

    def prepare(self, config: Config) -> Callable[[], None]:
        """Issue a new certificate and build new contexts, using disk I/O. Returns a function that activates them.

        Open connections are not affected; see `rejection_reason`.
        """
        cluster = config.cluster
        authorities: list[Authority] = []
        if cluster.tls_ca is not None:
            files = str(cluster.tls_ca), str(cluster.tls_cert), str(cluster.tls_key)
            id = self._read_id(files[1])
            if self.id not in ("", id):
                raise errors.ConfigError(f"{files[1]} has another key, and so another id: renew it with the old key")
        else:
            secrets = [secret.reveal() for secret in config.secrets] or [load_own_secret(self._data_dir)]
            authorities = [certificates.derive_authority(secret) for secret in secrets]
            # A cluster that started with another spelling of its secret, such as in quotes, keeps that spelling,
            # because older members know no other.
            if len(secrets) > 1 and spellings(config.secrets[1]) == config.secrets[:2]:
                authorities[:2] = sorted(authorities[:2], key=lambda one: one.fingerprint != self._known_cluster())
            self._check_cluster(authorities, is_standalone=not config.secrets)
            files, id = self._issue(authorities, config)
        if config.node.id not in ("", id):
            raise errors.Refused(
                f"{self._data_dir} belongs to node {id}, but [node] id is {config.node.id}: is another disk mounted "
                "there? If it is the right one, write its id there, or remove the line"
            )
        expiry = _read_expiry(files[1])
        server, client = tls.server_context(*files, self._guest_lookup), tls.client_context(*files)
        # With an operator's own CA the members share no secret, so a token is valid only on this node.
        token_cas = authorities or [certificates.derive_authority(load_own_secret(self._data_dir))]
        token_keys = tuple(certificates.derive_key(authority, tokens.KEY_CONTEXT) for authority in token_cas)
        https_roots = tuple(certificates.derive_key(it, https_certificates.KEY_CONTEXT) for it in token_cas)
        encryption_keys = tuple(certificates.derive_key(authority, ENCRYPTION_CONTEXT) for authority in authorities)
        if config.secrets:
            self._record_cluster(authorities[0])

        def activate() -> None:
            self.id, self._server, self._client, self._authorities = id, server, client, authorities
            self.clusters = tuple(authority.fingerprint for authority in authorities) if config.secrets else ()
            """Fingerprints of the CAs derived from the configured secrets. The first one issues our certificate."""
            self.expiries = {} if expiry is None else {"cluster": expiry}
            """Expiry of the certificates in use, as Unix time: `cluster`, and `https` from `CertificateWatcher`."""
            self.token_keys = token_keys
            """Keys that verify tokens (`access/tokens.py`). The first one signs new tokens."""
            self.https_roots = https_roots
            """Keys from which the authorities of `auto_https` are derived. The first one is in use."""
            self.encryption_keys = encryption_keys
            """Keys for data that only members may read. The first one encrypts. Empty with an operator's CA."""
            self.issuers = frozenset(authority.name for authority in authorities) if authorities else None
            """Names of the accepted CAs, or None for an operator's CA, which only TLS checks."""

        return activate

    def rejection_reason(self, remote: tls.PeerIdentity) -> str | None:
        """Return a reason if the CA that signed the party's certificate is no longer accepted, otherwise None.

        Invited nodes are exempt, because their access is limited in time.
        """
        if self.issuers is None or remote.kind in ("local", "guest") or remote.issuer in self.issuers:
            return None
        return "the secret behind its certificate is not accepted any more"

    def issue_client(
        self, key: PublicKey, name: str, role: str | Limit, now: datetime.datetime, end: datetime.datetime
    ) -> tuple[bytes, bytes]:
        """Return a client certificate and the CAs it must trust. Raises Refused if the nodes do not hold the CA."""
        if not self._authorities:
            subject = f"/OU={'/OU='.join(certificates.units_for(role))}/CN={rights.CLIENT}/UID={name}"
            raise errors.Refused(
                "this cluster uses your own certificate authority, which the nodes do not hold; issue the certificate "
                f"there, with the role in its subject and extendedKeyUsage=clientAuth: openssl req -subj '{subject}'"
            )
        certificate = certificates.issue_client(self._authorities[0], key, name, role, now, end)
        return certificate, _pem(self._authorities)

    def server_context(self) -> ssl.SSLContext:
        """Return the TLS context for accepting connections."""
        return self._server

    def client_context(self) -> ssl.SSLContext:
        """Return the TLS context for connecting to members."""
        return self._client

    @staticmethod
    def _read_id(path: str) -> str:
        try:
            bearer = certificates.read_pem(read_file(path))
        except (OSError, ValueError) as error:
            raise errors.ConfigError(f"[cluster] tls_cert: {path} is no certificate: {error}") from None
        if bearer.rights is not None:
            raise errors.ConfigError(f"[cluster] tls_cert: {path} is a client's certificate; {tls.NODE_CERT_HINT}")
        return bearer.id

    def _issue(self, authorities: list[Authority], config: Config) -> tuple[tuple[str, str, str], str]:
        """Write the node's TLS files to `tls/` and a local client's to `client/`. Returns the node's paths and ID."""
        ca = _pem(authorities)
        now = datetime.datetime.now(datetime.UTC)
        key_path = self._data_dir / KEY_FILE
        key = self._load_or_create_key(key_path, lambda: _damaged_key_remedy(config))
        id = _node_id(key)
        folder = self._make_dir("tls")
        _rewrite(folder / "ca.pem", ca)
        _rewrite(folder / "cert.pem", certificates.issue(authorities[0], key, id, now))
        client = self._make_dir("client")
        client_key = self._load_or_create_key(client / "key.pem", lambda: "remove it")
        _rewrite(client / "ca.pem", ca)
        end = now + datetime.timedelta(days=certificates.LIFETIME_DAYS)
        _rewrite(client / "cert.pem", certificates.issue_client(
            authorities[0], client_key.public_key(), "local", "admin", now, end
        ))
        return (str(folder / "ca.pem"), str(folder / "cert.pem"), str(key_path)), id

    def _make_dir(self, name: str) -> Path:
        folder = self._data_dir / name
        folder.mkdir(mode=0o700, exist_ok=True)
        return folder

    @staticmethod
    def _load_or_create_key(path: Path, remedy: Callable[[], str]) -> Key:
        if not path.exists():
            pem = certificates.new_key()
            write_atomically(path, pem + b"id: %s\n" % _node_id(certificates.load_key(pem)).encode("ascii"))
        require_private(path, "a private key")
        pem = path.read_bytes()
        try:
            key = certificates.load_key(pem)
            if (recorded := _KEY_ID.search(pem)) and recorded[1] != _node_id(key).encode("ascii"):
                raise ValueError("it does not match the id in its last line")
        except ValueError as error:
            raise errors.Refused(f"{path} is not an Ed25519 private key ({error}); {remedy()}") from None
        return key

    def _check_cluster(self, authorities: list[Authority], is_standalone: bool) -> None:
        """Refuse a data directory that belongs to another cluster: its blocks and pins would be mixed into ours."""
        known = self._known_cluster()
        if known and is_standalone:
            raise errors.Refused(
                f"{self._data_dir} belongs to a cluster, and no secret is configured; set [cluster] secret_file"
            )
        if known and known not in [authority.fingerprint for authority in authorities]:
            raise errors.Refused(
                f"{self._data_dir} belongs to another cluster: its secret is not among those configured. Set the right "
                f"secret, or another [node] data_dir; to move the node to this cluster for good, or if that file is "
                f"damaged, remove {self._data_dir / CLUSTER_FILE}"
            )

    def _known_cluster(self) -> str:
        path = self._data_dir / CLUSTER_FILE
        return path.read_text(encoding="ascii", errors="replace").strip() if path.exists() else ""

    def _record_cluster(self, authority: Authority) -> None:
        """Record the cluster in the data directory. A standalone node has no such record, so it may join any."""
        if self._known_cluster() != authority.fingerprint:
            write_atomically(self._data_dir / CLUSTER_FILE, f"{authority.fingerprint}\n".encode("ascii"))
            log.info("this node belongs to the cluster %s", authority.fingerprint[:16])


def new_node_remedy(config: Config) -> str:
    """Return how to give up this identity, without giving up the blocks on its disks."""
    remedy = f"to become a new node, remove {config.node.data_dir / KEY_FILE}, and [node] id from the configuration"
    if config.storage.disks:
        remedy += ". Its disks are then another node's: keep them, list new ones, and run `p2pfs-cli disk recover`"
    return remedy


def _damaged_key_remedy(config: Config) -> str:
    for disk in used_disks([str(it) for it in config.storage.disks], config.storage.disk_timeout):
        for manifest in read_manifests(disk).values():
            with contextlib.suppress(ValueError):
                if _node_id(certificates.load_key(stored_file([(disk, manifest)], KEY_FILE))) == manifest.node:
                    copy = os.path.join(disk, FOLDER, manifest.files[KEY_FILE].file)
                    command = shlex.join(["cp", copy, str(config.node.data_dir / KEY_FILE)])
                    return f"`{command}` puts back the key of the node {manifest.node}, which its disks belong to"
    return f"restore it; or, {new_node_remedy(config)}"


def _node_id(key: Key) -> str:
    return certificates.node_id_of(certificates.public_bytes(key))


def _read_expiry(path: str | Path) -> float | None:
    try:
        return certificates.read_pem(read_file(path)).expires
    except (OSError, ValueError):
        return None  # the code that uses the certificate reports the error


def _pem(authorities: list[Authority]) -> bytes:
    return b"".join(authority.pem for authority in authorities)


def _rewrite(path: Path, pem: bytes) -> None:
    """Write a file that can be regenerated at any time. If the disk is full, keep the existing one."""
    try:
        write_atomically(path, pem)
    except errors.NoSpace as error:
        if not path.exists():
            raise
        log.warning("%s was not updated: %s", path, error)


def encryption_keys_of(secrets: Iterable[str]) -> list[bytes]:
    """Return `Identity.encryption_keys` for another cluster's secrets, without trusting its certificates."""
    authorities = (certificates.derive_authority(it.reveal()) for text in secrets for it in spellings(Secret(text)))
    return [certificates.derive_key(authority, ENCRYPTION_CONTEXT) for authority in authorities]
