"""Wires the engine together: the content-addressed peer store, on which every other subject stands."""

from collections.abc import Callable

from p2pfs.catalog.anti_entropy import AntiEntropy
from p2pfs.catalog.catalog import Catalog
from p2pfs.catalog.decider import Decider
from p2pfs.catalog.freshness import Freshness
from p2pfs.catalog.pins import Pin
from p2pfs.catalog.replicated_catalog import ReplicatedCatalog
from p2pfs.catalog.tail_writer import TailWriter
from p2pfs.cluster.cluster_clock import ClusterClock
from p2pfs.cluster.cluster_view import Cluster
from p2pfs.cluster.gossip import Gossip
from p2pfs.cluster.own_disks import disk_quorum
from p2pfs.config import Config
from p2pfs.content.block_leases import Uncommitted
from p2pfs.content.block_server import BlockServer
from p2pfs.content.fetch_block import Fetcher
from p2pfs.content.reading.reader import Reader
from p2pfs.content.reading.small_reads import SmallReader
from p2pfs.content.replicate import Replicator
from p2pfs.content.stripes.components import StripeStore
from p2pfs.content.upload import Uploads
from p2pfs.disks.buffers import BufferPool
from p2pfs.disks.datadir import Packing
from p2pfs.disks.layout import TEMP
from p2pfs.disks.local_store import LocalStore
from p2pfs.disks.set.disk_set import DiskSet
from p2pfs.ledger.replicated_ledger import ReplicatedLedger
from p2pfs.ledger.storage.transaction_hooks import Rules
from p2pfs.repair.audit.audit import Audit
from p2pfs.repair.disks.disk_manager import DiskManager
from p2pfs.repair.gc_roots import GcRoots


class Engine:
    """Only the wiring in this package takes it as a whole. Every other component gets the parts that it needs."""

    def __init__(
        self, config: Callable[[], Config], local: LocalStore, disks: DiskSet, catalog: Catalog, gossip: Gossip,
        cluster: Cluster, clock: ClusterClock, tail: TailWriter, rules: Rules, check_metadata: Callable[[], None],
        on_publish: Callable[[list[Pin]], None], on_disk_check: Callable[[], None],
    ) -> None:
        """`check_metadata` raises Unready while `data_dir` may be outdated, so that nothing is collected.

        `on_publish` is that of `ReplicatedCatalog`, and `on_disk_check` that of `DiskManager`.
        """
        def replicas() -> int:
            return config().cluster.replicas

        def check_collectable() -> None:
            local.run(check_metadata)
            ledger.check_collectable()

        start, data_dir = config(), config().node.data_dir
        self.local, self.disks, self.cluster, self.gossip, self.clock = local, disks, cluster, gossip, clock
        self.own_buffers = own = BufferPool("own", start.node.buffers // 2)
        """For the stores and gets that this node coordinates."""
        self.serve_buffers = BufferPool("serve", start.node.buffers // 4)
        """For serving members. They are never held while waiting for a peer."""
        self.paced_buffers = BufferPool("paced", start.node.buffers // 4)
        """For streams that are paced by a client."""
        self.buffer_pools = own, self.serve_buffers, self.paced_buffers

        self.catalog = ReplicatedCatalog(
            catalog, cluster, data_dir / "catalog.jsonl", clock, tail, lambda pins: self.audit.pins_changed(pins),
            lambda: self.anti_entropy.start_over(), on_publish, lambda id: self.anti_entropy.sync_soon(id),
        )
        self.anti_entropy: AntiEntropy = AntiEntropy(
            self.catalog, cluster, data_dir, start.repair.sync_interval, lambda peer: self.ledger.look_for_ledger(peer)
        )
        self.freshness = Freshness(self.anti_entropy, cluster, lambda: config().cluster.write_quorum)
        self.decider = Decider(cluster, self.catalog, self.freshness)
        self.ledger = ledger = ReplicatedLedger(
            data_dir, cluster, tail, rules,
            lambda result: self.audit.pins_changed(self.gc_roots.changed_by(result)), disks.sleep.allows_routine,
        )
        self.raft_node, self.proposer = ledger.raft_node, ledger.proposer

        self.fetcher = Fetcher(local, cluster, own, replicas)
        self.reader = Reader(local, self.fetcher, own, self.paced_buffers)
        self.small_reader = SmallReader(local, self.fetcher, own, replicas)
        self.replicator = Replicator(local, cluster, data_dir / TEMP, Uncommitted(lambda: self.raft_node.writes_since))
        self.stripes = StripeStore(
            local, disks, cluster, self.fetcher, data_dir, self.raft_node.format_upgraded,
            lambda root: self.catalog.run(catalog.pins_with_maps, root),
        )
        cluster.membership.report_cuts(allows=disks.registry.packing >= Packing.SMALL)

        self.gc_roots: GcRoots = GcRoots(
            self.catalog, self.raft_node, check_collectable, replicas, ledger.checks.check_complete, ledger.catch_up
        )
        self.audit: Audit = Audit(
            self.stripes, self.replicator, self.anti_entropy, self.gc_roots, config, lambda: self.disk_manager
        )
        self.disk_manager: DiskManager = DiskManager(
            local, disks, cluster, config, self.audit, self.stripes, on_disk_check
        )
        self.uploads = Uploads(
            cluster, self.replicator, self.stripes, self.reader, own, config,
            lambda: disk_quorum(cluster, disks, config()), lambda: self.proposer.undecided_at,
        )

        blocks = BlockServer(local, self.stripes, self.serve_buffers)
        self.handlers: list[object] = [
            cluster, cluster.peers, gossip, self.anti_entropy, self.freshness, self.decider, ledger, self.raft_node,
            ledger.raft_cluster,
            self.proposer, blocks, self.audit.dropped_maps,
        ]
        """The components that handle the verbs of members."""
