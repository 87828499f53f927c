"""The roots that nodes have named to a limited client, with which it can prove the CIDs below them to another node."""

from p2pfs.formats.ipld.cid import CID
from p2pfs.pins.verbs import MAX_ROOTS


class KnownRoots:
    """The most recent ones. Each step is atomic, so threads and forked processes need no lock."""

    def __init__(self) -> None:
        self._roots: dict[CID, None] = {}

    def add(self, root: CID) -> None:
        """Note that a root is in use."""
        self._roots.pop(root, None)
        self._roots[root] = None
        if len(self._roots) > 2 * MAX_ROOTS:
            self._roots = dict.fromkeys(list(self._roots)[-MAX_ROOTS:])

    def latest(self) -> list[CID]:
        """Return them, the last used first."""
        return list(self._roots)[: -MAX_ROOTS - 1 : -1]
