"""Bundles the components for erasure-coded content."""

import contextlib
from collections.abc import Callable, Sequence
from pathlib import Path

from p2pfs import errors
from p2pfs.catalog.pins import Pin
from p2pfs.cluster.cluster_view import Cluster
from p2pfs.cluster.swim.member import ALLOWS_CUTS
from p2pfs.content.fetch_block import Fetcher
from p2pfs.content.stripes.block_exchange import StripeExchange
from p2pfs.content.stripes.local_stripes import LocalStripes
from p2pfs.content.stripes.map_loader import MapLoader
from p2pfs.content.stripes.open_stripe import OpenStripe
from p2pfs.content.stripes.reader import StripeReader
from p2pfs.disks.index.stripe_index import StripeIndexLost
from p2pfs.disks.local_store import LocalStore
from p2pfs.disks.set.disk_set import DiskSet
from p2pfs.formats.ipld.balanced import Block
from p2pfs.formats.ipld.cid import CID
from p2pfs.formats.redundancy import Redundancy
from p2pfs.formats.stripes import stripe_map
from p2pfs.formats.stripes.pieces import MIN_CONTENT_BYTES
from p2pfs.formats.stripes.stripe import Stripe

MAX_OPEN_STRIPES = 32
"""Stripes that wait for more leaves, in all stores of a node. Each holds m buffers. Further stores write replicas.

The stripes of a paused upload do not count, because their parity is in the spool.
"""
MAX_HELD_BYTES = 64 * 1024 * 1024
"""Leaves that wait for a stripe, in all stores of a node. Further ones are cut."""


class StripeStore:
    """One node's access to the stripes of the cluster. Creating it makes `fetcher` read and rebuild their blocks."""

    def __init__(
        self, local: LocalStore, disks: DiskSet, cluster: Cluster, fetcher: Fetcher, data_dir: Path,
        on_upgrade: Callable[[], None], find_pins: Callable[[CID], list[Pin]],
    ) -> None:
        self.fetcher = fetcher
        self.here = LocalStripes(local, disks, data_dir, on_upgrade)
        self.exchange = StripeExchange(self.here, cluster)
        self.loader = MapLoader(self.here, fetcher, find_pins)
        self.reader = fetcher.stripes = StripeReader(self.exchange, self.loader)
        self.open_stripes: set[OpenStripe] = set()
        """Those whose parity is in memory."""
        self.held_bytes = 0

    @property
    def may_cut(self) -> bool:
        """Whether all members allow cut leaves, also those that are down."""
        cluster = self.exchange.cluster
        return not cluster.is_undiscovered and all(it.cuts >= ALLOWS_CUTS for it in cluster.members())

    def needs_map(self, policy: Redundancy, size: int, is_leaf: bool) -> bool:
        """Return whether content may get stripes, so that it cannot share an ingest with other content."""
        return policy.is_coded and (not is_leaf or (size >= MIN_CONTENT_BYTES and self.may_cut))

    @property
    def may_hold(self) -> bool:
        """Whether there is memory for the leaves that wait for a stripe."""
        return self.held_bytes <= MAX_HELD_BYTES

    @property
    def may_open(self) -> bool:
        """Whether there is memory for another open stripe."""
        return len(self.open_stripes) < MAX_OPEN_STRIPES

    def note_cuts(self, stripes: Sequence[Stripe]) -> None:
        """Make cut leaves readable before their map is indexed."""
        self.here.recent_cuts.add(stripes)
        # While leaves may not be cut, the map is false. It must not raise the format.
        self.here.has_cuts |= bool(stripes) and self.may_cut

    def add_unpinned_maps(self, blocks: Sequence[Block]) -> None:
        """Make the stripes of map blocks known before the audit sees their pins, for reads and for reuse.

        Raises Malformed.
        """
        with contextlib.suppress(StripeIndexLost):
            for error in self.loader.index_blocks(dict.fromkeys(blocks, False)).values():
                raise error

    def preload(self, root: CID) -> None:
        """Like `add_unpinned_maps`, for a whole stored map. A part that cannot be read is skipped."""
        with contextlib.suppress(errors.P2pfsError):
            for cid, _ in stripe_map.walk(self.fetcher.branch, [root]):
                self.add_unpinned_maps([Block(cid, self.fetcher.branch(cid))])

    def close(self) -> None:
        """Close the index."""
        self.here.local.run(self.here.index.close)
