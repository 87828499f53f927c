"""Who asks for a change to a name."""

import functools
import pwd
from collections.abc import Callable
from typing import NamedTuple

from p2pfs.catalog.history import MAX_AUTHOR_CHARS
from p2pfs.net.handler_session import Session
from p2pfs.protocol.limits import Limit
from p2pfs.protocol.rights import Right


class Caller(NamedTuple):
    """The client of a request, or the user for whom a gateway acts."""

    author: str
    rights: Right
    limit: Limit
    check_awaited: Callable[[], None]
    """See `Session.check_awaited`."""

    @classmethod
    def of(cls, session: Session, node_name: str, role: str | None = None, user: str = "") -> Caller:
        """Only the node's own user, and so its gateways, may say that it acts for another `user`."""
        peer = session.peer
        if peer.uid is None:
            author = peer.name
        elif user and not peer.issuer:
            author = user
        else:
            author = f"{_login_name(peer.uid)}@{node_name}"
        printable = "".join(filter(str.isprintable, author))[:MAX_AUTHOR_CHARS]
        return cls(printable, session.rights_as(role), session.limit, session.check_awaited)


@functools.cache
def _login_name(uid: int) -> str:
    try:
        return pwd.getpwuid(uid).pw_name
    except KeyError:  # as in a container
        return str(uid)
