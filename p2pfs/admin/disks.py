"""Handles DISKS, which lists disks, and DISK, which changes them."""

import os
from collections.abc import Callable
from dataclasses import dataclass

from p2pfs import errors, green
from p2pfs.admin import verbs
from p2pfs.admin.drain import Drain
from p2pfs.admin.status_verbs import CLUSTER_DISKS
from p2pfs.admin.verbs import DiskChange, DiskRequest, DiskSettings, DiskUpgrade, KnownDisk
from p2pfs.cluster.cluster_view import Cluster
from p2pfs.cluster.gossip import Gossip
from p2pfs.cluster.peer_client import PeerClient
from p2pfs.cluster.swim.member import Member
from p2pfs.config import Config
from p2pfs.content.progress import Work, keeping_alive, report_progress
from p2pfs.disk_health.reports import DiskReports
from p2pfs.disk_health.verbs import NODE_DISKS, DiskReport, NodeDisks
from p2pfs.disks.local_store import LocalStore
from p2pfs.disks.set.mounted_disk import DATA_DIR_ID
from p2pfs.disks.set.registry import DRAINED, DRAINING, DiskRecord
from p2pfs.formats.problems import printable_text
from p2pfs.ledger.raft_node import RaftNode
from p2pfs.metadata_copy.worker import MetadataCopyWorker
from p2pfs.net.handler_session import handles
from p2pfs.net.server import Session
from p2pfs.protocol.rights import Right
from p2pfs.repair.disks.disk_manager import DiskManager
from p2pfs.transfers.streams import send_rows

POLL_S = 0.2
UPGRADE_S = 15.0
STUCK_STATES = ("missing", "failed", "read-only")
"""States in which a drain cannot end."""


@dataclass
class DiskHandlers:
    """Lists the cluster's disks, and changes this node's."""

    config: Callable[[], Config]
    local: LocalStore
    cluster: Cluster
    gossip: Gossip
    raft_node: RaftNode
    disk_manager: DiskManager
    disk_reports: DiskReports
    metadata_copy: MetadataCopyWorker
    reload: Callable[[], str]
    draining: Drain

    @handles(NODE_DISKS)
    def node_disks(self, session: Session, request: None) -> NodeDisks:
        """Return this node's disks."""
        return NodeDisks(tuple(self.disk_reports.of_node()))

    @handles(CLUSTER_DISKS)
    def cluster_disks(self, session: Session, request: None) -> None:
        """Send a row for each disk of each member."""
        send_rows(session, self.disk_reports.of_cluster())

    @handles(verbs.DISK)
    def change_disk(self, session: Session, request: DiskRequest) -> DiskChange:
        """Drain a disk of this node, cancel that, or forget or accept it."""
        action, name, should_wait = request
        if should_wait and action != "drain":
            raise errors.UsageError("`wait` applies only to a drain")
        disks = self.disk_manager.disks
        try:
            if action in ("forget", "accept"):
                record = self.local.run(disks.forget if action == "forget" else disks.accept, name)
            else:
                if action == "drain":
                    self._require_enough_disks(name)
                record = self.local.run(disks.drain, name, action == "cancel")
        except errors.NotFound:
            self._refuse_foreign_disk(name)
            raise
        self.metadata_copy.await_settings()
        response = self._progress(record)
        if should_wait:
            client = Work()
            with report_progress(session, lambda: response, client.fail):
                while response.mode == DRAINING and response.state not in STUCK_STATES:
                    green.sleep(POLL_S)
                    client.check()
                    response = self._progress(record)
        return response

    @handles(verbs.RELOAD)
    def reload_disks(self, session: Session, request: None) -> DiskSettings:
        """Unlike SIGHUP, this tells when it has ended, and how. The response is what `disk add` has to know."""
        if Right.LOCAL not in session.peer.rights:
            raise errors.Forbidden("this works only on the node's own machine; run it there, with sudo")
        with keeping_alive(session):  # a disk that hangs delays it
            if failure := self.reload():
                raise errors.ConfigError(f"the node cannot reload: {failure}. Correct that, and try again")
            self.metadata_copy.await_settings()
        self.disk_manager.notice_changes()  # so that the next STATUS has the work that follows
        self.disk_reports.hardware.disks_changed.notify()
        config, records = self.config(), self.disk_manager.disks.registry.records
        return DiskSettings(
            listed=list(dict.fromkeys(map(str, config.storage.disks))), file=str(config.disks_file or ""),
            known=[KnownDisk(it.id, it.path, it.mode) for it in records.values()], uid=os.geteuid(), gid=os.getegid(),
            reserve_bytes=config.storage.reserve_free,
        )

    @handles(verbs.UPGRADE_NODE)
    def upgrade_node(self, session: Session, request: None) -> DiskUpgrade:
        """Upgrade the format of this node's disks."""
        return self._upgrade([])

    @handles(verbs.UPGRADE)
    def upgrade_all(self, session: Session, request: None) -> DiskUpgrade:
        """The format is each node's own affair, so a member that fails holds up no other."""
        return self._upgrade([it for it in self.cluster.members() if it.id != self.cluster.id])

    def _upgrade(self, others: list[Member]) -> DiskUpgrade:
        def ask(peer: PeerClient) -> None:
            peer.call("bulk", lambda it: it.call(verbs.UPGRADE_NODE, None, UPGRADE_S), UPGRADE_S)

        cluster = self.cluster
        self.local.run(self.disk_manager.disks.allow_packs)
        self.raft_node.format_upgraded()
        self.metadata_copy.await_settings()
        cluster.membership.report_cuts(allows=True)
        self.gossip.announce()  # a `convert` may follow at once
        responses = cluster.ask_peers(ask, UPGRADE_S, [it.id for it in others if it.is_reachable])
        upgraded = sorted(map(cluster.name_of, responses.results))
        if paths := self.disk_manager.disks.without_packs():
            raise errors.NoSpace(
                f"the new marker is not written yet on {', '.join(paths)} of {cluster.name}; it needs some free space "
                "and inodes there (`df`, `df -i`)" + f"; upgraded: {', '.join(upgraded)}" * bool(upgraded)
            )
        failed = [it for it in others if it.id not in responses.results]
        reasons = {it.name: printable_text(str(responses.failures.get(it.id, "it is down"))) for it in failed}
        return DiskUpgrade(sorted([cluster.name, *upgraded]), reasons)

    def _require_enough_disks(self, name: str) -> None:
        """Raise Refused if draining this disk would lower the number of replicas, or leave too few disks for a stripe.
        """
        disks = self.disk_reports.own()
        if any(_is_named(it, name) and it.is_working and it.id != DATA_DIR_ID for it in disks):
            remaining, target = sum(it.is_working for it in disks) - 1, self.disk_reports.target_copies()
            if 0 < remaining < target:
                raise errors.Refused(
                    f"this node should keep blocks on {target} disks, and only {remaining} would remain; add a disk "
                    "first, or lower [cluster] replicas or parity on every node"
                )
            self.draining.require_disks_for_stripes(remaining)

    def _refuse_foreign_disk(self, name: str) -> None:
        disks = self.disk_reports.of_cluster()
        owners = {it.node for it in disks if _is_named(it, name) and it.node_id != self.cluster.id}
        if owners:
            raise errors.Refused(
                f"{printable_text(name)} is a disk of {', '.join(sorted(owners))}, not of {self.cluster.name}; run the "
                "command there, or name that node with --node"
            )

    def _progress(self, record: DiskRecord) -> DiskChange:
        disks, unlisted = self.disk_reports.of_node(), "ok" if record.id == DATA_DIR_ID else "forgotten"
        disk = next((it for it in disks if it.id == record.id), DiskReport("", "", record.id, record.path, unlisted))
        mode = self.disk_manager.disks.registry.records.get(record.id, record).mode
        waits_for = ""
        if mode == DRAINING and disk.state not in (DRAINING, DRAINED):
            waits_for = f"the disk, which is {disk.state}"
        elif mode == DRAINING and not any(it.state == "ok" for it in disks):
            waits_for = "free space on another disk"
        return DiskChange(
            record.id, printable_text(disk.path), mode, disk.state, disk.blocks, disk.used_bytes, waits_for
        )


def _is_named(disk: DiskReport, name: str) -> bool:
    return bool(disk.id) and (name == disk.id or os.path.normpath(name) == disk.path)
