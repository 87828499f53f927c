"""Handles FORGET, REVOKE and LEADER, which concern a member, and IMPACT: what forgetting would cost."""

import contextlib
from collections.abc import Iterator
from dataclasses import dataclass
from itertools import islice

from p2pfs import errors
from p2pfs.access.revoker import Revoker
from p2pfs.admin import verbs
from p2pfs.admin.verbs import (
    ByMember,
    Forgotten,
    Impact,
    ImpactRequest,
    LeaderInfo,
    LeaderRequest,
    Revoked,
    UnreadableFile,
)
from p2pfs.buckets.names import SCHEME
from p2pfs.catalog.pins import Pin
from p2pfs.cluster.cluster_view import Cluster
from p2pfs.cluster.gossip import Gossip
from p2pfs.cluster.swim.member import Member
from p2pfs.cluster.swim.revocation import ID, MAX_IDS
from p2pfs.content.progress import Work, report_progress
from p2pfs.content.stripes.components import StripeStore
from p2pfs.content.stripes.find_blocks import BATCH_SIZE, find_incomplete
from p2pfs.disks.local_store import LocalStore
from p2pfs.disks.set.registry import DRAINED
from p2pfs.health.duplicate_members import describe
from p2pfs.health.survey import HealthSurvey
from p2pfs.ledger import ledger_gaps
from p2pfs.ledger.replicated_ledger import ReplicatedLedger
from p2pfs.metadata_copy.worker import MetadataCopyWorker
from p2pfs.net.handler_session import handles
from p2pfs.net.server import Session
from p2pfs.protocol.verbs import Tick
from p2pfs.repair.audit.audit import Audit
from p2pfs.repair.disks.disk_manager import DiskManager
from p2pfs.repair.gc_roots import ORIGIN, GcRoots

MAX_LISTED_FILES = 100


@dataclass
class MemberHandlers:
    """Removes and shuts out members, after saying what that gives up."""

    local: LocalStore
    cluster: Cluster
    gossip: Gossip
    ledger: ReplicatedLedger
    revoker: Revoker
    stripes: StripeStore
    gc_roots: GcRoots
    audit: Audit
    disk_manager: DiskManager
    metadata_copy: MetadataCopyWorker
    health: HealthSurvey

    @handles(verbs.FORGET)
    def forget(self, session: Session, request: ByMember) -> Forgotten:
        """Remove a dead member from the membership table of every node."""
        member = self.find_member(request.member, prefers_dead=True)
        self.gossip.forget(member.id)
        self.metadata_copy.await_settings()
        return Forgotten(member.id, member.name)

    @handles(verbs.REVOKE)
    def revoke(self, session: Session, request: ByMember) -> Revoked:
        """Revoke an ID. By the time of the response, a token works nowhere, and a certificate only on `untold`.
        """
        cluster = self.cluster
        id, name = self._resolve_id(request.member)
        if id == cluster.id:
            raise errors.Refused(f"{name} is this node itself; ask another node of the cluster to revoke it")
        revoked = cluster.membership.revoked
        if id not in revoked and len(revoked) >= MAX_IDS:
            raise errors.Refused(f"{MAX_IDS} ids are revoked already; replace the secret (p2pfs-cli manual security)")
        untold = self.revoker.announce(id) if name else self.revoker.revoke_client(id)
        return Revoked(id, name, untold)

    def _resolve_id(self, text: str) -> tuple[str, str]:
        """Resolve a member, or any other ID, to (ID, name). Raises NotFound, or UsageError if the name is ambiguous."""
        with contextlib.suppress(errors.NotFound):
            member = self.find_member(text)
            return member.id, member.name
        if ID.fullmatch(text):
            return text, ""
        names = ", ".join(member.name for member in self.cluster.members())
        raise errors.NotFound(f"no member is called {text[:80]!r}, and it is not a node id; members: {names}")

    @handles(verbs.IMPACT)
    def impact(self, session: Session, request: ImpactRequest) -> Impact:
        """Return the warnings for a member, or the files that cannot be read without a disk."""
        if (request.member is None) == (request.disk is None):
            raise errors.UsageError("IMPACT takes either `member` or `disk`, a string")
        work = Work()
        with report_progress(session, Tick, work.fail):
            return self._of_member(request.member or "") if request.disk is None else self._of_disk(request.disk, work)

    def _of_member(self, text: str) -> Impact:
        member, warnings, since = self.find_member(text, prefers_dead=True), [], None
        if absent := self.ledger.raft_cluster.majority_without(member.id):
            since_ms = self.ledger.raft_node.note_last_change()
            since = since_ms / 1000
            warnings.append(
                f"{ledger_gaps.loss_text(since_ms)}: most voters are away ({', '.join(absent)}), and may have changes "
                "that the others lack. Once they are forgotten, buckets open, but `status` is degraded and no garbage "
                "is collected until `p2pfs-cli ledger accept-loss`"
            )
        if member.state == "dead":
            health = self.health.cluster_health()
            if health.counts.silent_blocks or health.stripes.unreachable:
                warnings.append(f"some content is on no member that answers, and is lost if only {member.name} has it")
            elif health.unresponsive or not all(it.is_current and it.is_done_once for it in health.reports.values()):
                warnings.append(
                    f"the audit has not yet shown whether only {member.name} has some content; keep its disks until "
                    "`status` is healthy"
                )
        elif not warnings:
            raise errors.Refused(f"{member.name} is {member.state}; what only it has is known once it is dead")
        return Impact(warnings, since, [], 0)

    def _of_disk(self, name: str, work: Work) -> Impact:
        """Look the blocks up now: the audits of the members may not have noticed the loss yet."""
        if self.local.run(self.disk_manager.disks.forgettable, name).mode == DRAINED:
            return Impact([], None, [], 0)
        unreadable = self._unreadable(work)
        files = [
            UnreadableFile(pin.cid, f"{SCHEME * (pin.origin == ORIGIN)}{pin.name}")
            for pin in islice(unreadable, MAX_LISTED_FILES)
        ]
        if not (count := len(files) + sum(1 for _ in unreadable)):
            return Impact([], None, [], 0)
        return Impact(files=files, since=None, file_count=count, warnings=[
            f"{count:,} file{'s' * (count > 1)} cannot be read from the disks and nodes that are left, and may need "
            "this disk. Do not erase it: `p2pfs-cli disk drain --cancel` takes it back"
        ])

    def _unreadable(self, work: Work) -> Iterator[Pin]:
        for page in self.gc_roots.live(BATCH_SIZE):
            roots = list(dict.fromkeys(pin.cid for pin in page))
            if self.audit.live_set.is_indexed:  # to look for each file of a large store would take days
                roots = list(find_incomplete(self.stripes, roots, work.check, "index"))
            incomplete = find_incomplete(self.stripes, roots, work.check)
            yield from (pin for pin in page if pin.cid in incomplete)

    @handles(verbs.LEADER)
    def transfer_leader(self, session: Session, request: LeaderRequest) -> LeaderInfo:
        """Transfer leadership to the named voter, or to any other voter if none is named."""
        target = request.member
        leader = self.ledger.transfer_leadership(self.find_member(target).id if target else "")
        return LeaderInfo(leader, self.cluster.name_of(leader))

    def find_member(self, text: str, prefers_dead: bool = False) -> Member:
        """Return the member with this ID or name. Raises NotFound, or UsageError if the name is ambiguous.

        `prefers_dead` is for requests that apply only to dead members, so that a live one cannot be meant.
        """
        members = self.cluster.members()
        found = [it for it in members if it.id == text] or [it for it in members if it.name == text]
        if not found:
            raise errors.NotFound(
                f"no member is called {text[:80]!r}; there are: {', '.join(it.name for it in members)}"
            )
        if prefers_dead and len(dead := [it for it in found if it.state == "dead"]) == 1:
            return dead[0]
        if len(found) > 1:
            ids = ", ".join(map(describe, found))
            raise errors.UsageError(f"several members are called {text[:80]!r}; name one by its id: {ids}")
        return found[0]
