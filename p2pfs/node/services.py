"""Bundles the components of a node, for the code that needs many of them. `node.py` wires them together."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import NamedTuple

from p2pfs import green
from p2pfs.access.access_keys import AccessKeys
from p2pfs.access.identity import Identity
from p2pfs.access.invitations import Invitations
from p2pfs.access.revoker import Revoker
from p2pfs.buckets.bucket_objects import Objects
from p2pfs.buckets.events.notifier import Notifier
from p2pfs.buckets.master_keys.master_keys import MasterKeys
from p2pfs.catalog.anti_entropy import AntiEntropy
from p2pfs.catalog.replicated_catalog import ReplicatedCatalog
from p2pfs.cluster.cluster_clock import ClusterClock
from p2pfs.cluster.cluster_view import Cluster
from p2pfs.cluster.gossip import Gossip
from p2pfs.cluster.handshake import Caller
from p2pfs.config import Config
from p2pfs.config.value_types import is_wildcard
from p2pfs.content.fetch_block import Fetcher
from p2pfs.content.reading.reader import Reader
from p2pfs.content.reading.small_reads import SmallReader
from p2pfs.content.replicate import Replicator
from p2pfs.content.stripes.components import StripeStore
from p2pfs.content.upload import Uploads
from p2pfs.conversion.pending_records import PendingRecords
from p2pfs.disks.buffers import BufferPool
from p2pfs.disks.local_store import LocalStore
from p2pfs.health.alerts import TargetState
from p2pfs.health.capacity_trend import SpaceSample
from p2pfs.health.history import History
from p2pfs.health.traffic_samples import TrafficLog
from p2pfs.ledger.proposer import Proposer
from p2pfs.ledger.raft_membership import RaftCluster
from p2pfs.ledger.raft_node import RaftNode
from p2pfs.ledger.replicated_ledger import ReplicatedLedger
from p2pfs.metadata_copy.worker import MetadataCopyWorker
from p2pfs.net.bulk_tls import BodyThreads
from p2pfs.net.client_connection import split_address
from p2pfs.net.handler_session import Session
from p2pfs.net.pacing.spool import Spool
from p2pfs.node import auto_https
from p2pfs.node.gateway_process import GatewaySupervisor
from p2pfs.repair.audit.audit import Audit
from p2pfs.repair.disks.disk_manager import DiskManager
from p2pfs.repair.disks.reports import DiskReports
from p2pfs.repair.gc_roots import GcRoots
from p2pfs.repair.scrub.scrub import Scrub
from p2pfs.worker import Worker


class ActiveTransfer(NamedTuple):
    """A transfer in progress."""

    kind: str
    ref: str
    """The REF being read; empty for uploads."""
    since: float
    """Start time, in Unix seconds."""


@dataclass
class Services:
    """The components of one node. `config` is replaced on SIGHUP."""

    config: Config
    caller: Caller
    identity: Identity
    started: float
    local: LocalStore
    own_buffers: BufferPool
    """Buffers for the stores and gets that this node coordinates."""
    serve_buffers: BufferPool
    """Buffers for serving members. They are never held while waiting for a peer."""
    paced_buffers: BufferPool
    """Buffers for streams that are paced by a client."""
    spool: Spool
    """Holds what waits for slow clients."""
    send_threads: green.NativePool
    """Threads that copy into clients' sockets. They never wait, so a busy disk does not delay a send."""
    tls_threads: BodyThreads
    cluster: Cluster
    gossip: Gossip
    clock: ClusterClock
    replicated_catalog: ReplicatedCatalog
    anti_entropy: AntiEntropy
    ledger: ReplicatedLedger
    raft_node: RaftNode
    raft_cluster: RaftCluster
    proposer: Proposer
    objects: Objects
    notifier: Notifier
    revoker: Revoker
    access_keys: AccessKeys
    master_keys: MasterKeys
    fetcher: Fetcher
    replicator: Replicator
    stripes: StripeStore
    gc_roots: GcRoots
    conversions: PendingRecords
    uploads: Uploads
    reader: Reader
    small_reader: SmallReader
    audit: Audit
    disk_manager: DiskManager
    disk_reports: DiskReports
    scrub: Scrub
    traffic: TrafficLog
    metadata_copy: MetadataCopyWorker
    invitations: Invitations
    http_gateway: GatewaySupervisor
    s3_gateway: GatewaySupervisor
    share_gateway: GatewaySupervisor
    workers: list[Worker] = field(default_factory=list)
    """All workers and their parts."""
    transfers: dict[Session, ActiveTransfer] = field(default_factory=dict)
    """The transfers in progress, for TRANSFERS."""
    space_samples: list[SpaceSample] = field(default_factory=list)
    """The history of the cluster's space, in the order of recording."""
    history: History = field(default_factory=History)
    alerts: dict[str, TargetState] = field(default_factory=dict)
    """What this node knows about each of its targets for alerts."""
    reloading: green.Semaphore = field(default_factory=green.Semaphore)
    """Held while the configuration is read and applied."""
    reload: Callable[[], str] = lambda: "no daemon runs this node"
    """Does what SIGHUP does. Returns why the old configuration stays, or ""."""
    mirror_added: green.Event = field(default_factory=green.Event)
    is_provisioning: bool = False
    """Whether `p2pfs-node s3` has yet to create its key and buckets. Health checks fail until it has."""
    is_key_replaced: Callable[[Config, str, str], bool] | None = None
    """Until then, whether it is going to remove an access key with this name and secret."""


def gateway_url(services: Services, gateway: GatewaySupervisor, is_local: bool = False) -> str:
    """Return a gateway's URL, or "" if it is not running. A wildcard address is replaced with the node's host."""
    scheme, _, address = gateway.url.rstrip("/").partition("://")
    if not address or not is_wildcard(address):
        return gateway.url
    if is_local and gateway.has_auto_https:
        scheme = "http"  # so that a browser on this machine needs no authority
    host = "127.0.0.1" if is_local else services.cluster.membership.me.addresses[0].rpartition(":")[0]
    return f"{scheme}://{host}:{split_address(address)[1]}/"


def authorities_for(services: Services, gateway: GatewaySupervisor) -> str:
    """Return the certificates that a gateway's clients must trust, or "" if they are not the node's own."""
    return auto_https.authorities(services.config, services.identity.https_roots) if gateway.has_auto_https else ""
