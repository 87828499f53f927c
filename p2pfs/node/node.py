"""The composition root: builds a node from its configuration, and starts, drains and stops it."""

from __future__ import annotations

import logging
import os
import random
import time
from collections.abc import Callable

from p2pfs import errors, green, metrics
from p2pfs.access.access_keys import AccessKeys
from p2pfs.access.identity import Identity, check_data_dir, new_node_remedy, warn_if_id_unset
from p2pfs.access.invitations import Invitations
from p2pfs.access.revoker import Revoker
from p2pfs.buckets.bucket_objects import Objects
from p2pfs.buckets.events.notifier import Notifier, prepare_senders
from p2pfs.buckets.lifecycle_worker import LifecycleWorker
from p2pfs.buckets.master_keys.keyring import Keyring
from p2pfs.buckets.master_keys.master_key_worker import MasterKeyWorker
from p2pfs.buckets.master_keys.master_keys import MasterKeys
from p2pfs.buckets.master_keys.recovery_keys import RecoveryKeys
from p2pfs.catalog.anti_entropy import AntiEntropy
from p2pfs.catalog.catalog import INCOMPLETE_KEY, SYNCED_PREFIX, Catalog
from p2pfs.catalog.replicated_catalog import ReplicatedCatalog
from p2pfs.catalog.tail_writer import TailWriter
from p2pfs.cluster.clock_file import load_checkpoint, save_checkpoint
from p2pfs.cluster.cluster_clock import ClusterClock
from p2pfs.cluster.cluster_view import Cluster
from p2pfs.cluster.gossip import Gossip
from p2pfs.cluster.handshake import Caller, new_instance
from p2pfs.cluster.members_file import COPIES, has_other_members, is_list_lost, load_members
from p2pfs.cluster.membership_saver import MembershipSaver
from p2pfs.cluster.peer_registry import Peers
from p2pfs.cluster.reverse_dial import ReverseDialer
from p2pfs.cluster.revoked_file import load_revoked, repair_revoked
from p2pfs.cluster.swim.member import Member, default_zone
from p2pfs.cluster.swim.membership import MemberChange, Membership, SwimTiming
from p2pfs.cluster.swim.revocation import Revocations
from p2pfs.config import Config
from p2pfs.content.block_leases import Uncommitted
from p2pfs.content.blocks_in_flight import busy_disks, choose_page_size, scale_pools
from p2pfs.content.fetch_block import Fetcher
from p2pfs.content.reading.reader import Reader
from p2pfs.content.reading.small_reads import SmallReader
from p2pfs.content.replicate import Replicator
from p2pfs.content.stripes.components import StripeStore
from p2pfs.content.upload import Uploads
from p2pfs.conversion.pending_records import PendingRecords
from p2pfs.disks.buffers import BufferPool
from p2pfs.disks.datadir import lock_data_dir, prepare_data_dir
from p2pfs.disks.layout import TEMP
from p2pfs.disks.local_store import LocalStore
from p2pfs.formats.problems import KIT_ADVICE
from p2pfs.formats.redundancy import parity_replicas
from p2pfs.health.traffic_samples import TrafficLog
from p2pfs.ledger.replicated_ledger import ReplicatedLedger
from p2pfs.metadata_copy.copier import MetadataCopier
from p2pfs.metadata_copy.disk_copy import CATALOG, LEDGER
from p2pfs.metadata_copy.position import own_position
from p2pfs.metadata_copy.rollback_guard import RollbackGuard
from p2pfs.metadata_copy.settings_file import save_settings
from p2pfs.metadata_copy.worker import MetadataCopyWorker
from p2pfs.net.bulk_tls import BodyThreads
from p2pfs.net.pacing.spool import Spool
from p2pfs.net.server import Server
from p2pfs.net.tls import PeerIdentity
from p2pfs.node import gateway_child
from p2pfs.node.alerts.worker import AlertWorker
from p2pfs.node.certificate_watcher import CertificateWatcher
from p2pfs.node.conversion.worker import ConversionWorker
from p2pfs.node.gateway_process import GatewaySupervisor, spool_limits
from p2pfs.node.handlers import verb_table
from p2pfs.node.ledger_rules import ledger_rules
from p2pfs.node.listeners import ListenerWatcher, options_with_host
from p2pfs.node.mirror.worker import MirrorWorker
from p2pfs.node.pins.dead_links import end_dead_links
from p2pfs.node.recovery.lost_bindings import BindingWatcher
from p2pfs.node.recovery.recovery_kit import kit_remark
from p2pfs.node.services import Services
from p2pfs.node.status.drain import DRAINING, await_drained
from p2pfs.node.status.health_monitor import HealthMonitor
from p2pfs.node.status.usage import CapacityRecorder, HistoryRecorder
from p2pfs.repair.audit.audit import Audit
from p2pfs.repair.audit.audit_schedule import AuditWork
from p2pfs.repair.disks.disk_manager import DiskManager, open_disks, use_disks
from p2pfs.repair.disks.disk_monitor import BlockCounter, DiskMonitor, node_weight
from p2pfs.repair.disks.pack_worker import PackWorker
from p2pfs.repair.gc_roots import GcRoots
from p2pfs.repair.scrub.parity_check import ParityCheck
from p2pfs.repair.scrub.scrub import Scrub
from p2pfs.version import VERSION
from p2pfs.worker import Worker, with_parts

log = logging.getLogger(__name__)

SEND_THREADS = 2
DRAIN_STEP_S = 0.02
TLS_THREADS = min(32, max(8, os.cpu_count() or 1))
LEAVE_TIMEOUT_S = 4.0
"""How long a drained node waits at shutdown, in case it has just learned of blocks that others do not have yet."""


class Node:
    """A running node. `start` returns once it is listening, and `wait` returns once it has stopped."""

    def __init__(self, config: Config, is_key_replaced: Callable[[Config, str, str], bool] | None = None) -> None:
        green.check_patched()
        self.config = config
        self._is_key_replaced = is_key_replaced
        self._data_dir = config.node.data_dir
        self._connections = green.Group("connections")
        self._stopped = green.Event()
        self._failure: BaseException | None = None

    # --- start ---------------------------------------------------------------------------------------

    def start(self) -> None:
        """Open the store, bind the sockets and start all workers. Raises P2pfsError with advice for the operator."""
        started = time.time()
        choose_page_size()
        check_data_dir(self.config)
        prepare_data_dir(self._data_dir)
        self._lock = lock_data_dir(self._data_dir)
        self._invitations = Invitations(self._data_dir)
        self.identity = Identity(self._data_dir, self.config, self._invitations.context)
        self._invitations.load(self.identity.clusters)
        warn_if_id_unset(self.config, self.identity.id)
        local, self._disks = open_disks(self.config, self.identity.id)
        usage = local.usage()
        checkpoint = load_checkpoint(self._data_dir)  # before the catalog is written
        catalog = self._open_catalog(bool(usage.blocks or not usage.is_exact or self._disks.unavailable()))
        self._guard = RollbackGuard(self._disks)
        self._copier = MetadataCopier(
            self._disks, self._guard, self._disk_replicas, lambda: self.services.raft_node.ledger.may_lack_rows,
            self._journals_behind,
        )
        local.run(self._guard.check_at_start, catalog, has_other_members(self._data_dir))
        caller = Caller(self.identity.id, self.config.node.name, new_instance(started))
        self._revoked = self._load_revoked()
        self._tls_pool = green.NativePool("tls", TLS_THREADS)
        tls_threads = self._tls_threads = BodyThreads(self._tls_pool.run, TLS_THREADS)
        peers = Peers(caller, self.identity.client_context, self._rejection_reason, tls_threads)
        self._server = self._bind(tls_threads)
        me = Member(
            id=self.identity.id, name=self.config.node.name, addresses=(self.address,),
            incarnation=int(started * 1000), zone=self.config.node.zone or default_zone(self.address),
            capacity=node_weight(self.config, self._disks), version=VERSION,
        )
        membership = Membership(me, self._timing(), random.Random(), self._revoked)
        if catalog.get_meta(DRAINING) == "yes":
            membership.drain()
        cluster = Cluster(membership, peers, self.config.repair.out_after, bool(self.config.cluster.seeds))
        cluster.expected_size = self.config.cluster.bootstrap_expect
        cluster.disk_losses.own_disks = self._disks.readable_ids
        if is_list_lost(self._data_dir) and catalog.get_meta_prefix(SYNCED_PREFIX):
            cluster.has_lost_members = True
            log.error(
                "the list of members is lost: this node collects no garbage until another "
                "member contacts it. Set [cluster] seeds; or, if it is the only member, "
                "make %s an empty file and restart", self._data_dir / COPIES[0],
            )
        clock = ClusterClock(cluster, checkpoint, lambda it: local.run(save_checkpoint, self._data_dir, it))
        self._saver = MembershipSaver(self._data_dir, local, cluster, self._disks.sleep.allows_routine)
        self.services = self._assemble(started, caller, local, catalog, cluster, clock)
        self.services.replicated_catalog.end_dead_links = lambda records: end_dead_links(self.services, records)
        raft_node = self.services.raft_node
        local.run(self._guard.record_start, raft_node.run(own_position, catalog, raft_node.ledger))
        local.run(save_settings, self.config)
        self._scale_to_disks()
        membership.merge(time.monotonic(), [row for row in load_members(self._data_dir) if row.id != me.id], "")
        cluster.changed()
        self._update_server_members()
        metrics.PINS.set(catalog.counts().live)
        metrics.TOMBSTONES.set(catalog.counts().removed)
        metrics.VERSION.labels(VERSION).set(1)
        if remark := kit_remark(self.services):
            log.info("%s: %s; %s", self.config.node.name, remark, KIT_ADVICE)
        self._start_workers()

    def _rejection_reason(self, principal: PeerIdentity) -> str | None:
        if principal.id in self._revoked:
            return f"{principal.id} was revoked in this cluster"
        return self.identity.rejection_reason(principal)

    def _load_revoked(self) -> Revocations:
        revoked = Revocations(load_revoked(self._data_dir))
        if self.identity.id in revoked:
            raise errors.Refused(
                f"the identity of this node, {self.identity.id}, was revoked; {new_node_remedy(self.config)}"
            )
        repair_revoked(self._data_dir, revoked.all())
        return revoked

    def _open_catalog(self, may_have_blocks: bool) -> Catalog:
        catalog = Catalog(self._data_dir / "catalog.sqlite")
        if catalog.quarantined:
            log.error("the catalog was damaged and has been reset; it is refilled from the other members")
        snapshot = self._data_dir / "catalog.jsonl"
        catalog.max_records = self.config.storage.max_pins
        restored = catalog.refill(snapshot)
        if restored is not None:
            log.warning("the catalog was rebuilt from %s: %d records", snapshot, restored)
        elif catalog.is_new and may_have_blocks:
            catalog.set_meta(INCOMPLETE_KEY, "yes")
        return catalog

    def _bind(self, tls_threads: BodyThreads) -> Server:
        node = self.config.node
        server = Server(
            self._connections.spawn, max_connections=node.max_connections,
            peer_filter=self._rejection_reason, supervise=self._connections.supervise, threads=tls_threads,
        )
        self.address = server.listen_tcp(
            node.listen, self.identity.server_context, options_with_host(self.config, node.listen)
        )
        if node.advertise:
            self.address = node.advertise
        self.control_path = str(self.config.control_path)
        server.listen_unix(self.control_path, node.control_mode, lambda: self.config.node.control_rights)
        return server

    def _timing(self) -> SwimTiming:
        repair = self.config.repair
        return SwimTiming(
            probe_interval_s=repair.probe_interval, probe_timeout_s=repair.probe_timeout,
            suspicion_min_s=repair.suspicion_min, sync_interval_s=repair.push_pull_interval,
        )

    def _assemble(
        self, started: float, caller: Caller, local: LocalStore, catalog: Catalog, cluster: Cluster, clock: ClusterClock
    ) -> Services:
        config = self.config
        own = BufferPool("own", config.node.buffers // 2)
        paced = BufferPool("paced", config.node.buffers // 4)
        tail = TailWriter(lambda: self._disks.is_used, lambda *changes: local.run(self._copier.append, *changes))
        replicated_catalog = ReplicatedCatalog(catalog, cluster, self._data_dir / "catalog.jsonl", clock, tail)
        anti_entropy = AntiEntropy(replicated_catalog, cluster, self._data_dir, config.repair.sync_interval)
        rules = ledger_rules(self._max_backlog)
        ledger = ReplicatedLedger(self._data_dir, cluster, config.repair.out_after, tail, rules)
        ledger.checks.allows_routine = self._disks.sleep.allows_routine
        notifier = Notifier(ledger.raft_node, ledger.proposer, self._max_backlog)
        notifier.configure(local.run(prepare_senders, config))

        def check_collectable() -> None:
            local.run(self._guard.check_collectable)
            ledger.check_collectable()

        gc_roots = GcRoots(
            replicated_catalog, ledger.raft_node, check_collectable, self._replicas, ledger.checks.check_complete,
            ledger.catch_up,
        )
        fetcher = Fetcher(local, cluster, own, self._replicas)
        replicator = Replicator(
            local, cluster, self._data_dir / TEMP, Uncommitted(lambda: ledger.raft_node.writes_since)
        )
        stripes = StripeStore(local, self._disks, cluster, fetcher, self._data_dir, ledger.raft_node.format_upgraded)
        cluster.membership.report_cuts(allows=self._disks.registry.has_packs)
        stripes.loader.reads.find_pins = lambda root: replicated_catalog.run(catalog.find_cid, root)
        audit = Audit(stripes, replicator, anti_entropy, gc_roots, lambda: self.config)
        self._parity_check = ParityCheck(stripes, lambda: self.config.storage.scrub_period)
        keyring = Keyring(cluster, local, lambda: self.config)
        scrub_checks = replicated_catalog.check, ledger.scrub, keyring.check, self._parity_check.check_sample
        disk_manager = DiskManager(local, self._disks, cluster, lambda: self.config, audit, stripes)
        self._gateways = [GatewaySupervisor(config, section) for section in ("gateway", "s3", "share", "website")]
        self._certificates = CertificateWatcher(lambda: self.config, self.identity, self._gateways)
        gossip = Gossip(cluster, config.cluster.seeds, self._on_members_changed, self._fail, self._on_revoke)
        metadata_copy = MetadataCopyWorker(self._copier, self._disks, local, cluster)
        revoker = Revoker(
            ledger, gossip, clock.confirmed_ms, metadata_copy.await_revocations, gateway_child.outdate_caches
        )
        reader = Reader(local, fetcher, own, paced)
        return Services(
            config=config,
            caller=caller,
            identity=self.identity,
            started=started,
            local=local,
            own_buffers=own,
            serve_buffers=BufferPool("serve", config.node.buffers // 4),
            paced_buffers=paced,
            spool=Spool(spool_limits(config), local.run),
            send_threads=green.NativePool("send", SEND_THREADS),
            tls_threads=self._tls_threads,
            cluster=cluster,
            gossip=gossip,
            clock=clock,
            replicated_catalog=replicated_catalog,
            anti_entropy=anti_entropy,
            ledger=ledger,
            raft_node=ledger.raft_node,
            raft_cluster=ledger.raft_cluster,
            proposer=ledger.proposer,
            objects=Objects(ledger.raft_node, ledger.proposer, clock.object_stamp_ms),
            notifier=notifier,
            revoker=revoker,
            access_keys=AccessKeys(ledger, self.identity, self._revoked, clock.object_stamp_ms),
            master_keys=MasterKeys(
                keyring, RecoveryKeys(local, replicated_catalog, lambda: self.config), ledger, clock.object_stamp_ms,
            ),
            fetcher=fetcher,
            replicator=replicator,
            stripes=stripes,
            gc_roots=gc_roots,
            conversions=PendingRecords(
                replicated_catalog, ledger.raft_node, ledger.proposer, cluster.id, self._replicas
            ),
            uploads=Uploads(
                cluster, replicator, stripes, reader, own, lambda: self.config, disk_manager.reports.quorum,
                lambda: ledger.proposer.undecided_at,
            ),
            reader=reader,
            small_reader=SmallReader(local, fetcher, own, self._replicas),
            audit=audit,
            disk_manager=disk_manager,
            disk_reports=disk_manager.reports,
            scrub=Scrub(local, self._data_dir, lambda: self.config, scrub_checks, self._disks.sleep),
            traffic=TrafficLog(),
            metadata_copy=metadata_copy,
            invitations=self._invitations,
            http_gateway=self._gateways[0],
            s3_gateway=self._gateways[1],
            share_gateway=self._gateways[2],
            is_key_replaced=self._is_key_replaced,
        )

    def _scale_to_disks(self) -> None:
        services = self.services
        services.local.disks = busy_disks(self.config)
        scale_pools(services.local.disks, services.own_buffers, services.serve_buffers, services.paced_buffers)

    def _replicas(self) -> int:
        return self.config.cluster.replicas

    def _max_backlog(self) -> int:
        return self.config.s3.webhook_backlog

    def _disk_replicas(self) -> int:
        return parity_replicas(self.config.cluster.parity) or self._replicas()

    def _journals_behind(self) -> list[str]:
        raft_node, catalog = self.services.raft_node, self.services.replicated_catalog.catalog
        has_ledger = bool(raft_node.applied.voters)
        return [CATALOG] * catalog.is_journal_behind + [LEDGER] * (has_ledger and not raft_node.ledger.journal.is_open)

    def _stop_order(self) -> list[Worker | Callable[[], object]]:
        """Return the workers, and the calls that close the other components, in the order in which they stop."""
        services = self.services
        local, cluster, clock = services.local, services.cluster, services.clock
        return [
            AlertWorker(services), HealthMonitor(services), self._certificates, *self._gateways,
            ListenerWatcher(self._server, local, lambda: self.config),
            self._server.close, local.store.stop_recount, self._connections.close,
            MirrorWorker(services), ConversionWorker(services), BindingWatcher(services), CapacityRecorder(services),
            HistoryRecorder(services), services.audit, services.scrub, services.traffic,
            DiskMonitor(local, cluster.membership, lambda: self.config, self._fail, self._disks),
            MasterKeyWorker(services.master_keys, clock.confirmed_ms),
            self._parity_check, PackWorker(local, self._disks, services.audit, services.caller.name),
            services.disk_manager,
            services.stripes.close,
            ReverseDialer(
                lambda: cluster.reverse_clients, lambda it: cluster.peers.get(it).dial(), self._server.serve_dialled
            ),
            services.gossip, self._saver, services.anti_entropy,
            LifecycleWorker(
                services.raft_node, services.proposer, lambda: self.config.storage.gc_grace, clock.confirmed_ms,
                self._max_backlog, lambda: services.audit.passes.collected_ms,
            ),
            services.notifier, services.ledger, services.replicated_catalog, clock,
            services.reader.close, services.fetcher.close, cluster.peers.close,
            BlockCounter(local, cluster, services.audit, self._disks.sleep),
            services.raft_node.tail.close, services.metadata_copy,
            lambda: local.run(local.store.close), local.close, self._tls_pool.close, services.send_threads.close,
            self._lock.close,
        ]

    def _start_workers(self) -> None:
        self._components = self._stop_order()
        workers = [it for it in reversed(self._components) if isinstance(it, Worker)]
        self.services.workers = list(with_parts(workers))
        # No start yields until the gateways', so neither a request nor a loop runs before all callbacks are set.
        self._server.start(verb_table.bind(self.services))
        for worker in workers:
            worker.start()

    # --- while it runs -------------------------------------------------------------------------------

    def _on_members_changed(self, changes: list[MemberChange]) -> None:
        self._saver.has_changes = True
        self._update_server_members()
        if any(not change.old or change.new == "left" for change in changes):
            # At once: a node that forgot the others would act as a cluster of one, and `forget` waits for the file.
            self._saver.save_members()
        for change in changes:
            if change.new == "alive" and change.old != "alive":
                self.services.anti_entropy.sync_soon(change.member.id)

    def _update_server_members(self) -> None:
        members = self.services.cluster.members()
        self._server.set_members({it.id: it.addresses for it in members if it.id != self.identity.id})

    def _on_revoke(self) -> None:
        self._server.close_disallowed(force=True)
        self._saver.save_revoked()

    def _fail(self, error: BaseException) -> None:
        """Stop the node with the error of an essential component."""
        if self._failure is None:
            self._failure = error
        self._stopped.set()

    def reload(self, config: Config) -> None:
        """Apply the settings that can change at runtime. Raises P2pfsError, in which case nothing has changed."""
        clusters, role = self.identity.clusters, self.config.node.control_rights
        replicas = self.config.cluster.replicas
        senders = self.services.local.run(prepare_senders, config)
        self.services.local.run(self.identity.prepare, config)()
        if set(clusters) - set(self.identity.clusters):
            # Connections that were authenticated with a removed secret must reconnect, in both directions.
            self.services.cluster.peers.retire()
            log.info(
                "a secret is not accepted any more: closing %d connections that use it", self._server.close_disallowed()
            )
        self.services.local.run(self._invitations.load, self.identity.clusters)
        self.config = self.services.config = config
        if config.node.control_rights != role:
            log.info(
                "the role of other users of the control socket changed: closing %d connections",
                self._server.close_disallowed(),
            )
        self.services.cluster.out_after_s = config.repair.out_after
        self.services.cluster.expected_size = config.cluster.bootstrap_expect
        self.services.notifier.configure(senders)
        self.services.gossip.set_seeds(config.cluster.seeds)
        self.services.cluster.changed()
        self.services.replicated_catalog.catalog.max_records = config.storage.max_pins
        self.services.local.store.set_limits(config.storage.max_size or None, config.storage.reserve_free)
        self.services.spool.limits = spool_limits(config)
        use_disks(self.services.local, self._disks, config)
        if self._disks.is_used:
            self.services.raft_node.format_upgraded()
        if not self.services.cluster.has_disk_fault:
            self.services.local.run(save_settings, config)
        self._scale_to_disks()
        self.services.audit.passes.space_freed()
        if config.cluster.replicas != replicas:
            self.services.audit.backlog.add(AuditWork.WALK)  # to find the pins with fewer replicas than the setting
        self._certificates.refresh()
        for gateway in self._gateways:
            gateway.reload(config)

    def wait(self) -> None:
        """Block until the node has stopped. Raises the error of an essential component that failed."""
        self._stopped.wait()
        if self._failure is not None:
            raise self._failure

    # --- shutdown ------------------------------------------------------------------------------------

    def drain(self, grace_s: float) -> None:
        """Stop accepting connections and requests, and give running ones up to `grace_s` to finish.

        The gateways drain first, because one HTTP download makes many requests to this node.
        """
        deadline = time.monotonic() + grace_s
        for gateway in self._gateways:
            gateway.drain()
        while any(gateway.is_busy() for gateway in self._gateways) and time.monotonic() < deadline:
            green.sleep(DRAIN_STEP_S)
        if self.services.cluster.is_draining:
            self._leave(deadline)  # now: a member that is only reachable by reverse connections needs the listener
        self._server.drain(max(0.0, deadline - time.monotonic()))
        # A disk that is not closed cleanly delays garbage collection, and for ever if that happens every night.
        checks = self._disks.wake()
        while not all(it.is_done for it in checks) and time.monotonic() < deadline:
            green.sleep(DRAIN_STEP_S)

    def _leave(self, deadline: float) -> None:
        """Leave the cluster permanently if this node is drained, so that the operator need not `forget` it."""
        while self.services.transfers and time.monotonic() < deadline:
            green.sleep(DRAIN_STEP_S)
        if await_drained(self.services, LEAVE_TIMEOUT_S):
            self.services.gossip.leave()
        else:
            log.warning("this node is not drained yet, so it stays a member; start it again to finish the drain")

    def stop(self) -> None:
        """Close everything. Acknowledged data is already on disk, so durability does not depend on this.

        If a step fails, for example on a full disk, the error is logged and the remaining steps still run.
        """
        for component in self._components:
            try:
                (component.stop if isinstance(component, Worker) else component)()
            except (errors.P2pfsError, OSError) as error:
                log.error("while stopping: %s", error)
            except Exception:  # otherwise the process would stay for ever, half stopped
                log.exception("while stopping")
        self._stopped.set()
