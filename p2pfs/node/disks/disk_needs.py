"""Tells the block store and the rebalancer on how many of this node's disks each replica belongs."""

from __future__ import annotations

import functools
from collections.abc import Callable, Collection, Container

from p2pfs.config import Config
from p2pfs.core.ipld.multihash import Multihash, shard_of
from p2pfs.core.repair.block_decisions import CodedBlocks
from p2pfs.node.members.cluster_view import Cluster
from p2pfs.node.repair.live_set import LiveSet
from p2pfs.node.repair.stripe_mover import disk_copies
from p2pfs.node.stripes.components import StripeStore
from p2pfs.store.disks.disk_set import Copies
from p2pfs.store.disks.rebalance import Among
from p2pfs.store.index.stripe_index import StripeIndexLost


class DiskNeeds:
    """Native threads may call all methods but `refresh`."""

    def __init__(self, cluster: Cluster, config: Callable[[], Config], live_set: LiveSet, stripes: StripeStore) -> None:
        self._cluster = cluster
        self._config = config
        self._live_set = live_set
        self._stripes = stripes
        self.members = 1
        """Among how many members the replicas are shared."""

    def refresh(self) -> None:
        """Count the members. Dead ones count until they are forgotten, so that a failure does not fill the others."""
        self.members = self._cluster.quorum(self._config().cluster.replicas)

    def copies(self, shard: int) -> Copies:
        """See `DiskSet.copies`."""
        settings, members = self._config().cluster, self.members
        if members >= settings.replicas:
            return Copies()
        order = self._cluster.order(shard)
        order += tuple(id for id in self._cluster.disk_counts if id not in order)
        quorum = settings.write_quorum if members == 1 else 1
        return Copies(self._cluster.own_copies(order, settings.replicas), quorum)

    def exceptions(self, among: Among) -> dict[Multihash, int]:
        """See `Needs.exceptions`. Raises StripeIndexLost, rather than treat blocks of stripes as replicas."""
        if not self._stripes.loader.has_seen_parity:
            return {}
        live = self._live_set.shard(among) if isinstance(among, int) else self._live_set.look_up(among)
        replicas, copies_for = CodedBlocks.among(live.values()).replicas, functools.cache(self._copies_for)
        copies = {block: copies_for(shard_of(block), count) for block, count in replicas.items()}
        copies |= dict.fromkeys(self._stripes.here.index.striped_blocks(among), 0)
        if not self._stripes.loader.is_loaded:
            raise StripeIndexLost("the stripes are being indexed")
        return copies

    def _copies_for(self, shard: int, replicas: int) -> int:
        usual = self.copies(shard)
        least = min(usual) if self.members == 1 else usual.target  # a running store may rely on that many
        return max(least, disk_copies(self._cluster, shard, replicas))

    def replicated(self, blocks: Collection[Multihash], exceptions: Container[Multihash]) -> list[Multihash]:
        """See `Needs.replicated`. With parity, a block waits until `exceptions` says how many copies it needs."""
        live = self._live_set.look_up(blocks)
        return [block for block, it in live.items() if it.replicas and (not it.fallback or block in exceptions)]
