"""Keeps a `Peer` for each member that this node talks to, and opens connections to arbitrary addresses."""

import functools
import ssl
import time
from collections.abc import Callable

from p2pfs import errors, green
from p2pfs.cluster.peer_client import CONNECT_S, HANDSHAKE_S, Caller, PeerClient, hello
from p2pfs.cluster.release_check import ReleaseCheck
from p2pfs.cluster.swim.member import Member
from p2pfs.net.bulk_tls import BodyThreads
from p2pfs.net.client_connection import Connection, connect
from p2pfs.net.handler_session import Session, handles
from p2pfs.net.tls import PeerFilter
from p2pfs.protocol import wire
from p2pfs.protocol.hello import HELLO, Greeting, Hello
from p2pfs.version import VERSION


class Peers:
    """All peers by node ID, kept in step with the membership table."""

    def __init__(
        self, caller: Caller, context: Callable[[], ssl.SSLContext], check_peer: PeerFilter = lambda remote: None,
        threads: BodyThreads | None = None,
    ) -> None:
        self.caller = caller
        self._context = context
        self._threads = threads
        self._check_peer = check_peer
        self._peers: dict[str, PeerClient] = {}
        self._group = green.Group("peers")
        self.releases = ReleaseCheck(self.identify)

    def get(self, member: Member) -> PeerClient:
        """Return the peer for a member's row. If its address has changed, the old connections are closed."""
        peer = self._peers.get(member.id)
        if peer is None or peer.member.addresses != member.addresses:
            if peer:
                peer.abort()
            check = functools.partial(self.releases.check_hello, member.id)
            peer = self._peers[member.id] = PeerClient(member, self.caller, self._connect, self._group, check)
        peer.member = member
        return peer

    def known(self, id: str) -> PeerClient | None:
        """Return the peer with this ID, or None if none has been needed yet."""
        return self._peers.get(id)

    def dial(self, address: str) -> tuple[Connection, Hello]:
        """Connect to whichever node is at this address. The caller closes the connection. Raises P2pfsError."""
        connection = self._connect(address, None, HANDSHAKE_S)
        cert_id = str(connection.peer_id())
        response = hello(connection, self.caller, functools.partial(self.releases.check_hello, cert_id))
        if cert_id != response.id:
            connection.close()
            raise errors.IdentityRefused(f"{address} claims to be {response.id}, but its certificate says {cert_id}")
        return connection, response

    def _connect(self, address: str, id: str | None, handshake_s: float) -> Connection:
        return connect(
            address, self._context(), CONNECT_S, id, peer_filter=self._check_peer, handshake_s=handshake_s,
            threads=self._threads,
        )

    def identify(self, address: str) -> Hello:
        """Return the identity of the node at this address. Raises P2pfsError."""
        connection, response = self.dial(address)
        connection.close()
        return response

    @handles(HELLO, admits_limited=True)
    def _answer_hello(self, session: Session, greeting: Greeting) -> Hello:
        """Check that the caller speaks our protocol version and that its ID matches its certificate."""
        if greeting.version != wire.VERSION:
            raise errors.ProtocolError(f"this node speaks {wire.VERSION}, not {greeting.version[:40]}")
        if session.peer.kind == "member":
            if greeting.id != session.peer.id:
                raise errors.IdentityRefused(f"HELLO says {greeting.id[:64]}, the certificate says {session.peer.id}")
            self.releases.check_instance(greeting.id, greeting.instance[:16])
        me = self.caller
        return Hello(me.id, me.instance, int(time.time() * 1000), me.name, release=VERSION)

    def drop(self, id: str) -> None:
        """Close the connections to a member that is gone."""
        peer = self._peers.get(id)
        if peer:
            peer.abort()

    def forget(self, id: str) -> None:
        """Like `drop`, but also discards the peer's state."""
        self.drop(id)
        self._peers.pop(id, None)

    def retire(self) -> None:
        """Call `Peer.retire` on every peer."""
        for peer in self._peers.values():
            peer.retire()

    def close(self) -> None:
        """Stop the background work and close all connections."""
        self._group.close()
        for peer in self._peers.values():
            peer.abort()
