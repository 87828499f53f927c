"""Creates listening sockets: TCP listeners, and the Unix control socket with its file mode."""

import errno
import ipaddress
import logging
import os
import socket
import stat
import struct

from p2pfs import errors
from p2pfs.config import is_loopback
from p2pfs.net.client_connection import split_address

log = logging.getLogger(__name__)

BACKLOG = 1024
"""The length of the kernel's accept queue, enough to absorb a brief flood."""


def listen_tcp(address: str, option: str = "[node] listen", same_host: str = "") -> tuple[socket.socket, str]:
    """Bind HOST:PORT, and return the socket and the address with its actual port.

    Errors refer to `option`, or if the host is wrong to `same_host`, which names all options that have it.

    Raises Unready if this machine does not have the address or the name does not resolve, which can last for some
    minutes after a power cut. Raises UsageError, Refused.
    """
    host, port = split_address(address)
    if host == "::" and not socket.has_dualstack_ipv6():  # every interface of a kernel without IPv6
        host = "0.0.0.0"  # noqa: S104
    try:
        family, _, _, _, sockaddr = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE)[0]
        listener = socket.create_server(sockaddr, family=family, backlog=BACKLOG, dualstack_ipv6=host == "::")
    except (OSError, UnicodeError) as error:
        raise _cannot_listen(address, option, same_host or option, error) from None
    ip, bound = listener.getsockname()[:2]
    if ipaddress.ip_address(ip.partition("%")[0]).is_loopback and not is_loopback(address):
        log.warning(
            "%s is %s here, which no other machine can reach: set %s to the address itself, or fix /etc/hosts",
            host, ip, option,
        )
    return listener, f"[{host}]:{bound}" if ":" in host else f"{host}:{bound}"


def has_lost_address(listener: socket.socket) -> bool:
    """Return whether this machine no longer has a TCP listener's address. The socket itself never notices."""
    try:
        host, _, *scope = listener.getsockname()
        with socket.socket(listener.family) as probe:
            probe.bind((host, 0, *scope))
    except OSError as error:
        return error.errno == errno.EADDRNOTAVAIL
    return False


def host_towards(address: str) -> str:
    """Return this machine's IP address on the route to HOST:PORT, as it stands before a port. Raises OSError."""
    family, kind, _, _, target = socket.getaddrinfo(*split_address(address), type=socket.SOCK_DGRAM)[0]
    with socket.socket(family, kind) as probe:
        probe.connect(target)  # connecting a UDP socket sends nothing
        host = probe.getsockname()[0]
    return f"[{host}]" if ":" in host else str(host)


def _cannot_listen(address: str, option: str, same_host: str, error: OSError | UnicodeError) -> errors.P2pfsError:
    prefix, code = f"cannot listen on {address}", getattr(error, "errno", None)
    if isinstance(error, socket.gaierror) or code == errno.EADDRNOTAVAIL:
        reason = error.strerror if isinstance(error, socket.gaierror) else "this machine does not have that address"
        return errors.Unready(
            f"{prefix}: {reason}; if DHCP or DNS is not ready yet, start again in a moment, else set {same_host} to "
            "an address of this machine"
        )
    if code == errno.EADDRINUSE:
        return errors.Refused(
            f"{prefix}: the port is in use; is a node running there already? Stop it, or set {option} to another "
            "address"
        )
    reason = os.strerror(code) if code else str(error)
    return errors.Refused(f"{prefix}: {reason}; set {option} to another address")


def listen_unix(path: str, mode: int) -> socket.socket:
    """Bind a control socket with a file mode, replacing a stale socket file. Raises Refused."""
    listener = socket.socket(socket.AF_UNIX)
    try:
        _remove_stale(path)
        # Linux creates the file with the socket's mode, so no unauthorized user can connect at any moment. A umask
        # would also work, but it is shared by all threads. This step can only restrict; chmod then widens the mode.
        os.fchmod(listener.fileno(), 0o600)
        listener.bind(path)
        os.chmod(path, mode)
        listener.listen(BACKLOG)
    except OSError as error:
        listener.close()
        raise errors.Refused(
            f"cannot create the control socket {path}: {error.strerror or error}; see [node] control"
        ) from None
    return listener


def peer_uid(sock: socket.socket) -> int:
    """Return the uid of a Unix socket's peer."""
    return _peer_credentials(sock)[1]


def peer_pid(sock: socket.socket) -> int:
    """Return the pid of a Unix socket's peer, or 0 if that is outside of our PID namespace."""
    return _peer_credentials(sock)[0]


def _peer_credentials(sock: socket.socket) -> tuple[int, ...]:
    return struct.unpack("iII", sock.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, struct.calcsize("iII")))


def _remove_stale(path: str) -> None:
    """Remove a socket file unless a process still listens on it. Raises OSError."""
    try:
        if not stat.S_ISSOCK(os.lstat(path).st_mode):
            raise FileExistsError(errno.EEXIST, "a file that is not a socket is in the way; move it away")
    except FileNotFoundError:
        return
    with socket.socket(socket.AF_UNIX) as probe:
        probe.settimeout(1.0)
        try:
            probe.connect(path)
        except ConnectionRefusedError:
            os.unlink(path)
            return
        except TimeoutError:
            pass  # the backlog is full, so a process is listening
    raise FileExistsError(errno.EADDRINUSE, "another node listens there; stop it")
