"""Joins the stripe maps of stored files for a root that contains them, without reading or moving their leaves."""

from p2pfs.content.ingest import Ingest
from p2pfs.formats.ipld.balanced import Block
from p2pfs.formats.ipld.cid import CID
from p2pfs.formats.redundancy import Coding, Redundancy, shared_coding
from p2pfs.formats.stripes.stripe_map import MapBuilder


class JoinedMap:
    """The map of a composed file or a snapshot. The caller keeps the files live until the new root is referenced."""

    def __init__(self, ingest: Ingest, policy: Redundancy) -> None:
        """`ingest` stores the new map blocks. `policy` is that of the new root, and may be one of replicas."""
        self._ingest = ingest
        self._policy = policy
        self._map = MapBuilder()
        self._is_pending = False

    def add(self, root: CID, coding: Coding | None) -> None:
        """Include a file that is stored with `coding`."""
        if shared := shared_coding(root, coding, self._policy):
            self._is_pending |= shared.is_pending
            if shared.map is not None:
                self._store(self._map.link(shared.map))

    def finish(self) -> Coding | None:
        """Store the rest of the map, and return the coding of the new root. It is pending if that of any file is."""
        root, blocks = self._map.finish()
        self._store(blocks)
        return Coding(self._policy, root, self._is_pending) if root or self._policy.is_coded else None

    def _store(self, blocks: list[Block]) -> None:
        for cid, data in blocks:
            self._ingest.replicate(cid, memoryview(data))
