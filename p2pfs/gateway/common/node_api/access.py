"""Asks the node about tokens and access keys."""

from __future__ import annotations

from typing import Any, NamedTuple

from p2pfs.core.json_records import decode
from p2pfs.gateway.common.node_api.transport import Transport


class Admitted(NamedTuple):
    """The response to ADMIT."""

    id: str
    role: str
    expires: int
    user: str = ""
    doubt: str = ""
    cookie: str = ""


class AccessClient:
    """The requests ADMIT, LOGOUT, TOKEN, SIGNER and KEYS. `Credentials` caches tokens and keys."""

    def __init__(self, transport: Transport) -> None:
        self._transport = transport

    def admit(self, token: str, is_login: bool = False) -> Admitted:
        """Validate a token with the node, which makes a cookie for a login. Raises IdentityRefused or Forbidden."""
        return decode(Admitted, self._transport.query("ADMIT", {"token": token, "is_login": is_login}))

    def log_out(self, cookie: str) -> None:
        """End a login on every gateway. Raises IdentityRefused if it is none, and Unready without a Raft majority."""
        self._transport.query("LOGOUT", {"token": cookie})

    def personal_token(self, role: str, seconds: int, user: str, subject: str) -> tuple[str, int]:
        """Return a token for a person whom a provider has logged in, and its expiry."""
        issued = self._transport.query("TOKEN", {"role": role, "seconds": seconds, "user": user, "subject": subject})
        return issued["token"], issued["expires"]

    def signer(self, access_key: str, login: str | None = None) -> dict[str, Any]:
        """Return the permissions and the secret of an access key. Raises NotFound.

        Raises IdentityRefused if `login`, a console's session of that key, is logged out.
        """
        return self._transport.query("SIGNER", {"access_key": access_key, "restricted": True, "login": login})

    def record_key_use(self, access_key: str) -> None:
        """Record that an access key has signed a request."""
        self._transport.query("KEYS", {"do": "used", "access_key": access_key})
