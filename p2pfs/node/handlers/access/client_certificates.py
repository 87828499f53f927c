"""Handles GRANT, which signs a client certificate with the cluster CA. The private key never leaves the client."""

from __future__ import annotations

import datetime
import functools
import logging
import re
from typing import Annotated, NamedTuple

from p2pfs import errors
from p2pfs.net import certificates
from p2pfs.net.server import Session
from p2pfs.node.handlers.requests import check_role
from p2pfs.node.services import Services
from p2pfs.protocol import wire
from p2pfs.protocol.rights import CERTIFICATE_ROLES
from p2pfs.protocol.wire import Line

log = logging.getLogger(__name__)

NAME_RE = re.compile(r"[A-Za-z0-9][A-Za-z0-9._@-]{0,62}")
MAX_VALIDITY_S = certificates.LIFETIME_DAYS * 24 * 3600


class _Grant(NamedTuple):
    name: str
    role: Annotated[str, functools.partial(check_role, roles=CERTIFICATE_ROLES)]
    seconds: int
    request: str


def grant(services: Services, session: Session, line: Line) -> None:
    """GRANT: sign a client's certificate request, and return the certificate together with the CA."""
    name, role, seconds, request = wire.decode_body(_Grant, session.body())
    if not NAME_RE.fullmatch(name):
        raise errors.UsageError(f"{name[:80]!r} cannot be a client's name: up to 63 letters, digits and . _ @ -")
    if not 60 <= seconds <= MAX_VALIDITY_S:
        raise errors.UsageError(f"a certificate is valid for a minute to {certificates.LIFETIME_DAYS} days")
    try:
        key = certificates.verify_csr(request.encode("ascii", "replace"))
    except ValueError as error:
        raise errors.UsageError(f"invalid certificate request: {error}") from None
    now = datetime.datetime.now(datetime.UTC)
    end = now + datetime.timedelta(seconds=seconds)
    certificate, ca = services.identity.issue_client(key, name, role, now, end)
    id = certificates.read_pem(certificate).id
    until = end.isoformat("T", "seconds")
    log.info("granted a certificate", extra={"client": name, "role": role, "id": id, "until": until})
    session.reply(wire.dump_json({
        "id": id, "name": name, "role": role, "expires": int(end.timestamp()),
        "certificate": certificate.decode("ascii"), "ca": ca.decode("ascii"),
    }))
