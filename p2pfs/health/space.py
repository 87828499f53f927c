"""Computes used space, free space and what fits, and the space that removed files still occupy."""

import collections
import contextlib
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass

from p2pfs import green
from p2pfs.buckets.redundancy_policies import Policies
from p2pfs.catalog.replicated_catalog import ReplicatedCatalog
from p2pfs.cluster.cluster_view import Cluster
from p2pfs.cluster.own_disks import current_members
from p2pfs.cluster.swim.member import Member
from p2pfs.config import Config
from p2pfs.content.stripes.components import StripeStore
from p2pfs.content.stripes.rules.survival import policy_survival
from p2pfs.disk_health.reports import DiskReports
from p2pfs.disk_health.verbs import DiskReport
from p2pfs.disks.fill_level import Inodes
from p2pfs.disks.local_store import LocalStore
from p2pfs.formats.placement import copies_on_member
from p2pfs.formats.problems import Advice, Problem
from p2pfs.formats.redundancy import Redundancy
from p2pfs.formats.stripes.status_records import Backlog
from p2pfs.health import verbs
from p2pfs.health.capacity import (
    Layout,
    NodeSpace,
    fill_level,
    part_time_bytes,
    repair_level,
    usable_bytes,
    write_replicas,
)
from p2pfs.health.parity import ParitySurvey
from p2pfs.health.verbs import MemberRoom, NodeCapacity, Parity, PartTimeRoom, Room
from p2pfs.net.handler_session import Session, handles
from p2pfs.repair import trash
from p2pfs.repair.audit.audit import Audit
from p2pfs.repair.disks.disk_manager import DiskManager

RECOUNT_S = 1.5
"""Less than the time that a node waits for its peers."""
REMARK_FROM = 0.9
"""`status` names the repair level from this share of it."""


@dataclass
class SpaceSurvey:
    """Measures the space of this node and of the cluster."""

    config: Callable[[], Config]
    local: LocalStore
    cluster: Cluster
    stripes: StripeStore
    audit: Audit
    disk_manager: DiskManager
    disk_reports: DiskReports
    catalog: ReplicatedCatalog
    backlog: Callable[[], Backlog]
    policies: Policies
    parity: ParitySurvey

    @handles(verbs.ROOM)
    def cluster_room(self, session: Session, request: None) -> Room:
        """Return the disk usage of all members, and how much more the cluster can store."""
        return self.cluster_capacity()

    @handles(verbs.NODE_ROOM)
    def node_room(self, session: Session, request: None) -> NodeCapacity:
        """Return the disk usage of this node."""
        return self.node_capacity()

    @handles(verbs.RECOUNT_ROOM)
    def recounted_room(self, session: Session, request: None) -> NodeCapacity:
        """Count recent removals first."""
        self.audit.count_removals(RECOUNT_S)
        return self.node_capacity()

    def cluster_capacity(self, should_recount: bool = True) -> Room:
        """Callers that poll do without the recount of recent removals, which makes every member walk its pins."""
        reported, unresponsive = self._all_capacities(should_recount)
        members = self.cluster.members()
        rooms = {it.id: _member_room(it, reported.get(it.id)) for it in members}
        takers = [it for it in members if it.is_reachable and not (it.drains or it.fault or it.id in unresponsive)]

        def space_of(member: Member) -> NodeSpace:
            room, disks = rooms[member.id], report.disks if (report := reported.get(member.id)) else ()
            return NodeSpace.of(member.capacity, room.used or 0, room.free or 0, disks, member.is_part_time)

        nodes = list(map(space_of, takers))
        policy, reports = self.policies.default_policy(), reported.values()
        replicas, fits = self._fit_with_replicas(nodes, policy.replicas, unresponsive)
        survival = self.parity.new_stripe_survival(policy) if policy.is_coded else None
        if survival is not None:  # new content gets parity now
            fits = self.local.run(usable_bytes, nodes, Layout.of_stripes(policy, survival))
        shortage, level = self.parity.policy_shortage(unresponsive), self.disk_repair_level(nodes)
        held = sum(it.held or 0 for it in rooms.values())
        with_away = [*nodes, *(space_of(it) for it in members if it.id in self.cluster.away)]
        return Room(
            used=sum(it.used or 0 for it in rooms.values()), free=sum(rooms[it.id].free or 0 for it in takers),
            copies=replicas, fits=fits, held=held, until=self._reclaim_time() if held else None,
            members=list(rooms.values()), shortage=shortage.text if shortage else "",
            disks=[disk for it in members if it.id in reported for disk in reported[it.id].disks],
            parity=Parity(str(policy), survival) if policy.is_coded else None,
            stripes=self.parity.stored_stripes(it.stripes for it in reports),
            is_counting=any(it.is_counting for it in reports), temporary=sum(it.temporary for it in reports),
            conversions=self.backlog(), fill_level=round(fill_level(nodes), 4), repair_level=level and round(level, 4),
            reclaimable=sum(it.reclaimable for it in reports),
            inode_level=round(max((it.inodes.level for it in reports), default=0.0), 9),
            part_time=self._part_time_room(with_away, policy),
        )

    def _part_time_room(self, nodes: list[NodeSpace], policy: Redundancy) -> PartTimeRoom | None:
        if len({it.is_part_time for it in nodes}) < 2:
            return None
        layout = (self.coded_layout(policy) if policy.is_coded else None) or replica_layout(policy.replicas, nodes)
        free = sum(disk.free for it in nodes if it.is_part_time for disk in it.disks)
        return PartTimeRoom(round(free), self.local.run(part_time_bytes, nodes, layout))

    def node_capacity(self) -> NodeCapacity:
        """Return the disk usage of this node."""
        local, audit = self.local, self.audit
        free, disks = local.run(local.store.free_bytes), self.disk_reports.of_node()
        return NodeCapacity(
            self.cluster.id, local.usage().bytes, free, audit.report.waiting.bytes,
            tuple(self.disk_reports.own()), audit.stripes.counts, not audit.covers_removals,
            audit.stripes.temporary_bytes, sum(it.reclaimable_bytes or 0 for it in disks),
            max((Inodes(it.inodes, it.free_inodes) for it in disks), key=lambda it: it.level),
        )

    def _all_capacities(self, should_recount: bool) -> tuple[dict[str, NodeCapacity], set[str]]:
        """Return the members' reports by ID, and the IDs of the live members that did not respond."""
        responses = self.cluster.query_peers(verbs.NODE_ROOM)
        others = list(responses.results.values())
        if should_recount:
            with contextlib.closing(green.Group("recount")) as group:
                group.spawn("own", self.audit.count_removals, RECOUNT_S)
                if any(it.is_counting for it in others):
                    others += self.cluster.query_peers(verbs.RECOUNT_ROOM).results.values()
                group.join(RECOUNT_S)
        return {report.id: report for report in [self.node_capacity(), *others]}, set(responses.failures)

    def _fit_with_replicas(
        self, nodes: list[NodeSpace], wanted: int, unresponsive: set[str]
    ) -> tuple[int, int]:
        """Return the replicas that a write gets now, and the content that fits with that many."""
        cluster = self.cluster
        quorum = min(wanted, cluster.quorum(self.config().cluster.write_quorum))
        free = [sum(disk.free for disk in it.disks) for it in nodes]
        replicas = write_replicas(free, cluster.cap_replicas(wanted), quorum)
        layout = Layout(Redundancy.of_replicas(replicas), 1)
        if (on_disks := self.disk_reports.replicas(unresponsive, wanted)) is not None and len(nodes) >= quorum:
            replicas = max(on_disks, quorum, min(wanted, self.disk_reports.quorum()))
            layout = replica_layout(wanted, [it.without_full_disks() for it in nodes])
            if layout.policy.replicas < replicas:
                return replicas, 0
        return replicas, self.local.run(usable_bytes, nodes, layout)

    def _reclaim_time(self) -> float:
        """Return the Unix time at which everything removed so far becomes eligible for garbage collection."""
        replicated_catalog, grace_s = self.catalog, self.config().storage.gc_grace
        now_s, since_ms = replicated_catalog.now_ms() / 1000, trash.start_ms(replicated_catalog, grace_s)
        last = replicated_catalog.run(replicated_catalog.catalog.removed_since, since_ms, None, 1)
        return (last[0].removed_ms / 1000 if last else now_s) + grace_s

    def node_spaces(self, disks: Sequence[DiskReport]) -> list[NodeSpace]:
        """Return the space of the members that take blocks, from their gossip and these reports of their disks."""
        by_node: dict[str, list[DiskReport]] = collections.defaultdict(list)
        for disk in disks:
            by_node[disk.node_id].append(disk)
        return [
            NodeSpace.of(it.capacity, it.used_bytes, it.free_bytes, by_node[it.id], it.is_part_time)
            for it in self._takers()
        ]

    def _takers(self) -> list[Member]:
        members = current_members(self.cluster, self.disk_manager.disks)
        return [it for it in members if it.is_reachable and not it.drains and not it.fault]

    def coded_layout(self, policy: Redundancy) -> Layout | None:
        """Return how stripes are spread, or None if there are too few disks for them even with free space."""
        survival = policy_survival(self.stripes.exchange.topology(), policy)
        return Layout.of_stripes(policy, survival) if survival.disks == policy.parity else None

    def disk_repair_level(self, nodes: Sequence[NodeSpace]) -> float | None:
        """Return `capacity.repair_level` for the cluster's policy, or None if content has no redundancy to repair from.
        """
        policy = self.policies.default_policy()
        layout = (self.coded_layout(policy) if policy.is_coded else None) or replica_layout(policy.replicas, nodes)
        return self.local.run(repair_level, nodes, layout) if layout.policy.parity else None

    def repair_remarks(self, disks: Sequence[DiskReport]) -> Iterator[Problem]:
        """Yield a remark if the disks are nearly, or already, too full to repair a lost one."""
        nodes = self.node_spaces(disks)
        if (level := self.disk_repair_level(nodes)) and (fill := fill_level(nodes)) >= REMARK_FROM * level:
            yield Problem("healthy", (
                f"the disks are {100 * fill:.0f} % full, and the others can take the blocks of a lost one only up to "
                f"{100 * level:.0f} %; add a disk or a node, or remove content"
            ), (Advice("add-disk"), Advice("add-space")))

    def write_problems(self) -> Iterable[Problem]:
        """Yield the problems that make stores fail for lack of space."""
        cluster, catalog = self.cluster, self.catalog
        members = self._takers()
        full = [it for it in members if it.is_full]
        config = self.config().cluster
        needed = cluster.quorum(min(config.write_quorum, self.policies.default_policy().replicas))
        # `space_problems` of `disk_health/` names the disks of a single machine.
        if full and len(members) - len(full) < needed and not (cluster.size == 1 and full[0].disks):
            yield Problem("degraded", (
                f"stores need {needed} node{'s' * (needed > 1)} with free space, and "
                f"{', '.join(it.name for it in full)} {'has' if len(full) == 1 else 'have'} none; add a disk or a "
                "node, remove content, or raise [storage] max_size"
            ), (*(Advice("add-space", it.name) for it in full[:4]), Advice("add-node")))
        if catalog.catalog.is_full:
            text = f"{self.cluster.name} takes no new pins: {catalog.full_message()}"
            yield Problem("degraded", text, (Advice("inspect", self.cluster.name),))


def replica_layout(replicas: int, nodes: Sequence[NodeSpace]) -> Layout:
    """Return how replicas are spread. Their number is limited by what the members' disks can hold."""
    per_node = copies_on_member(replicas, sorted((len(it.disks) for it in nodes), reverse=True), 0)
    possible = sum(min(per_node, len(it.disks)) for it in nodes)
    return Layout(Redundancy.of_replicas(max(1, min(replicas, possible))), per_node)


def _member_room(member: Member, report: NodeCapacity | None) -> MemberRoom:
    if report is None:
        return MemberRoom(member.name, member.shown_state, member.used_bytes, member.free_bytes, None)
    return MemberRoom(member.name, member.shown_state, report.used, report.free, report.held, report.inodes.free)
