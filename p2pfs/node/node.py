"""The composition root: builds a node from its configuration, and starts, drains and stops it."""

import logging
import os
import random
import time
from collections.abc import Callable

from p2pfs import errors, green, metrics
from p2pfs.access.gateway_endpoints import Gateways, Provisioning
from p2pfs.access.invitations import Invitations
from p2pfs.access.node_identity import Identity, check_data_dir, new_node_remedy, warn_if_id_unset
from p2pfs.admin.drain import DRAINING
from p2pfs.buckets.events.notifier import prepare_senders
from p2pfs.buckets.lifecycle_worker import LifecycleWorker
from p2pfs.buckets.master_keys.master_key_worker import MasterKeyWorker
from p2pfs.catalog.catalog import INCOMPLETE_KEY, SYNCED_PREFIX, Catalog
from p2pfs.catalog.tail_writer import TailWriter
from p2pfs.cluster.clock_file import load_checkpoint, save_checkpoint
from p2pfs.cluster.cluster_clock import ClusterClock
from p2pfs.cluster.cluster_view import Cluster
from p2pfs.cluster.gossip import Gossip
from p2pfs.cluster.members_file import COPIES, has_other_members, is_list_lost, load_members
from p2pfs.cluster.membership_saver import MembershipSaver
from p2pfs.cluster.peer_client import Caller, new_instance
from p2pfs.cluster.peer_registry import Peers
from p2pfs.cluster.release_check import refusing_older
from p2pfs.cluster.reverse_dial import ReverseDialer
from p2pfs.cluster.revoked_file import load_revoked, repair_revoked
from p2pfs.cluster.swim.member import Member, default_zone
from p2pfs.cluster.swim.membership import Membership
from p2pfs.cluster.swim.revocation import Revocations
from p2pfs.cluster.swim.table import MemberChange, SwimTiming
from p2pfs.config import Config
from p2pfs.content.blocks_in_flight import busy_disks, choose_page_size, scale_pools
from p2pfs.disks.age_clock import since_boot_s
from p2pfs.disks.datadir import lock_data_dir, prepare_data_dir
from p2pfs.disks.local_store import LocalStore
from p2pfs.formats.placement import PART_TIME_ZONE
from p2pfs.formats.problems import KIT_ADVICE
from p2pfs.formats.redundancy import parity_replicas
from p2pfs.metadata_copy.copier import MetadataCopier
from p2pfs.metadata_copy.disk_copy import CATALOG, LEDGER
from p2pfs.metadata_copy.position import own_position
from p2pfs.metadata_copy.rollback_guard import RollbackGuard
from p2pfs.metadata_copy.settings_file import save_settings
from p2pfs.metadata_copy.worker import MetadataCopyWorker
from p2pfs.net.bulk_tls import BodyThreads
from p2pfs.net.handler_session import Handler, handlers_of, limited_handlers_of
from p2pfs.net.server import Server
from p2pfs.net.tls import PeerIdentity
from p2pfs.node.certificate_watcher import CertificateWatcher
from p2pfs.node.engine import Engine
from p2pfs.node.gateway_supervisor import GatewaySupervisor, spool_limits
from p2pfs.node.ledger_rules import ledger_rules
from p2pfs.node.listener_watcher import ListenerWatcher, options_with_host
from p2pfs.node.own_address import AddressFollower, address_towards, follows_address
from p2pfs.node.subjects import Subjects
from p2pfs.pins.resolve_ref import naming_ref
from p2pfs.protocol.verbs import VERBS
from p2pfs.repair.audit.audit_schedule import AuditWork
from p2pfs.repair.disks.disk_manager import open_disks, use_disks
from p2pfs.repair.disks.disk_monitor import BlockCounter, DiskMonitor, node_weight
from p2pfs.repair.disks.pack_worker import PackWorker
from p2pfs.transfers.tracking import CLIENT_VERBS
from p2pfs.version import VERSION
from p2pfs.worker import Worker, with_parts

log = logging.getLogger(__name__)

DRAIN_STEP_S = 0.02
TLS_THREADS = min(32, max(8, os.cpu_count() or 1))
LEAVE_TIMEOUT_S = 4.0
"""How long a drained node waits at shutdown, in case it has just learned of blocks that others do not have yet."""


class Node:
    """A running node. `start` returns once it is listening, and `wait` returns once it has stopped."""

    def __init__(
        self, config: Config, is_key_replaced: Callable[[Config, str, str], bool] | None = None,
        request_reload: Callable[[], str] = lambda: "no daemon runs this node",
    ) -> None:
        """`request_reload` does what SIGHUP does, and returns why the old configuration stays, or ""."""
        green.check_patched()
        self.config = config
        self.provisioning = Provisioning(is_key_replaced)
        self._request_reload = request_reload
        self.reloading = green.Semaphore()
        """Held while the configuration is read and applied."""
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
        local, self._disks = open_disks(
            self.config, self.identity.id, lambda shard: self.engine.disk_manager.needs.copies(shard),
            lambda block: self.engine.audit.resync.heal(block),
        )
        usage = local.usage()
        checkpoint = load_checkpoint(self._data_dir)  # before the catalog is written
        catalog = self._open_catalog(bool(usage.blocks or not usage.is_exact or self._disks.unavailable()))
        self._guard = RollbackGuard(self._disks)
        self._copier = MetadataCopier(
            self._disks, self._guard, self._disk_replicas, lambda: self.engine.raft_node.ledger.may_lack_rows,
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
            incarnation=int(started * 1000), zone=self._zone(),
            capacity=node_weight(self.config, self._disks), version=VERSION,
        )
        membership = Membership(me, self._timing(), random.Random(), self._revoked, since_boot_s)
        if catalog.get_meta(DRAINING) == "yes":
            membership.drain()
        cluster = Cluster(
            membership, peers, lambda: self.config.repair, bool(self.config.cluster.seeds), self._disks.readable_ids,
            lambda: self.engine.audit.members_changed(),
        )
        cluster.expected_size = self.config.cluster.bootstrap_expect
        if is_list_lost(self._data_dir) and catalog.get_meta_prefix(SYNCED_PREFIX):
            cluster.has_lost_members = True
            log.error(
                "the list of members is lost: this node collects no garbage until another "
                "member contacts it. Set [cluster] seeds; or, if it is the only member, "
                "make %s an empty file and restart", self._data_dir / COPIES[0],
            )
        clock = ClusterClock(cluster, checkpoint, lambda it: local.run(save_checkpoint, self._data_dir, it))
        self._saver = MembershipSaver(self._data_dir, local, cluster, self._disks.sleep.allows_routine)
        self._assemble(started, local, catalog, cluster, clock)
        raft_node = self.engine.raft_node
        local.run(self._guard.record_start, raft_node.run(own_position, catalog, raft_node.ledger))
        local.run(save_settings, self.config)
        self._scale_to_disks()
        membership.merge(time.monotonic(), [row for row in load_members(self._data_dir) if row.id != me.id], "")
        cluster.changed()
        self._update_server_members()
        metrics.PINS.set(catalog.counts().live)
        metrics.TOMBSTONES.set(catalog.counts().removed)
        metrics.VERSION.labels(VERSION).set(1)
        if remark := self.subjects.kits.kit_remark():
            log.info("%s: %s; %s", self.config.node.name, remark, KIT_ADVICE)
        self._start_workers()

    def _rejection_reason(self, principal: PeerIdentity) -> str | None:
        if principal.id in self._revoked:
            return f"{principal.id} was revoked in this cluster"
        return self.identity.rejection_reason(principal)

    def _admit(self, principal: PeerIdentity) -> str | None:
        """Like `_rejection_reason`, for a caller. A client that is let in goes on the list of certificates."""
        reason = self._rejection_reason(principal)
        if reason is None:
            self.subjects.grants.note_use(principal)
        return reason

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
            peer_filter=self._admit, supervise=self._connections.supervise, threads=tls_threads,
        )
        self.address = server.listen_tcp(
            node.listen, self.identity.server_context, options_with_host(self.config, node.listen)
        )
        if node.advertise:
            self.address = node.advertise
        elif follows_address(self.config):
            self.address = address_towards(self.config.cluster.seeds, self.address)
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
        self, started: float, local: LocalStore, catalog: Catalog, cluster: Cluster, clock: ClusterClock
    ) -> None:
        def config() -> Config:
            return self.config

        tail = TailWriter(lambda: self._disks.is_used, lambda *changes: local.run(self._copier.append, *changes))
        gossip = Gossip(cluster, config().cluster.seeds, self._on_members_changed, self._fail, self._on_revoke)
        self.engine = Engine(
            config, local, self._disks, catalog, gossip, cluster, clock, tail, ledger_rules(self._max_backlog),
            self._guard.check_collectable, lambda records: self.subjects.share_targets.end_dead_links(records),
            lambda: self.subjects.disk_reports.hardware.notice_changes(),
        )
        self._gateways = [GatewaySupervisor(config(), section) for section in ("gateway", "s3", "share", "website")]
        self.gateways = Gateways(config, self.identity, cluster, *self._gateways)
        self._certificates = CertificateWatcher(config, self.identity, self._gateways)
        self._metadata_copy = MetadataCopyWorker(self._copier, self._disks, local, cluster)
        self.subjects = Subjects(
            self.engine, config, started, self.identity, self._invitations, self.gateways, self.provisioning,
            self._metadata_copy, self._tls_threads, self._request_reload, self.reloading,
        )
        self.subjects.notifier.configure(local.run(prepare_senders, config()))

    def _scale_to_disks(self) -> None:
        engine = self.engine
        engine.local.disks = busy_disks(self.config)
        scale_pools(engine.local.disks, *engine.buffer_pools)

    def _max_backlog(self) -> int:
        return self.config.s3.webhook_backlog

    def _disk_replicas(self) -> int:
        return parity_replicas(self.config.cluster.parity) or self.config.cluster.replicas

    def _journals_behind(self) -> list[str]:
        raft_node, catalog = self.engine.raft_node, self.engine.catalog.catalog
        has_ledger = bool(raft_node.applied.voters)
        return [CATALOG] * catalog.is_journal_behind + [LEDGER] * (has_ledger and not raft_node.ledger.journal.is_open)

    def _stop_order(self) -> list[Worker | Callable[[], object]]:
        """Return the workers, and the calls that close the other components, in the order in which they stop."""
        engine, subjects = self.engine, self.subjects
        local, cluster, clock = engine.local, engine.cluster, engine.clock
        return [
            subjects.alerts, subjects.monitor, self._certificates, *self._gateways,
            ListenerWatcher(self._server, local, lambda: self.config),
            *([AddressFollower(cluster, lambda: self.config)] if follows_address(self.config) else []),
            self._server.close, local.store.stop_recount, self._connections.close,
            subjects.mirror_worker, subjects.conversion_worker, subjects.binding_watcher, subjects.capacity,
            subjects.events, subjects.grants, subjects.census, engine.audit, subjects.scrub, subjects.traffic,
            DiskMonitor(local, cluster, lambda: self.config, self._fail, self._disks),
            MasterKeyWorker(subjects.master_keys, clock.confirmed_ms),
            subjects.parity_check, PackWorker(local, self._disks, engine.audit, cluster.name),
            subjects.disk_reports, engine.disk_manager,
            engine.stripes.close,
            ReverseDialer(
                lambda: cluster.reverse_clients, lambda it: cluster.peers.get(it).dial(), self._server.serve_dialled,
                cluster.changes,
            ),
            engine.gossip, self._saver, engine.anti_entropy,
            LifecycleWorker(
                engine.raft_node, engine.proposer, lambda: self.config.storage.gc_grace, clock.confirmed_ms,
                self._max_backlog, lambda: engine.audit.passes.collected_ms,
            ),
            subjects.notifier, engine.ledger, engine.catalog, clock,
            engine.reader.close, engine.fetcher.close, cluster.peers.close,
            BlockCounter(local, cluster, engine.audit, self._disks.sleep),
            engine.raft_node.tail.close, self._metadata_copy,
            lambda: local.run(local.store.close), local.close, self._tls_pool.close, subjects.send_threads.close,
            self._lock.close,
        ]

    def _start_workers(self) -> None:
        self._components = self._stop_order()
        workers = [it for it in reversed(self._components) if isinstance(it, Worker)]
        self.subjects.workers += with_parts(workers)
        # No start yields until the gateways', so neither a request nor a loop runs before all workers have their state.
        self._start_server(self._server)
        for worker in workers:
            worker.start()

    def _start_server(self, server: Server) -> None:
        owners = *self.engine.handlers, *self.subjects.handlers
        server.limited_handlers.update(self._wrapped(limited_handlers_of(self.subjects.limiter.narrowed, *owners)))
        server.start(self._wrapped(handlers_of(*owners)))

    def _wrapped(self, handlers: dict[str, Handler]) -> dict[str, Handler]:
        cluster = self.engine.cluster
        handlers |= {name: self.subjects.transfers.track(it) for name, it in handlers.items() if name in CLIENT_VERBS}
        handlers |= {name: naming_ref(it) for name, it in handlers.items() if "ref" in dict(VERBS[name].args[:1])}
        return refusing_older(handlers, cluster.peers.releases, cluster.membership.get)

    def _zone(self) -> str:
        node = self.config.node
        return PART_TIME_ZONE if node.always_on == "no" else node.zone or default_zone(self.address)

    # --- while it runs -------------------------------------------------------------------------------

    def _on_members_changed(self, changes: list[MemberChange]) -> None:
        self._saver.has_changes = True
        self._update_server_members()
        if any(not change.old or change.new == "left" for change in changes):
            # At once: a node that forgot the others would act as a cluster of one, and `forget` waits for the file.
            self._saver.save_members()
        for change in changes:
            if change.new == "alive" and change.old != "alive":
                self.engine.anti_entropy.sync_soon(change.member.id)

    def _update_server_members(self) -> None:
        members = self.engine.cluster.members()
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
        senders = self.engine.local.run(prepare_senders, config)
        self.engine.local.run(self.identity.prepare, config)()
        if set(clusters) - set(self.identity.clusters):
            # Connections that were authenticated with a removed secret must reconnect, in both directions.
            self.engine.cluster.peers.retire()
            log.info(
                "a secret is not accepted any more: closing %d connections that use it", self._server.close_disallowed()
            )
        self.engine.local.run(self._invitations.load, self.identity.clusters)
        self.config = config
        if config.node.control_rights != role:
            log.info(
                "the role of other users of the control socket changed: closing %d connections",
                self._server.close_disallowed(),
            )
        self.engine.cluster.expected_size = config.cluster.bootstrap_expect
        self.subjects.notifier.configure(senders)
        self.engine.gossip.set_seeds(config.cluster.seeds)
        self.engine.cluster.changed()
        self.engine.catalog.catalog.max_records = config.storage.max_pins
        self.engine.local.store.set_limits(config.storage.max_size or None, config.storage.reserve_free)
        self.subjects.spool.limits = spool_limits(config)
        use_disks(self.engine.local, self._disks, config)
        if self._disks.is_used:
            self.engine.raft_node.format_upgraded()
        if not self.engine.cluster.has_disk_fault:
            self.engine.local.run(save_settings, config)
        self._scale_to_disks()
        self.engine.audit.passes.space_freed()
        self.engine.audit.backlog.changes.notify()  # it waits for the old `audit_interval`
        self.subjects.parity_check.period_changed.notify()
        if config.cluster.replicas != replicas:
            self.engine.audit.backlog.add(AuditWork.WALK)  # to find the pins with fewer replicas than the setting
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
        if self.engine.cluster.is_draining:
            self._leave(deadline)  # now: a member that is only reachable by reverse connections needs the listener
        self._server.drain(max(0.0, deadline - time.monotonic()))
        # A disk that is not closed cleanly delays garbage collection, and for ever if that happens every night.
        checks = self._disks.wake()
        while not all(it.is_done for it in checks) and time.monotonic() < deadline:
            green.sleep(DRAIN_STEP_S)

    def _leave(self, deadline: float) -> None:
        """Leave the cluster permanently if this node is drained, so that the operator need not `forget` it."""
        while self.subjects.transfers.running and time.monotonic() < deadline:
            green.sleep(DRAIN_STEP_S)
        if self.subjects.drain.await_drained(LEAVE_TIMEOUT_S):
            self.engine.gossip.leave()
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
