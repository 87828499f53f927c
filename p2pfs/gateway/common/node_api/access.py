"""Asks the node about tokens and access keys."""

from __future__ import annotations

from typing import Any

from p2pfs.core.auth.tokens import Token
from p2pfs.core.json_records import decode
from p2pfs.gateway.common.node_api.transport import Transport


class AccessClient:
    """The requests ADMIT, TOKEN, SIGNER and KEYS. `Credentials` caches tokens and keys."""

    def __init__(self, transport: Transport) -> None:
        self._transport = transport

    def admit(self, token: str) -> Token:
        """Validate a token with the node. Raises IdentityRefused or Forbidden."""
        return decode(Token, self._transport.query("ADMIT", {"token": token}))

    def personal_token(self, role: str, seconds: int, user: str, subject: str) -> tuple[str, int]:
        """Return a token for a person whom a provider has logged in, and its expiry."""
        issued = self._transport.query("TOKEN", {"role": role, "seconds": seconds, "user": user, "subject": subject})
        return issued["token"], issued["expires"]

    def signer(self, access_key: str) -> dict[str, Any]:
        """Return the permissions and the secret of an access key. Raises NotFound."""
        return self._transport.query("SIGNER", {"access_key": access_key, "restricted": True})

    def record_key_use(self, access_key: str) -> None:
        """Record that an access key has signed a request."""
        self._transport.query("KEYS", {"do": "used", "access_key": access_key})
