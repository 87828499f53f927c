"""Wires the subjects that stand on the engine. Each feature has one paragraph here, and nothing else in `node/`."""

from collections.abc import Callable

from p2pfs import green
from p2pfs.access.access_keys import AccessKeys
from p2pfs.access.gateway_endpoints import Gateways, Provisioning
from p2pfs.access.grant_list import GrantList
from p2pfs.access.invitations import Invitations
from p2pfs.access.joining import JoinHandlers
from p2pfs.access.key_handlers import KeyHandlers
from p2pfs.access.node_identity import Identity
from p2pfs.access.revoker import Revoker
from p2pfs.access.token_handlers import Logins
from p2pfs.admin.accept import AcceptHandlers
from p2pfs.admin.alerts import AlertWorker
from p2pfs.admin.apply import Applier
from p2pfs.admin.audit_scrub_gc import Maintenance
from p2pfs.admin.diagnostics import Diagnostics
from p2pfs.admin.disks import DiskHandlers
from p2pfs.admin.drain import Drain
from p2pfs.admin.explain import Explainer
from p2pfs.admin.foreign_disks import ForeignRecovery
from p2pfs.admin.members import MemberHandlers
from p2pfs.admin.metrics_handler import Gauges
from p2pfs.admin.status import StatusHandlers
from p2pfs.backup.dump_and_load import DumpHandlers
from p2pfs.backup.kit_maker import KitMaker
from p2pfs.buckets.bucket_objects import Objects
from p2pfs.buckets.events.notifier import Notifier
from p2pfs.buckets.handlers.ledger_rows import RowHandlers
from p2pfs.buckets.handlers.manage_buckets import BucketHandlers
from p2pfs.buckets.handlers.read_objects import ObjectLookups
from p2pfs.buckets.handlers.write_objects import ObjectWrites
from p2pfs.buckets.master_keys.handlers import MasterKeyHandlers
from p2pfs.buckets.master_keys.keyring import Keyring
from p2pfs.buckets.master_keys.master_keys import MasterKeys
from p2pfs.buckets.master_keys.recovery_keys import RecoveryKeys
from p2pfs.buckets.redundancy_policies import Policies
from p2pfs.config import Config
from p2pfs.conversion.convert_record import Converter
from p2pfs.conversion.handlers import Marking
from p2pfs.conversion.map_renewal import MapRenewal
from p2pfs.conversion.pending_records import PendingRecords
from p2pfs.conversion.worker import ConversionWorker
from p2pfs.disk_health.reports import DiskReports
from p2pfs.du.census import Census
from p2pfs.formats.stripes.status_records import Backlog
from p2pfs.health.fault_logger import HealthMonitor
from p2pfs.health.local_problems import LocalProblems
from p2pfs.health.parity import ParitySurvey
from p2pfs.health.recorders import CapacityRecorder, HistoryRecorder, TrafficLog
from p2pfs.health.space import SpaceSurvey
from p2pfs.health.survey import HealthSurvey
from p2pfs.metadata_copy.worker import MetadataCopyWorker
from p2pfs.mirror.change_feed import Feed
from p2pfs.mirror.handlers import MirrorCommands
from p2pfs.mirror.node_services import MirrorSite
from p2pfs.mirror.worker import MirrorWorker
from p2pfs.net.bulk_tls import BodyThreads
from p2pfs.net.pacing.spool import Spool
from p2pfs.node import gateway_child
from p2pfs.node.engine import Engine
from p2pfs.node.gateway_supervisor import spool_limits
from p2pfs.pins.browse import BrowseHandlers
from p2pfs.pins.differences import DifferenceHandlers
from p2pfs.pins.folder import FolderHandlers
from p2pfs.pins.inform_holders import PinPublisher
from p2pfs.pins.limited import Limiter
from p2pfs.pins.link_object import LinkHandlers
from p2pfs.pins.list_pins import ListHandlers
from p2pfs.pins.lookup import LookupHandlers
from p2pfs.pins.overlaps import Overlaps
from p2pfs.pins.read import ReadHandlers
from p2pfs.pins.remove import RemoveHandlers
from p2pfs.pins.resolve_ref import Resolver
from p2pfs.pins.search.handlers import SearchHandlers
from p2pfs.pins.snapshot import Snapshots
from p2pfs.pins.stat_and_list import StatHandlers
from p2pfs.pins.versions import Versions
from p2pfs.pins.writing.append import Appender
from p2pfs.pins.writing.directory_editor import DirectoryEditor
from p2pfs.pins.writing.edit_pins import EditHandlers
from p2pfs.pins.writing.rename import RenameHandlers
from p2pfs.pins.writing.store import StoreHandlers
from p2pfs.pins.writing.store_batch import BatchStoreHandlers
from p2pfs.pins.writing.undo_removal import Restorer
from p2pfs.pins.writing.version_writer import VersionWriter
from p2pfs.repair.scrub.parity_check import ParityCheck
from p2pfs.repair.scrub.scrub import Scrub
from p2pfs.restore.content import ContentRestorer
from p2pfs.restore.discarded_history import ConflictHandlers
from p2pfs.restore.missing_part_macs import Bindings, BindingWatcher
from p2pfs.restore.pins import PinRestorer
from p2pfs.restore.rows import RowRestores
from p2pfs.shares.handlers import ShareHandlers
from p2pfs.shares.targets import Targets
from p2pfs.transfers.streams import Streams
from p2pfs.transfers.tracking import Transfers
from p2pfs.worker import Worker

SEND_THREADS = 2


class Subjects:
    """The attributes are what `Node` starts, reloads and stops."""

    def __init__(
        self, engine: Engine, config: Callable[[], Config], started: float, identity: Identity,
        invitations: Invitations, gateways: Gateways, provisioning: Provisioning, metadata_copy: MetadataCopyWorker,
        tls_threads: BodyThreads, reload: Callable[[], str], reloading: green.Semaphore,
    ) -> None:
        """`reload` does what SIGHUP does, and returns why the old configuration stays. It holds `reloading`."""
        local, cluster, clock = engine.local, engine.cluster, engine.clock
        catalog, ledger, audit = engine.catalog, engine.ledger, engine.audit
        stripes, uploads, reader = engine.stripes, engine.uploads, engine.reader
        self.workers: list[Worker] = []
        """All workers of the node and their parts, for `status`."""
        self.handlers: list[object] = []
        """The components that handle verbs."""

        # disk_health/
        self.disk_reports = disk_reports = DiskReports(engine.disks, local, cluster, config, engine.disk_manager)

        # transfers/
        self.spool = spool = Spool(spool_limits(config()), local.run)
        self.send_threads = send_threads = green.NativePool("send", SEND_THREADS)
        streams = Streams(engine.paced_buffers, spool, send_threads, stripes, reader)
        self.transfers = Transfers(audit.pace)
        self.handlers += [self.transfers]

        # access/
        self.revoker = revoker = Revoker(
            ledger, engine.gossip, clock.confirmed_ms, metadata_copy.await_revocations, gateway_child.outdate_caches
        )
        access_keys = AccessKeys(ledger, identity, cluster.membership.revoked, clock.object_stamp_ms)
        self.grants = grants = GrantList(config().node.data_dir, identity, local, cluster, clock)
        logins = Logins(identity, cluster, revoker, access_keys, gateways, grants)
        self.handlers += [
            revoker, logins, grants, JoinHandlers(config, identity, local, cluster, invitations),
            KeyHandlers(config, clock, ledger, revoker, access_keys, provisioning, gateways),
        ]

        # buckets/
        self.objects = objects = Objects(engine.raft_node, engine.proposer, clock.object_stamp_ms)
        self.master_keys = master_keys = MasterKeys(
            Keyring(cluster, local, config), RecoveryKeys(local, catalog, config), ledger, clock.object_stamp_ms
        )
        self.notifier = notifier = Notifier(engine.raft_node, engine.proposer, lambda: config().s3.webhook_backlog)
        policies = Policies(config, cluster, ledger, objects, stripes, disk_reports)
        self.handlers += [
            RowHandlers(config, clock, ledger, stripes, uploads, policies, revoker.leases.recall),
            MasterKeyHandlers(cluster, clock, ledger, master_keys),
            BucketHandlers(clock, ledger, objects, master_keys, policies),
            ObjectLookups(
                local, engine.paced_buffers, ledger, objects, master_keys, engine.reader.runs, stripes,
                engine.small_reader,
            ),
            ObjectWrites(
                local, engine.own_buffers, engine.proposer, objects, master_keys, engine.fetcher, stripes, uploads,
                streams, policies,
            ),
        ]

        # pins/
        anti_entropy, freshness, fetcher = engine.anti_entropy, engine.freshness, engine.fetcher
        resolver = Resolver(config, catalog, anti_entropy, freshness, objects, fetcher, stripes)
        publisher = PinPublisher(cluster, catalog, anti_entropy, stripes, uploads)
        versions = Versions(config, local, cluster, fetcher, catalog, publisher)
        writer = VersionWriter(catalog, freshness, engine.decider, versions)
        overlaps = Overlaps(catalog, fetcher)
        editor = DirectoryEditor(fetcher, reader, stripes, uploads, overlaps, writer)
        restorer = Restorer(anti_entropy, freshness, stripes, uploads, catalog, versions, overlaps)
        self.limiter = limiter = Limiter(resolver, versions, restorer)
        self.handlers += [
            StoreHandlers(
                config, cluster, objects, stripes, uploads, reader, disk_reports, catalog, streams, policies, versions,
                writer, editor, Appender(reader, uploads, writer, editor),
            ),
            BatchStoreHandlers(uploads, catalog, policies, versions, writer, editor),
            LookupHandlers(anti_entropy, freshness, stripes, reader, catalog),
            ReadHandlers(master_keys, stripes, reader, resolver, engine.small_reader, streams),
            DifferenceHandlers(config, local, stripes, reader, resolver, versions, streams),
            StatHandlers(engine.paced_buffers, objects, fetcher, reader, catalog, resolver),
            ListHandlers(anti_entropy, freshness, reader, catalog, versions, restorer),
            SearchHandlers(freshness, fetcher, catalog, resolver),
            BrowseHandlers(engine.raft_node, stripes, catalog, versions),
            FolderHandlers(anti_entropy, freshness, engine.raft_node, objects, master_keys, stripes, fetcher, catalog),
            EditHandlers(
                config, cluster, engine.replicator, stripes, uploads, catalog, versions, writer, editor, restorer
            ),
            RenameHandlers(engine.replicator, uploads, catalog, versions, writer, editor),
            RemoveHandlers(config, cluster, clock, anti_entropy, objects, catalog, resolver, editor),
            restorer, overlaps,
            Snapshots(
                local, ledger, objects, fetcher, engine.replicator, stripes, uploads, catalog, policies, versions,
                writer,
            ),
            LinkHandlers(
                objects, master_keys, engine.replicator, uploads, reader, engine.small_reader, resolver, streams,
                policies,
            ),
        ]

        # restore/
        restored_content = ContentRestorer(stripes, uploads, audit)
        row_restores = RowRestores(config, ledger, revoker, access_keys, master_keys, policies, restored_content)
        pin_restorer = PinRestorer(config, cluster, catalog, policies, versions, restored_content)
        bindings = Bindings(local, ledger, master_keys, reader)
        self.binding_watcher = BindingWatcher(bindings)
        self.handlers += [bindings, ConflictHandlers(ledger, row_restores)]

        # health/
        def backlog() -> Backlog:
            return conversions.backlog

        self.parity_check = ParityCheck(stripes, lambda: config().storage.scrub_period)
        checks = catalog.check, ledger.scrub, master_keys.keyring.check, self.parity_check.check_sample
        self.scrub = scrub = Scrub(local, config().node.data_dir, config, checks, engine.disks.sleep)
        self.traffic = traffic = TrafficLog()
        parity = ParitySurvey(config, cluster, stripes, disk_reports, policies)
        space = SpaceSurvey(
            config, local, cluster, stripes, audit, engine.disk_manager, disk_reports, catalog, backlog, policies,
            parity,
        )
        local_problems = LocalProblems(
            config, cluster, ledger, access_keys, stripes, audit, disk_reports, self.workers, catalog, provisioning,
            gateways, space,
        )
        self.health = health = HealthSurvey(
            config, cluster, ledger, audit, engine.disk_manager, disk_reports, scrub, backlog, local_problems, parity
        )
        self.capacity = capacity = CapacityRecorder(
            config, local, cluster, clock, engine.raft_node, policies, space, health
        )
        self.events = events = HistoryRecorder(config, local, cluster, engine.disk_manager, scrub)
        self.monitor = HealthMonitor(cluster, catalog, engine.raft_node, audit, disk_reports, health, events.history)
        self.handlers += [space, local_problems, capacity, events]

        # shares/
        self.share_targets = targets = Targets(
            cluster, freshness, engine.raft_node, objects, revoker, fetcher, stripes, reader, catalog, resolver
        )
        shares = ShareHandlers(
            config, identity, cluster, engine.gossip, clock, ledger, revoker, gateways, logins, targets, limiter
        )
        anti_entropy.keeps_removals_since = shares.oldest_link_ms
        self.handlers += [shares]

        # conversion/
        self.conversions = conversions = PendingRecords(
            catalog, engine.raft_node, engine.proposer, cluster.id, lambda: config().cluster.replicas
        )
        converter = Converter(
            config, local, cluster, engine.anti_entropy, ledger, engine.fetcher, stripes, conversions, uploads, reader,
            audit, policies, space, health,
        )
        self.map_renewal = MapRenewal(
            cluster, engine.anti_entropy, engine.raft_node, engine.fetcher, stripes, conversions, uploads, audit
        )
        self.conversion_worker = ConversionWorker(converter, self.map_renewal, catalog)
        self.handlers += [Marking(
            config, local, cluster, engine.anti_entropy, engine.raft_node, objects, engine.fetcher, stripes,
            engine.gc_roots, conversions, disk_reports, catalog, resolver, policies, space, health,
        )]

        # backup/
        self.kits = kits = KitMaker(config, local, cluster, master_keys)
        self.handlers += [
            kits,
            DumpHandlers(
                config, local, cluster, anti_entropy, freshness, ledger, master_keys, catalog, row_restores,
                pin_restorer,
            ),
        ]

        # mirror/
        self.mirrors = mirrors = MirrorSite(
            config, local, tls_threads, cluster, clock, ledger, access_keys, master_keys, engine.fetcher, stripes,
            uploads, engine.disk_manager, catalog, policies, row_restores, pin_restorer,
        )
        self.mirror_worker = MirrorWorker(mirrors)
        self.handlers += [MirrorCommands(mirrors), Feed(clock, ledger, reader, catalog, streams)]

        # du/
        self.census = Census(
            local, engine.raft_node, engine.fetcher.branch, engine.gc_roots,
            lambda wanted: disk_reports.replicas(wanted=wanted) or min(wanted, cluster.size),
        )
        self.handlers += [self.census]

        # admin/
        self.reports = reports = StatusHandlers(
            config, started, local, engine.buffer_pools, cluster,
            engine.replicator, audit, disk_reports, scrub, traffic, self.workers, catalog, policies, space, parity,
            health, mirrors,
        )
        self.alerts = AlertWorker(config, reloading, cluster, catalog, reports, events.history)
        self.drain = drain = Drain(
            config, local, cluster, engine.anti_entropy, ledger, master_keys, stripes, engine.gc_roots, audit,
            engine.disk_manager, catalog, health,
        )
        self.handlers += [
            reports, self.alerts, drain,
            Gauges(
                config, identity, local, cluster, ledger, notifier, audit, engine.disk_manager, disk_reports, scrub,
                backlog, local_problems, reports, mirrors,
            ),
            Diagnostics(
                config, identity, started, local, cluster, master_keys, engine.disk_manager, disk_reports, gateways,
                kits,
            ),
            Explainer(config, cluster, engine.fetcher, stripes, reader, resolver, audit, disk_reports, catalog),
            Maintenance(config, cluster, engine.replicator, audit, scrub, catalog),
            DiskHandlers(
                config, local, cluster, engine.gossip, engine.raft_node, engine.disk_manager, disk_reports,
                metadata_copy, reload, drain,
            ),
            ForeignRecovery(
                config, local, cluster, engine.anti_entropy, ledger, engine.fetcher, engine.replicator, engine.gc_roots,
                audit,
            ),
            MemberHandlers(
                local, cluster, engine.gossip, ledger, revoker, stripes, engine.gc_roots, audit, engine.disk_manager,
                metadata_copy, health,
            ),
            AcceptHandlers(local, cluster, clock, ledger, audit, engine.disk_manager, metadata_copy, catalog),
            Applier(config, clock, ledger, objects, revoker, access_keys, master_keys, policies),
        ]
