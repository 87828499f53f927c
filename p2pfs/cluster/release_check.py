"""Keeps out the nodes that are older than `features.OLDEST_RELEASE`, whose requests this node no longer knows.

A node names its release in its response to HELLO, so every connection that this node opens is checked. A request of
HELLO says nothing of the kind. A caller is therefore judged by the version in its row. If that is too old, the caller
is called back first, because a saved row may be from before an upgrade.
"""

import contextlib
import functools
import logging
import time
from collections.abc import Callable, Mapping
from typing import NamedTuple

from p2pfs import errors, green
from p2pfs.cluster.features import is_too_old, too_old_message
from p2pfs.cluster.peer_client import CONNECT_S
from p2pfs.cluster.swim.member import Member
from p2pfs.cluster.verbs import MEMBERS, PING
from p2pfs.net.handler_session import Handler, Session
from p2pfs.protocol.hello import HELLO, Hello
from p2pfs.protocol.wire import Line

log = logging.getLogger(__name__)

REFUSAL_TTL_S = 120.0
"""How long a refusal outlasts its last evidence. An older node that still runs renews it with each contact."""


class _Refusal(NamedTuple):
    name: str
    until: float


class ReleaseCheck:
    """Remembers which nodes are too old. Each refusal is a ProtocolError, so that its connection is closed."""

    def __init__(self, say_hello: Callable[[str], object]) -> None:
        """`say_hello` connects to an address, and passes the response to `check_hello`."""
        self._say_hello = say_hello
        self._refusals: dict[str, _Refusal] = {}
        self._admitted: set[str] = set()
        """The IDs that need no call back."""
        self._instances: dict[str, str] = {}
        """What each caller said in its last HELLO. It changes with every start."""

    def is_refused(self, id: str) -> bool:
        """Return whether the node has lately shown that it is too old."""
        return id in self._refusals and time.monotonic() < self._refusals[id].until

    def refused_names(self) -> list[str]:
        """Return the names of those nodes, members or not."""
        return sorted(refusal.name for id, refusal in self._refusals.items() if self.is_refused(id))

    def check_hello(self, id: str, response: Hello) -> None:
        """Judge a node that this one has connected to, given the ID that TLS authenticated. Raises ProtocolError."""
        if not response.release or is_too_old(response.release):
            raise self._refuse(id, response.name)
        self._refusals.pop(id, None)
        self._admitted.add(id)

    def check_instance(self, id: str, instance: str) -> None:
        """Forget the verdict on a caller that has restarted, and repeat a refusal otherwise. Raises ProtocolError.

        An older node logs the errors of HELLO, but not those of gossip, so its operator learns the reason only here.
        """
        if self._instances.get(id) != instance:
            self._instances[id] = instance
            self._refusals.pop(id, None)
            self._admitted.discard(id)
        elif self.is_refused(id):
            raise self._refuse(id, self._refusals[id].name)

    def check_sender(self, row: Member) -> None:
        """Judge the sender of gossip by its own row, which is up to date. Raises ProtocolError."""
        if is_too_old(row.version):
            raise self._refuse(row.id, row.name)
        self.check_caller(row.id, row)

    def check_caller(self, id: str, row: Member | None) -> None:
        """Judge the sender of another request, given its row if it has one. Raises ProtocolError."""
        if row and id not in self._admitted and is_too_old(row.version):
            self._call_back(row)
            if id not in self._admitted:
                raise errors.ProtocolError(too_old_message(row.name))
        if self.is_refused(id):
            raise errors.ProtocolError(too_old_message(self._refusals[id].name))

    def _call_back(self, row: Member) -> None:
        for address in row.addresses:
            with contextlib.suppress(errors.P2pfsError), green.deadline(CONNECT_S, f"HELLO to {row.name}"):
                self._say_hello(address)
                return

    def _refuse(self, id: str, name: str) -> errors.ProtocolError:
        if not self.is_refused(id):
            log.warning("%s", too_old_message(name))
            self._refusals = {other: refusal for other, refusal in self._refusals.items() if self.is_refused(other)}
        self._refusals[id] = _Refusal(name, time.monotonic() + REFUSAL_TTL_S)
        self._admitted.discard(id)
        return errors.ProtocolError(too_old_message(name))


def refusing_older(
    handlers: Mapping[str, Handler], releases: ReleaseCheck, row_of: Callable[[str], Member | None]
) -> dict[str, Handler]:
    """Wrap a node's handlers, so that they serve no member that is too old."""
    def run(handler: Handler, session: Session, line: Line) -> None:
        if session.peer.kind == "member":
            releases.check_caller(session.member_id, row_of(session.member_id))
        handler(session, line)

    # HELLO is how a node is checked, and gossip is judged by the row that it brings.
    unchecked = HELLO.name, PING.name, MEMBERS.name
    return {name: it if name in unchecked else functools.partial(run, it) for name, it in handlers.items()}
