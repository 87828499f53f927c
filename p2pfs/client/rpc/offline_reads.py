"""Lets a client take the newest version that its node knows, and says how old that knowledge is."""

import logging
import time

from p2pfs.catalog.verbs import OFFLINE, Knowledge
from p2pfs.net.client_connection import Connection
from p2pfs.units import format_duration, format_time


class OfflineReads:
    """Asks before each request, since the node may be cut off at any moment. It warns once of each such time."""

    def __init__(self) -> None:
        self._reported = Knowledge(is_current=True)

    def announce(self, connection: Connection) -> None:
        """Tell the node, and warn through the logger `p2pfs.client` if it may have missed a store."""
        knowledge = connection.call(OFFLINE, None)
        if knowledge != self._reported and not knowledge.is_current:
            logging.getLogger("p2pfs.client").warning("p2pfs: offline; %s", _describe(knowledge))
        self._reported = knowledge


def _describe(knowledge: Knowledge) -> str:
    if knowledge.until is None:
        return "the node cannot tell when it last heard of all stores, so newer versions may exist"
    age = format_duration(max(1, round(time.time() - knowledge.until)))
    return f"the node knows the stores until {format_time(knowledge.until)}, {age} ago, so newer versions may exist"
