"""Creates TLS contexts and runs handshakes. Only TLS 1.3 with mutual authentication is allowed.

Certificates and keys are passed as files, because that is what `ssl` reads: `ca.pem`, `cert.pem` and `key.pem` in one
directory. The CA file may hold several certificates, so that both are accepted while the secret is rotated.

The cipher, socket buffers and send size keep their defaults. Blocks of 1 MiB between two gevent processes over loopback
ran at 1.25 to 1.5 GiB/s (6 GiB/s without TLS). Socket buffers from 256 KiB to 4 MiB, and sends of 16 KiB, 256 KiB or 1
MiB, stayed within that range. AES-128 was 10% faster. TLS over memory buffers (`ssl.MemoryBIO`) takes the same CPU time
and one extra copy. OpenSSL's read-ahead, which `ssl` does not expose, does not speed up fetches.
"""

import contextlib
import functools
import math
import os
import select
import socket
import ssl
import time
from collections.abc import Callable
from typing import Any, NamedTuple

from p2pfs import errors
from p2pfs.base.secret_permissions import require_private
from p2pfs.net.pem import checked, in_memory, load_chain
from p2pfs.net.tls_sockets import isolated
from p2pfs.protocol import invitation, rights
from p2pfs.protocol.limits import Limit
from p2pfs.protocol.rights import Right
lazy from p2pfs.net import certificates

PEM = "-----BEGIN "
"""The prefix that distinguishes PEM text from a path."""

NODE_CERT_HINT = (
    f"a node needs one without the common name {rights.CLIENT}, without a unit {rights.ROLE_PREFIX}..., and if it "
    "names its "
    "use, for serverAuth and clientAuth"
)
"""Advice for operators who use their own CA and gave a node the wrong kind of certificate."""
ALERT_S = 1.0
"""How long a connection stays open after a failed handshake, so that the peer can read the alert."""


class PeerIdentity(NamedTuple):
    """The authenticated peer of a connection."""

    id: str | None
    """The hash of the key in its certificate, the invitation id for a guest, or None for a local user."""
    kind: str
    """`member`, `client`, `guest` or `local`."""
    address: str
    rights: Right
    """The operations that it may request."""
    issuer: str = ""
    """The name of its issuing CA, or for a local user the role that was assigned."""
    expires: float = math.inf
    """The expiry of its certificate, as Unix time."""
    name: str = ""
    """The name in a client's certificate."""
    limit: Limit | None = None
    """The names on which it may work beyond its `rights`."""
    uid: int | None = None
    """That of a local user."""


PeerFilter = Callable[[PeerIdentity], "str | None"]
"""Returns the reason to reject a peer despite its valid certificate, or None to accept it."""
GuestLookup = Callable[[str], "GuestContext | None"]
"""Returns the context of the open invitation with a given id, if there is one."""


class GuestContext(ssl.SSLContext):
    """The TLS context of an invitation. Every peer that it accepts is a guest, whatever the issuer's name.

    That name is unreliable, because OpenSSL ignores case and extra spaces when comparing names.
    """

    invitation = ""
    """The id of the invitation."""


def _context[C: ssl.SSLContext](kind: type[C], protocol: int, ca: str, cert: str, key: str) -> C:
    context = isolated(kind(protocol))
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.check_hostname = False  # a member is identified by its key, not by its address
    context.verify_mode = ssl.CERT_REQUIRED
    try:
        if ca.startswith(PEM):
            context.load_verify_locations(cadata=ca)
        else:
            context.load_verify_locations(checked(ca))
        load_chain(context, cert, key)
    except (OSError, ValueError) as error:
        raise errors.ConfigError(f"cannot use {ca}, {cert} and {key} for TLS: {error}") from None
    return context


def load_pem(context: ssl.SSLContext, pem: bytes) -> None:
    """Load a certificate chain and its key, without writing them to a disk. Raises OSError, and spoils the context."""
    with in_memory(pem) as path:
        load_chain(context, path, path)


def server_context(ca: str, cert: str, key: str, guest_lookup: GuestLookup | None = None) -> ssl.SSLContext:
    """Create a server context that requires a certificate from `ca` (a path or PEM text). Raises ConfigError.

    A client that names an invitation by SNI gets that invitation's context instead, which trusts only its guests.
    """
    context = _server_context(ssl.SSLContext, ca, cert, key)
    if guest_lookup is not None:
        context.sni_callback = functools.partial(_select_by_sni, guest_lookup)
    return context


def guest_context(invitation: str, ca: str, cert: str, key: str) -> GuestContext:
    """Create the server context for the guests of an invitation whose CA is `ca`. Raises ConfigError."""
    context = _server_context(GuestContext, ca, cert, key)
    context.invitation = invitation
    return context


def _server_context[C: ssl.SSLContext](kind: type[C], ca: str, cert: str, key: str) -> C:
    context = _context(kind, ssl.PROTOCOL_TLS_SERVER, ca, cert, key)
    # Disable resumption: connections are few and long-lived, and a resumed one would skip the expiry check.
    context.num_tickets = 0
    return context


def _select_by_sni(
    guest_lookup: GuestLookup, sock: ssl.SSLObject, name: str | None, context: ssl.SSLContext
) -> int | None:
    id = invitation.id_of_server_name(name or "")
    if id is None:
        return None  # members and clients do not name an invitation
    chosen = guest_lookup(id)
    if chosen is None:
        return ssl.ALERT_DESCRIPTION_UNRECOGNIZED_NAME
    sock.context = chosen
    return None


def client_context(ca: str, cert: str, key: str) -> ssl.SSLContext:
    """Create a context for outgoing connections. Raises ConfigError."""
    return _context(ssl.SSLContext, ssl.PROTOCOL_TLS_CLIENT, ca, cert, key)


def client_context_from_dir(folder: str) -> ssl.SSLContext:
    """Create a client context from a `--tls-dir`. Raises ConfigError, also if other users can read the key."""
    folder = os.path.expanduser(folder)
    require_private(os.path.join(folder, "key.pem"), "a private key")
    return client_context(*(os.path.join(folder, name) for name in ("ca.pem", "cert.pem", "key.pem")))


def connect(
    plain: socket.socket, context: ssl.SSLContext, address: str, deadline_s: float, name: str | None = None
) -> ssl.SSLSocket:
    """Run the client handshake on a connected socket, which is closed on failure. `name` is the SNI name.

    Raises IdentityRefused if the peer has no acceptable node certificate, NotFound if it does not know `name`, and
    TurnedAway, Unreachable or DeadlinePassed. If the peer rejects our certificate, only the next read shows it, because
    TLS 1.3 does not acknowledge the last handshake message.
    """
    try:
        tls_sock = _wrap(plain, context, server_side=False, name=name)
        _handshake(tls_sock, deadline_s)
    except TimeoutError:
        raise errors.DeadlinePassed(
            f"{address} accepts connections but did not finish a TLS handshake: overloaded, stopped, or not p2pfs"
        ) from None
    except ssl.SSLCertVerificationError as error:
        raise errors.IdentityRefused(
            f"{address} has a certificate that we do not accept ({error.verify_message}); "
            "is it another cluster's secret, one that is not for servers, or a wrong clock?"
        ) from None
    except OSError as error:
        if getattr(error, "reason", None) == "TLSV1_UNRECOGNIZED_NAME":
            raise errors.NotFound(f"{address} is not known as {name}") from None
        # The exception for a close without an alert depends on the version of OpenSSL.
        is_eof = isinstance(error, ssl.SSLEOFError | ssl.SSLZeroReturnError | ConnectionError)
        kind = errors.TurnedAway if is_eof else errors.Unreachable
        raise kind(
            f"no TLS 1.3 with {address}: {_reason(error)}; is it p2pfs, with the same cluster secret?"
        ) from None
    try:
        _require_node(tls_sock, address)
    except errors.IdentityRefused:
        tls_sock.close()
        raise
    return tls_sock


def _require_node(tls_sock: ssl.SSLSocket, address: str) -> None:
    """Raise IdentityRefused if the server has a client certificate, since it could read our data and forge responses.

    TLS catches this only if the certificate states its key usage, which not every CA does. This uses only `ssl`,
    because importing `cryptography` takes longer than running a remote client's command.
    """
    try:
        subject: Any = (tls_sock.getpeercert() or {})["subject"]
    except (OSError, ValueError, KeyError) as error:
        raise errors.IdentityRefused(f"{address} has a certificate that cannot be read: {error}") from None
    pairs = [pair for rdn in subject for pair in rdn]
    names = [value for kind, value in pairs if kind == "commonName"]
    units = [value for kind, value in pairs if kind == "organizationalUnitName"]
    if rights.for_subject(names, units) is not None:
        raise errors.IdentityRefused(f"{address} is not a node: it has a client's certificate; {NODE_CERT_HINT}")


def prepare(plain: socket.socket, context: ssl.SSLContext) -> ssl.SSLSocket:
    """Wrap an accepted socket for TLS, without blocking or starting the handshake.

    Raises OSError after closing the socket.
    """
    return _wrap(plain, context, server_side=True)


def accept(tls_sock: ssl.SSLSocket, address: str, deadline_s: float) -> None:
    """Run the server handshake on a socket from `prepare`, which is closed on failure. Raises IdentityRefused."""
    try:
        _handshake(tls_sock, deadline_s)
    except TimeoutError:
        raise errors.IdentityRefused(f"{address} did not finish its TLS handshake in {deadline_s:g} s") from None
    except OSError as error:
        if getattr(error, "reason", None) == "CALLBACK_FAILED":
            raise errors.IdentityRefused(f"{address} named an invitation that is not open here") from None
        raise errors.IdentityRefused(
            f"no TLS handshake with {address}: {_reason(error)}; not p2pfs, or a node with another cluster secret?"
        ) from None


def _wrap(plain: socket.socket, context: ssl.SSLContext, server_side: bool, name: str | None = None) -> ssl.SSLSocket:
    try:
        plain.setblocking(False)
        return context.wrap_socket(
            plain, server_side=server_side, do_handshake_on_connect=False, server_hostname=name
        )
    except BaseException:
        plain.close()
        raise


def _handshake(tls_sock: ssl.SSLSocket, deadline_s: float) -> None:
    # Poll explicitly, because a socket timeout applies to each wait separately. A client that trickles bytes could
    # otherwise keep the handshake open indefinitely.
    deadline = time.monotonic() + deadline_s
    try:
        while True:
            try:
                return tls_sock.do_handshake()
            except ssl.SSLWantReadError:
                _wait(tls_sock, select.POLLIN, deadline)
            except ssl.SSLWantWriteError:
                _wait(tls_sock, select.POLLOUT, deadline)
    except BaseException as error:
        if isinstance(error, ssl.SSLError):
            _linger(tls_sock)
        tls_sock.close()
        raise


def _linger(tls_sock: ssl.SSLSocket) -> None:
    """Let the peer read our TLS alert. Closing with unread data would make the kernel reset the connection at once."""
    deadline = time.monotonic() + ALERT_S
    with contextlib.suppress(OSError):
        socket.socket.shutdown(tls_sock, socket.SHUT_WR)
        while True:
            _wait(tls_sock, select.POLLIN, deadline)
            if not socket.socket.recv(tls_sock, 4096):
                return


def _wait(sock: socket.socket, events: int, deadline: float) -> None:
    poll = select.poll()
    poll.register(sock.fileno(), events)
    left_s = deadline - time.monotonic()
    if left_s <= 0 or not poll.poll(1000 * left_s):
        raise TimeoutError


def _reason(error: OSError) -> str:
    candidates = (getattr(error, name, None) for name in ("verify_message", "reason", "strerror"))
    return str(next(filter(None, candidates), error)).replace("_", " ").lower()


def identify_peer(tls_sock: ssl.SSLSocket) -> PeerIdentity:
    """Identify the peer from its verified certificate. Raises IdentityRefused.

    The id comes from the key that TLS verified, never from a name. Names can only reduce rights.
    """
    try:
        der = tls_sock.getpeercert(binary_form=True)
        host, port = tls_sock.getpeername()[:2]
        if der is None:
            raise ValueError("none")
        cert = certificates.read(der)
    except (OSError, ValueError) as error:
        raise errors.IdentityRefused(f"the peer sent no certificate that can be read: {error}") from None
    address = f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
    if isinstance(tls_sock.context, GuestContext):
        return PeerIdentity(
            tls_sock.context.invitation, "guest", address, rights.GUEST_RIGHTS, cert.issuer, cert.expires
        )
    if cert.rights is None:
        return PeerIdentity(cert.id, "member", address, rights.MEMBER_RIGHTS, cert.issuer, cert.expires)
    return PeerIdentity(cert.id, "client", address, cert.rights, cert.issuer, cert.expires, cert.name, cert.limit)
