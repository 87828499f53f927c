"""Stores the invitations that a node has issued. Each is a temporary CA for the holders of one join token.

The node keeps only `invitations/ID.pem` in its data directory: a line of JSON (expiry, use, cluster), the node's
certificate signed by the invitation's CA, and the certificate of that CA. The token, which is the secret, is printed
once and never stored. This module does blocking disk I/O and runs in a native thread.
"""

from __future__ import annotations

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
from p2pfs.core.auth.invitation import CLUSTER_DIGITS, SECRET_BYTES, InvitationToken, format_token
from p2pfs.net import certificates, tls
from p2pfs.node.members.identity import KEY
from p2pfs.secret_files import require_private
from p2pfs.store.datadir import TEMP_ENDING, disk_error, write_atomically
from p2pfs.store.json_checksum import add_checksum, parse_checked

log = logging.getLogger(__name__)

FOLDER = "invitations"
MAX_OPEN = 64
LASTS_S = 3600.0
"""Default lifetime of an invitation."""
MIN_S, MAX_S = 60.0, 30 * 86400.0
MAX_FILE = 16384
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
        head = {"expires": self.expires, "once": self.is_once, "cluster": self.cluster, "used": self.used}
        return f"{add_checksum(json.dumps(head).encode()).decode()}\n{self.certificate}{self.authority}"

    @classmethod
    def from_text(cls, id: str, text: str) -> Invitation:
        """Parse an invitation's file. Raises ValueError."""
        line, _, rest = text.partition("\n")
        head = parse_checked(line.encode())
        kinds = {"expires": int, "once": bool, "cluster": str, "used": str}
        if not isinstance(head, dict) or any(type(head.get(key)) is not kind for key, kind in kinds.items()):
            raise ValueError("its first line is not that of an invitation")
        certificate, end, authority = rest.partition(_CERTIFICATE_END)
        return cls(id, head["expires"], head["once"], head["cluster"], head["used"], certificate + end, authority)


class Invitations:
    """The open invitations of one node. Thread-safe; `context` may also be called from the event loop."""

    def __init__(self, data_dir: Path, now: Callable[[], float] = time.time) -> None:
        """`now` is the wall clock. No invitation is open until `load` is called."""
        self._folder = data_dir / FOLDER
        self._key = data_dir / KEY
        self._now = now
        self._guard = threading.Lock()
        self._open: dict[str, tuple[Invitation, tls.GuestContext]] = {}

    def load(self, clusters: Collection[str]) -> None:
        """Reload the invitations from disk, and delete those that expired or belong to a retired secret.

        `clusters` holds the fingerprints of the CAs that this node accepts.
        """
        with self._guard:
            found: dict[str, tuple[Invitation, tls.GuestContext]] = {}
            for path in sorted(self._folder.glob("*.pem*")):
                try:
                    if path.name.endswith(TEMP_ENDING):  # left behind by a crash
                        path.unlink()
                        continue
                    one = self._read(path)
                    if one.expires <= self._now() or one.cluster not in clusters:
                        path.unlink()
                    elif len(found) < MAX_OPEN:
                        found[one.id] = one, self._context_of(one)
                except (ValueError, RecursionError, OSError, errors.P2pfsError) as error:
                    log.warning("the invitation %s cannot be used: %s", path, error)
            self._open = found

    @staticmethod
    def _read(path: Path) -> Invitation:
        require_private(path, "an invitation")  # anyone who can write the file can invite themselves
        with path.open("rb") as file:
            return Invitation.from_text(path.stem, file.read(MAX_FILE).decode("ascii"))

    def _context_of(self, one: Invitation) -> tls.GuestContext:
        return tls.guest_context(one.id, one.authority, str(self._path(one.id)), str(self._key))

    def _path(self, id: str) -> Path:
        return self._folder / f"{id}.pem"

    def invite(self, address: str, cluster: str, lasts_s: float, is_once: bool) -> tuple[str, Invitation]:
        """Durably create an invitation to `address`, and return its token and record. Raises Refused, NoSpace."""
        now = self._now()
        if not MIN_S <= lasts_s <= MAX_S:
            raise errors.UsageError("an invitation lasts from 1 minute to 30 days")
        expires = int(now + lasts_s)
        text = format_token(InvitationToken(address, cluster[:CLUSTER_DIGITS], expires, os.urandom(SECRET_BYTES)))
        authority = certificates.derive_authority(text, certificates.INVITATION)
        key = certificates.load_key(self._key.read_bytes())
        name = certificates.node_id_of(certificates.public_bytes(key))
        certificate = certificates.issue(authority, key, name, datetime.datetime.fromtimestamp(now, datetime.UTC))
        kept = Invitation(authority.id, expires, is_once, cluster, "", certificate.decode(), authority.pem.decode())
        with self._guard:
            for id in [id for id, (one, _) in self._open.items() if one.expires <= now]:
                del self._open[id]
                with contextlib.suppress(OSError):  # otherwise the next start removes it
                    self._path(id).unlink()
            if len(self._open) >= MAX_OPEN:
                raise errors.Refused(f"{MAX_OPEN} invitations are open already; wait until one of them has expired")
            self._write(kept)
            self._open[kept.id] = kept, self._context_of(kept)
        return text, kept

    def _write(self, one: Invitation) -> None:
        try:
            self._folder.mkdir(mode=0o700, exist_ok=True)
        except OSError as error:
            raise disk_error(f"cannot make {self._folder}", error) from error
        write_atomically(self._path(one.id), one.to_text().encode("ascii"))

    def context(self, id: str) -> tls.GuestContext | None:
        """Return the TLS context for an invited node, or None if the invitation is unknown or has expired."""
        found = self._open.get(id)
        return found[1] if found is not None and self._now() < found[0].expires else None

    def claim(self, id: str, who: str) -> None:
        """Redeem an invitation, durably marking a single-use one as used. Raises Refused if it is not valid."""
        with self._guard:
            found = self._open.get(id)
            if found is None or found[0].expires <= self._now():
                raise errors.Refused("this invitation has expired, or was withdrawn; ask for another one")
            one, context = found
            if one.is_once and one.used:
                raise errors.Refused(f"this invitation was for one use, and was used: {one.used}; ask for another one")
            if one.is_once:
                at = datetime.datetime.fromtimestamp(self._now(), datetime.UTC).strftime("%Y-%m-%d %H:%M:%S UTC")
                used = one._replace(used=f"by {who}, {at}")
                self._write(used)
                self._open[id] = used, context
