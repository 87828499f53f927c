"""Stores the invitations that a node has issued. Each is a temporary CA for the holders of one join token.

The node keeps only `invitations/ID.pem` in its data directory: a line of JSON (expiry, use, cluster), the node's
certificate signed by the invitation's CA, and the certificate of that CA. The token, which is the secret, is printed
once and never stored. This module does blocking disk I/O and runs in a native thread.
"""

import contextlib
import datetime
import json
import logging
import os
import threading
import time
from collections.abc import Callable, Collection
from pathlib import Path
from typing import NamedTuple

from p2pfs import errors
from p2pfs.access.node_identity import KEY_FILE
from p2pfs.base.secret_permissions import require_private
from p2pfs.disks.datadir import TEMP_SUFFIX, disk_error, write_atomically
from p2pfs.disks.json_checksum import add_checksum, parse_checked
from p2pfs.net import certificates, tls
from p2pfs.protocol.invitation import CLUSTER_DIGITS, SECRET_BYTES, InvitationToken, format_token

log = logging.getLogger(__name__)

FOLDER = "invitations"
MAX_OPEN = 64
DEFAULT_TTL_S = 3600.0
"""Default lifetime of an invitation."""
MIN_TTL_S, MAX_TTL_S = 60.0, 30 * 86400.0
MAX_FILE_BYTES = 16384
_CERTIFICATE_END = "-----END CERTIFICATE-----\n"


class Invitation(NamedTuple):
    """An issued invitation that has not expired."""

    id: str
    expires: int
    """Unix time in seconds."""
    is_once: bool
    cluster: str
    """Fingerprint of the cluster CA at the time of issue."""
    used: str
    """Who redeemed a single-use invitation, and when; empty while it is unused."""
    certificate: str
    """This node's certificate (PEM), signed by the invitation's CA."""
    authority: str
    """The certificate of the invitation's CA (PEM)."""

    def to_text(self) -> str:
        """Return the content of the invitation's file."""
        header = {"expires": self.expires, "once": self.is_once, "cluster": self.cluster, "used": self.used}
        return f"{add_checksum(json.dumps(header).encode()).decode()}\n{self.certificate}{self.authority}"

    @classmethod
    def from_text(cls, id: str, text: str) -> Invitation:
        """Parse an invitation's file. Raises ValueError."""
        line, _, rest = text.partition("\n")
        header = parse_checked(line.encode())
        kinds = {"expires": int, "once": bool, "cluster": str, "used": str}
        if not isinstance(header, dict) or any(type(header.get(key)) is not kind for key, kind in kinds.items()):
            raise ValueError("its first line is not that of an invitation")
        certificate, end, authority = rest.partition(_CERTIFICATE_END)
        return cls(
            id, header["expires"], header["once"], header["cluster"], header["used"], certificate + end, authority
        )


class Invitations:
    """The open invitations of one node. Thread-safe; `context` may also be called from the event loop."""

    def __init__(self, data_dir: Path, now: Callable[[], float] = time.time) -> None:
        """`now` is the wall clock. No invitation is open until `load` is called."""
        self._folder = data_dir / FOLDER
        self._key_path = data_dir / KEY_FILE
        self._now = now
        self._lock = threading.Lock()
        self._open: dict[str, tuple[Invitation, tls.GuestContext]] = {}

    def load(self, clusters: Collection[str]) -> None:
        """Reload the invitations from disk, and delete those that expired or belong to a retired secret.

        `clusters` holds the fingerprints of the CAs that this node accepts.
        """
        with self._lock:
            loaded: dict[str, tuple[Invitation, tls.GuestContext]] = {}
            for path in sorted(self._folder.glob("*.pem*")):
                try:
                    if path.name.endswith(TEMP_SUFFIX):  # left behind by a crash
                        path.unlink()
                        continue
                    invitation = self._read(path)
                    if invitation.expires <= self._now() or invitation.cluster not in clusters:
                        path.unlink()
                    elif len(loaded) < MAX_OPEN:
                        loaded[invitation.id] = invitation, self._make_context(invitation)
                except (ValueError, RecursionError, OSError, errors.P2pfsError) as error:
                    log.warning("the invitation %s cannot be used: %s", path, error)
            self._open = loaded

    @staticmethod
    def _read(path: Path) -> Invitation:
        require_private(path, "an invitation")  # anyone who can write the file can invite themselves
        with path.open("rb") as file:
            return Invitation.from_text(path.stem, file.read(MAX_FILE_BYTES).decode("ascii"))

    def _make_context(self, invitation: Invitation) -> tls.GuestContext:
        return tls.guest_context(
            invitation.id, invitation.authority, str(self._path(invitation.id)), str(self._key_path)
        )

    def _path(self, id: str) -> Path:
        return self._folder / f"{id}.pem"

    def invite(self, address: str, cluster: str, ttl_s: float, is_once: bool) -> tuple[str, Invitation]:
        """Durably create an invitation to `address`, and return its token and record. Raises Refused, NoSpace."""
        now = self._now()
        if not MIN_TTL_S <= ttl_s <= MAX_TTL_S:
            raise errors.UsageError("an invitation must be valid for 1 minute to 30 days")
        expires = int(now + ttl_s)
        text = format_token(InvitationToken(address, cluster[:CLUSTER_DIGITS], expires, os.urandom(SECRET_BYTES)))
        authority = certificates.derive_authority(text, certificates.INVITATION)
        key = certificates.load_key(self._key_path.read_bytes())
        name = certificates.node_id_of(certificates.public_bytes(key))
        certificate = certificates.issue(authority, key, name, datetime.datetime.fromtimestamp(now, datetime.UTC))
        record = Invitation(authority.id, expires, is_once, cluster, "", certificate.decode(), authority.pem.decode())
        with self._lock:
            for id in [id for id, (invitation, _) in self._open.items() if invitation.expires <= now]:
                del self._open[id]
                with contextlib.suppress(OSError):  # otherwise the next start removes it
                    self._path(id).unlink()
            if len(self._open) >= MAX_OPEN:
                raise errors.Refused(f"{MAX_OPEN} invitations are open already; wait until one of them has expired")
            self._write(record)
            self._open[record.id] = record, self._make_context(record)
        return text, record

    def _write(self, invitation: Invitation) -> None:
        try:
            self._folder.mkdir(mode=0o700, exist_ok=True)
        except OSError as error:
            raise disk_error(f"cannot make {self._folder}", error) from error
        write_atomically(self._path(invitation.id), invitation.to_text().encode("ascii"))

    def context(self, id: str) -> tls.GuestContext | None:
        """Return the TLS context for an invited node, or None if the invitation is unknown or has expired."""
        entry = self._open.get(id)
        return entry[1] if entry is not None and self._now() < entry[0].expires else None

    def redeem(self, id: str, claimant: str) -> None:
        """Redeem an invitation, durably marking a single-use one as used. Raises Refused if it is not valid."""
        with self._lock:
            entry = self._open.get(id)
            if entry is None or entry[0].expires <= self._now():
                raise errors.Refused("this invitation has expired, or was withdrawn; ask for another one")
            invitation, context = entry
            if invitation.is_once and invitation.used:
                raise errors.Refused(
                    f"this single-use invitation has already been used: {invitation.used}; ask for another one"
                )
            if invitation.is_once:
                at = datetime.datetime.fromtimestamp(self._now(), datetime.UTC).strftime("%Y-%m-%d %H:%M:%S UTC")
                used = invitation._replace(used=f"by {claimant}, {at}")
                self._write(used)
                self._open[id] = used, context
