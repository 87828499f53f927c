"""An HTTPS connection to the server of a share link, which may have an authority that only the link vouches for."""

from __future__ import annotations

import http.client
import socket
import ssl
from typing import Any

from p2pfs.core.auth.https_trust import fingerprint


class LinkConnection(http.client.HTTPSConnection):
    """Trusts the system's authorities, and the one with the link's fingerprint."""

    def __init__(self, host: str, port: int, ca_fingerprint: str) -> None:
        self._trust, self._missing = ssl.create_default_context(), ca_fingerprint
        super().__init__(host, port, context=self._trust)

    def connect(self) -> None:
        """Connect, and verify the server as usual. Raises OSError."""
        if self._missing:
            for certificate in self._chain():
                if fingerprint(certificate) == self._missing:
                    self._trust.load_verify_locations(cadata=certificate)
            self._missing = ""
        super().connect()

    def _chain(self) -> list[bytes]:
        """Return the certificates that the server presents, unverified. Nothing is sent on this connection."""
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
        with (
            socket.create_connection((self.host, self.port), self.timeout) as plain,
            context.wrap_socket(plain, server_hostname=self.host) as sock,
        ):
            session: Any = vars(sock)["_sslobj"]  # the method is public from Python 3.13 on
            return [ssl.PEM_cert_to_DER_cert(it.public_bytes()) for it in session.get_unverified_chain() or ()]
