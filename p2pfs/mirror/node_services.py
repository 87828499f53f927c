"""What mirrors need of the node that keeps them."""

from collections.abc import Callable
from dataclasses import dataclass

from p2pfs.access.access_keys import AccessKeys
from p2pfs.buckets.master_keys.master_keys import MasterKeys
from p2pfs.buckets.redundancy_policies import Policies
from p2pfs.catalog.replicated_catalog import ReplicatedCatalog
from p2pfs.cluster.cluster_clock import ClusterClock
from p2pfs.cluster.cluster_view import Cluster
from p2pfs.config import Config
from p2pfs.content.fetch_block import Fetcher
from p2pfs.content.stripes.components import StripeStore
from p2pfs.content.upload import Uploads
from p2pfs.disks.local_store import LocalStore
from p2pfs.ledger.replicated_ledger import ReplicatedLedger
from p2pfs.net.bulk_tls import BodyThreads
from p2pfs.repair.disks.disk_manager import DiskManager
from p2pfs.restore.pins import PinRestorer
from p2pfs.restore.rows import RowRestores


@dataclass
class MirrorSite:
    """The parts of a node that its copies of other clusters are written to."""

    config: Callable[[], Config]
    local: LocalStore
    tls_threads: BodyThreads
    cluster: Cluster
    clock: ClusterClock
    ledger: ReplicatedLedger
    access_keys: AccessKeys
    master_keys: MasterKeys
    fetcher: Fetcher
    stripes: StripeStore
    uploads: Uploads
    disk_manager: DiskManager
    catalog: ReplicatedCatalog
    policies: Policies
    row_restores: RowRestores
    pin_restorer: PinRestorer
