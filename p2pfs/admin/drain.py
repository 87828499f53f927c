"""Handles DRAIN and CANSTOP, which prepare for this node's absence: for ever, or for a while."""

import time
from collections.abc import Callable
from dataclasses import dataclass

from p2pfs import errors, green
from p2pfs.admin import verbs
from p2pfs.admin.audit_scrub_gc import AuditWaiter
from p2pfs.admin.verbs import CanStop, Drained, DrainRequest, DrainStep
from p2pfs.buckets.master_keys.master_key_status import keys_needed_here
from p2pfs.buckets.master_keys.master_keys import MasterKeys
from p2pfs.catalog.anti_entropy import AntiEntropy
from p2pfs.catalog.replicated_catalog import ReplicatedCatalog
from p2pfs.cluster.cluster_view import Cluster
from p2pfs.config import Config
from p2pfs.content.progress import report_progress
from p2pfs.content.stripes.components import StripeStore
from p2pfs.disks.local_store import LocalStore
from p2pfs.health.health import check_stop
from p2pfs.health.ledger_view import check_voter_stop
from p2pfs.health.survey import HealthSurvey, lost_pin
from p2pfs.ledger.replicated_ledger import ReplicatedLedger
from p2pfs.net.handler_session import handles
from p2pfs.net.server import Session
from p2pfs.protocol import wire
from p2pfs.protocol.verbs import Tick
from p2pfs.repair.audit.audit import Audit
from p2pfs.repair.disks.disk_manager import DiskManager
from p2pfs.repair.gc_roots import GcRoots

HANDOVER_POLL_S = 2.0
"""Interval between checks that the other members have the pins of a draining node."""
MAX_LISTED_PINS = 100
"""Maximum number of pins listed in a response."""
DRAINING = "draining"
"""Key in the catalog's notes. Its value is `yes` while this node drains, so that a restart resumes the drain."""
POLL_S = 0.2


@dataclass
class Drain:
    """Checks whether this node can be done without, and hands its data over."""

    config: Callable[[], Config]
    local: LocalStore
    cluster: Cluster
    anti_entropy: AntiEntropy
    ledger: ReplicatedLedger
    master_keys: MasterKeys
    stripes: StripeStore
    gc_roots: GcRoots
    audit: Audit
    disk_manager: DiskManager
    catalog: ReplicatedCatalog
    health: HealthSurvey

    @handles(verbs.DRAIN)
    def drain(self, session: Session, request: DrainRequest) -> Drained:
        """Hand this node's shards over to the others. With `wait`, respond once they hold all of its data.

        With `dry_run`, only check whether that is possible, and respond with the present state.
        """
        membership, replicated_catalog = self.cluster.membership, self.catalog
        should_drain = not request.cancel
        if should_drain and not membership.me.drains:
            if loss := self.ledger.proposer.loss_reason or self.ledger.gap_reason:
                raise errors.Refused(f"a drain moves only the blocks that the ledger refers to, and {loss}")
            self.require_enough_members()
            self.require_disks_for_stripes(own_disks_left=0)
        if request.dry_run:
            return self.drain_status()
        replicated_catalog.run(replicated_catalog.catalog.set_meta, DRAINING, "yes" if should_drain else "no")
        membership.drain(should_drain)
        self.cluster.is_drain_resumed = False
        self.cluster.changed()
        response = self.drain_status()
        if request.wait:
            waiter = AuditWaiter(self.audit)
            with report_progress(session, self.remaining_work, waiter.fail):
                # Respond with the check that ended the wait: in a busy cluster, another one might see a store in
                # flight.
                while response.is_draining and not response.is_drained:
                    green.sleep(HANDOVER_POLL_S if self.audit.is_drained else POLL_S)
                    waiter.check()
                    response = self.drain_status()
        return response

    @handles(verbs.CANSTOP)
    def can_stop(self, session: Session, request: Tick) -> CanStop:
        """Query the peers about every live block on this node, and about the state of their ledgers."""
        cluster = self.cluster
        waiter = AuditWaiter(self.audit)
        with report_progress(session, waiter.progress, waiter.fail):
            sources, has_rows = self.gc_roots.sources, self.ledger.raft_node.is_complete
            audit_pass = self.audit.find_sole_replicas()
            waiter.wait_for_pass(audit_pass)
            report = audit_pass.report
            try:
                self.audit.live_set.checks.verify()
            except errors.Unready:
                has_rows = False
            has_pins_elsewhere = self.anti_entropy.is_known_elsewhere(1)
            sole_keys = keys_needed_here(self.master_keys, 1)
            optional = {it.id for it in cluster.members() if cluster.is_optional(it)}
            ledger_reasons, ledger_remarks = check_voter_stop(self.health.cluster_health().ledger, cluster.id, optional)
        blocks, size = report.sole_replicas
        writable = [peer for peer in cluster.live_peers() if peer.member.is_staying and not peer.member.fault]
        down = [it.name for it in cluster.down_members() if it.id != cluster.id]
        reasons, remarks = check_stop(
            only_here_blocks=blocks, only_here_bytes=size,
            unreadable=len(report.unreadable) if self.audit.live_set.has_gaps else 0,  # else all of them are removed
            has_pins_elsewhere=has_pins_elsewhere, others=len(writable),
            quorum=cluster.quorum(self.config().cluster.write_quorum), down=down,
        )
        reasons += ledger_reasons
        if not has_rows or sources != self.gc_roots.sources:
            reasons.append("this node is rebuilding its metadata, and cannot tell which of its blocks are needed")
        if sole_keys:
            reasons.append(
                f"no other member that responds has saved the master key {sole_keys}; see `p2pfs-cli status`"
            )
        reasons += [
            f"the disk {disk.path} has failed or does not respond, and may hold the only replicas of some blocks"
            for disk in self.disk_manager.disks.disks[1:]
            if disk.store is not None and (disk.queue.stalled_s or not disk.is_readable)
        ]
        remarks += ledger_remarks
        pins = list(map(lost_pin, report.affected_pins[:MAX_LISTED_PINS]))
        return CanStop(not reasons, reasons, remarks, blocks, size, pins)

    def require_disks_for_stripes(self, own_disks_left: int) -> None:
        """Raise Refused if some stripe would have more blocks than there are disks, or Unready if that is not known."""
        stripes, cluster = self.stripes, self.cluster
        if not stripes.loader.has_seen_parity:
            return
        stripes.loader.await_index()
        if not stripes.loader.is_loaded or stripes.loader.lacks_live_maps:
            raise errors.Unready("not all stripes are indexed; try again in a moment, or see `p2pfs-cli status`")
        topology, index = stripes.exchange.topology(), stripes.here.index
        others = [it for it in cluster.members() if it.id != cluster.id and it.is_reachable and it.capacity]
        remaining = sum(topology.hosts[it.id].disks for it in others if not it.drains)
        remaining += 0 if cluster.is_draining else own_disks_left
        for shard in self.local.run(index.occupied_shards):
            for stripe, is_live in self.local.run(index.stripes, shard):
                if is_live and len(stripe.blocks) > remaining:
                    raise errors.Refused(
                        f"content with parity {stripe.policy} needs {len(stripe.blocks)} disks, and only {remaining} "
                        "would remain; add a disk or node first, or change its policy with `p2pfs-cli convert`"
                    )

    def drain_status(self) -> Drained:
        """Return the drain's progress. The remainder is sampled when `is_drained` starts, before it queries peers."""
        blocks, size, waits_for = self.remaining_work()
        is_done = self.is_drained()
        is_draining = self.cluster.membership.me.drains
        return Drained(is_draining, is_draining and is_done, blocks, size, waits_for * (is_draining and not is_done))

    def is_drained(self) -> bool:
        """Report whether this node can leave the cluster.

        That requires its blocks to be on their owners, its pins and master keys to be on a write quorum of other nodes,
        and the node not to be a voter. Queries the peers, which takes a few seconds at most.
        """
        if self.disk_manager.disks.unavailable():  # it may hold the only replicas of some blocks
            return False
        quorum = self.cluster.cap_replicas(self.config().cluster.write_quorum)
        return (
            self.audit.is_drained and not self._is_voter() and self.anti_entropy.is_known_elsewhere(quorum)
            and not keys_needed_here(self.master_keys, quorum)
        )

    def _is_voter(self) -> bool:
        return self.cluster.id in self.ledger.status().voters

    def await_drained(self, seconds: float) -> bool:
        """Wait about `seconds` for `is_drained`. Returns False immediately if the node is not draining."""
        deadline = time.monotonic() + seconds
        while self.cluster.membership.me.drains and time.monotonic() < deadline:
            if self.is_drained():
                return True
            green.sleep(POLL_S)
        return False

    def remaining_work(self) -> DrainStep:
        """Return the blocks that a drain has yet to hand over, and what it waits for."""
        remaining = self.audit.surplus
        return DrainStep(remaining.blocks, remaining.bytes, self._waits_for())

    def _waits_for(self) -> str:
        """Describe what the drain is waiting for, such as members that do not hold its blocks yet, and why."""
        audit, cluster = self.audit, self.cluster
        if disks := self.disk_manager.disks.unavailable():
            return f"the unavailable disk {disks[0].path}: bring it back, or run `p2pfs-cli disk forget {disks[0].id}`"
        if audit.is_drained:
            if self._is_voter():
                return "the leader to remove it from the voters"
            has_keys = bool(self.master_keys.keyring.keys)
            return "other members to receive all pins" + " and to save the master keys" * has_keys
        reasons = []
        for id, blocks in sorted(audit.diff.missing_by_owner.items(), key=lambda item: cluster.name_of(item[0])):
            member = cluster.member(id)
            if not member.is_reachable:
                reason = "dead"
            elif member.fault:
                reason = "its disk accepts no writes"
            else:
                reason = "fetching them" if member.has_space(wire.MAX_BLOCK) else "no free space"
            reasons.append(f"{member.name} to hold {blocks} block{'' if blocks == 1 else 's'} ({reason})")
        reason = ", ".join(reasons) or audit.drain_obstacle
        if not reason and audit.surplus.blocks and (down := cluster.names(it.id for it in cluster.down_members())):
            return f"its blocks to be as safe elsewhere, which may need {down} back, or another node"
        return reason

    def require_enough_members(self) -> None:
        """Raise TooFewNodes if the remaining members could not hold the configured number of replicas."""
        cluster = self.cluster
        others = [
            member.name for member in cluster.members()
            if member.state == "alive" and not member.drains and member.id != cluster.id and member.capacity
        ]
        replicas = cluster.cap_replicas(self.config().cluster.replicas)
        if len(others) < replicas:
            raise errors.TooFewNodes(
                f"{replicas} replicas are required and {len(others)} other members would remain to hold them "
                f"({', '.join(others) or 'none'}); add a node first, or lower [cluster] replicas on every node"
            )
