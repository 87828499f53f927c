"""Who this node is: its key, its certificate under the cluster's authority, and the TLS contexts made of them.

Without a secret in the configuration a node makes one of its own (`own-secret` in its data directory): it is then a
cluster of one, on loopback, that no other node can join and no other user of the machine can talk to.
"""

from __future__ import annotations

import datetime
import logging
import os
import re
import ssl
from collections.abc import Callable
from pathlib import Path

from p2pfs import errors
from p2pfs.config import Config, spellings
from p2pfs.core.auth import rights, tokens
from p2pfs.net import certificates, tls
from p2pfs.net.certificates import Authority, Key, PublicKey
from p2pfs.node.members.generated_secret import load_own_secret
from p2pfs.secret_files import require_private
from p2pfs.store.datadir import is_data_dir, write_atomically

log = logging.getLogger(__name__)

KEY = "identity.pem"
CLUSTER = "cluster"
"""The file that names the cluster which a data directory belongs to."""
SEALING = b"p2pfs secrets of the ledger, version 1"
_KEY_ID = re.compile(rb"^id: (\w+)$", re.MULTILINE)
"""A line after the PEM block of a key. Any 32 bytes are a valid key: without it, a damaged one is another node's."""


def look_for_data(config: Config) -> None:
    """Before anything is made in the data directory: is it there? Raises Unready."""
    node = config.node
    service_dir = os.environ.get("STATE_DIRECTORY", node.data_dir)  # systemd.exec(5)
    if is_data_dir(service_dir) and os.path.realpath(service_dir) != os.path.realpath(node.data_dir):
        log.warning(
            "%s holds the data of a node, too; this one uses %s, as [node] data_dir says", service_dir, node.data_dir
        )
    if is_data_dir(node.data_dir):
        return
    if node.id:
        raise errors.Unready(
            f"{node.data_dir} holds no data, and should hold that of this node, {node.id}: is its disk mounted? If a "
            "new node is to begin there, remove `id` from [node] in the configuration"
        )
    log.info("%s holds no data: a new node begins there", node.data_dir)


def remind_of_id(config: Config, id: str) -> None:
    """A configuration from before `init` wrote the id down does not tell a disk that is not mounted from a new node."""
    folder = config.node.data_dir
    if not config.node.id and os.stat(folder).st_dev != os.stat("/").st_dev:
        log.warning(
            "%s is on a disk of its own: write `id = %s` below [node] in the configuration, or a new node begins there "
            "when that disk is not mounted", folder, id,
        )


class Identity:
    """Key, certificate and contexts. `prepare` takes a changed secret over, which is how secrets are rotated."""

    def __init__(self, data_dir: Path, config: Config, invited: tls.ByInvitation | None = None) -> None:
        """`invited` finds the context for a guest. Raises ConfigError, Refused (the directory is another cluster's)."""
        self._data_dir = data_dir
        self._invited = invited
        self.prepare(config)()

    def prepare(self, config: Config) -> Callable[[], None]:
        """Issue a fresh certificate and make the contexts anew, on a disk; call the result to use them from now on.

        What is open stays so; see `refusal`.
        """
        cluster = config.cluster
        authorities: list[Authority] = []
        if cluster.tls_ca is not None:
            files = str(cluster.tls_ca), str(cluster.tls_cert), str(cluster.tls_key)
            id = self._read_id(files[1])
        else:
            secrets = [secret.reveal() for secret in config.secrets] or [load_own_secret(self._data_dir)]
            authorities = [certificates.derive_authority(secret) for secret in secrets]
            # A cluster that began with its secret in quotes, say, stays with that: older members know no other.
            if len(secrets) > 1 and spellings(config.secrets[1]) == config.secrets[:2]:
                authorities[:2] = sorted(authorities[:2], key=lambda one: one.fingerprint != self._known_cluster())
            self._check_cluster(authorities, is_own=not config.secrets)
            files, id = self._issue(authorities)
        if config.node.id not in ("", id):
            raise errors.Refused(
                f"{self._data_dir} is that of node {id}, and [node] id is {config.node.id}: is another disk mounted "
                "there? If it is the right one, write its id there, or remove the line"
            )
        ends = {"cluster": _end(files[1])} | ({"https": _end(https)} if (https := config.gateway.tls_cert) else {})
        server, client = tls.server_context(*files, self._invited), tls.client_context(*files)
        # Where the authority is the operator's, members have no secret in common: a token is this node's alone.
        own = authorities or [certificates.derive_authority(load_own_secret(self._data_dir))]
        token_keys = tuple(certificates.derive_key(authority, tokens.PURPOSE) for authority in own)
        sealing_keys = tuple(certificates.derive_key(authority, SEALING) for authority in authorities)
        if config.secrets:
            self._belong_to(authorities[0])

        def take_over() -> None:
            self.id, self._server, self._client, self._authorities = id, server, client, authorities
            self.clusters = tuple(authority.fingerprint for authority in authorities) if config.secrets else ()
            """Fingerprints of the authorities of the secrets in the configuration; the first is ours."""
            self.ends = {of: end for of, end in ends.items() if end is not None}
            """Unix time until which certificates in use are valid: `cluster`, and `https` if there is one."""
            self.token_keys = token_keys
            """Of the tokens that are accepted (`core/auth/tokens.py`); the first makes them."""
            self.sealing_keys = sealing_keys
            """For what only members may read; the first seals. None where the authority is the operator's."""
            self._issuers = frozenset(authority.name for authority in authorities) if authorities else None
            """The names of the authorities that are accepted; None: the operator's own, known to TLS only."""

        return take_over

    def refusal(self, party: tls.Party) -> str | None:
        """Whether the authority that vouched for somebody in the handshake is accepted still. Guests have a time."""
        if self._issuers is None or party.kind in ("local", "guest") or party.issuer in self._issuers:
            return None
        return "the secret behind its certificate is not accepted any more"

    def issue_client(
        self, key: PublicKey, name: str, role: str, now: datetime.datetime, end: datetime.datetime
    ) -> tuple[bytes, bytes]:
        """A client's certificate, and the authorities that it has to trust. Raises Refused when we are no authority."""
        if not self._authorities:
            subject = f"/OU={rights.ROLE}{role}/CN={rights.CLIENT}/UID={name}"
            raise errors.Refused(
                "this cluster's authority is your own, and not with the nodes; issue the certificate there, with the "
                f"role in its subject and extendedKeyUsage=clientAuth: openssl req -subj '{subject}'"
            )
        certificate = certificates.issue_client(self._authorities[0], key, name, role, now, end)
        return certificate, _pem(self._authorities)

    def server_context(self) -> ssl.SSLContext:
        """For accepting connections."""
        return self._server

    def client_context(self) -> ssl.SSLContext:
        """For connecting to members."""
        return self._client

    @staticmethod
    def _read_id(path: str) -> str:
        try:
            bearer = certificates.read_pem(Path(path).read_bytes())
        except (OSError, ValueError) as error:
            raise errors.ConfigError(f"[cluster] tls_cert: {path} is no certificate: {error}") from None
        if bearer.rights is not None:
            raise errors.ConfigError(f"[cluster] tls_cert: {path} is a client's certificate; {tls.A_NODES}")
        return bearer.id

    def _issue(self, authorities: list[Authority]) -> tuple[tuple[str, str, str], str]:
        """Write the files that `ssl` reads, ours in `tls`, a client's in `client`; the paths of ours, and our id."""
        ca = _pem(authorities)
        now = datetime.datetime.now(datetime.UTC)
        key_path = self._data_dir / KEY
        key = self._key(key_path)
        id = _id_of(key)
        folder = self._folder("tls")
        _renew(folder / "ca.pem", ca)
        _renew(folder / "cert.pem", certificates.issue(authorities[0], key, id, now))
        client = self._folder("client")
        client_key = self._key(client / "key.pem")
        _renew(client / "ca.pem", ca)
        end = now + datetime.timedelta(days=certificates.DAYS)
        _renew(client / "cert.pem", certificates.issue_client(
            authorities[0], client_key.public_key(), "local", "admin", now, end
        ))
        return (str(folder / "ca.pem"), str(folder / "cert.pem"), str(key_path)), id

    def _folder(self, name: str) -> Path:
        folder = self._data_dir / name
        folder.mkdir(mode=0o700, exist_ok=True)
        return folder

    @staticmethod
    def _key(path: Path) -> Key:
        if not path.exists():
            pem = certificates.new_key()
            write_atomically(path, pem + b"id: %s\n" % _id_of(certificates.load_key(pem)).encode("ascii"))
        require_private(path, "a private key")
        pem = path.read_bytes()
        try:
            key = certificates.load_key(pem)
            if (noted := _KEY_ID.search(pem)) and noted[1] != _id_of(key).encode("ascii"):
                raise ValueError("it does not match the id in its last line")
        except ValueError as error:
            remedy = "restore it, or remove it to become a new node" if path.name == KEY else "remove it"
            raise errors.Refused(f"{path} is no Ed25519 private key ({error}); {remedy}") from None
        return key

    def _check_cluster(self, authorities: list[Authority], is_own: bool) -> None:
        """Refuse a data directory that belongs to another cluster: its blocks and pins would be mixed into ours."""
        known = self._known_cluster()
        if known and is_own:
            raise errors.Refused(
                f"{self._data_dir} belongs to a cluster, and no secret is configured; set [cluster] secret_file"
            )
        if known and known not in [authority.fingerprint for authority in authorities]:
            raise errors.Refused(
                f"{self._data_dir} belongs to another cluster: its secret is not among those configured. Set the right "
                f"secret, or another [node] data_dir; to move the node to this cluster for good, or if that file is "
                f"damaged, remove {self._data_dir / CLUSTER}"
            )

    def _known_cluster(self) -> str:
        path = self._data_dir / CLUSTER
        return path.read_text(encoding="ascii", errors="replace").strip() if path.exists() else ""

    def _belong_to(self, authority: Authority) -> None:
        """A node that was alone has no cluster to be true to: it may join one."""
        if self._known_cluster() != authority.fingerprint:
            write_atomically(self._data_dir / CLUSTER, f"{authority.fingerprint}\n".encode("ascii"))
            log.info("this node belongs to the cluster %s", authority.fingerprint[:16])


def _id_of(key: Key) -> str:
    return certificates.node_id_of(certificates.public_bytes(key))


def _end(path: str | Path) -> float | None:
    try:
        return certificates.read_pem(Path(path).read_bytes()).ends
    except (OSError, ValueError):
        return None  # who needs it says what is wrong with it


def _pem(authorities: list[Authority]) -> bytes:
    return b"".join(authority.pem for authority in authorities)


def _renew(path: Path, pem: bytes) -> None:
    """Write a file that can be made again at any time; on a full disk the one that is there has to do."""
    try:
        write_atomically(path, pem)
    except errors.NoSpace as error:
        if not path.exists():
            raise
        log.warning("%s stays as it was: %s", path, error)
