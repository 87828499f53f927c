"""The rule for removing a copy of a block. Only `repair/remover.py` applies it. Rollbacks and the quarantine do not.

The numbers in parentheses are the invariants of docs/internals/REMOVAL.md. In the examples, A to D are members, and
x, y and p are the two leaves and the parity block of a 2+1 stripe.
"""

import enum
from collections.abc import Mapping, Sequence, Set
from typing import NamedTuple

from p2pfs.cluster.swim.member import Member
from p2pfs.content.stripes.rules.decisions import Assessment, best_survival
from p2pfs.content.stripes.rules.placement import Topology
from p2pfs.content.stripes.rules.survival import Location, Locations, fewest_fatal, survival_of, weakest
from p2pfs.disks.index.live_block import LiveBlock, Proposal
from p2pfs.formats.ipld.multihash import Multihash, shard_of
from p2pfs.formats.stripes.status_records import Survival
from p2pfs.formats.stripes.stripe import Stripe
from p2pfs.repair.audit.block_decisions import ShardView, owners, target_replicas


class Hold(enum.Enum):
    """Why a copy stays. Only NEEDED is final; the others are worth another try."""

    NEEDED = enum.auto()
    UNKNOWN = enum.auto()
    """This node does not know what needs the block."""
    UNCONFIRMED = enum.auto()
    """The copies that were found elsewhere cannot take its place."""
    WRITES = enum.auto()
    """A write that is not committed may rely on it."""
    CHANGED = enum.auto()
    """It could have gone, but the view is outdated, the copy was renewed, or its disk did not remove it."""


class View(NamedTuple):
    """What a node knows about some blocks. It holds until the node's generation changes."""

    generation: object
    me: Member
    members: Mapping[str, Member]
    topology: Topology
    replicas: int
    """`[cluster] replicas`."""
    writable_disks: Set[str]
    active_disks: int
    """The number of this node's disks that should hold blocks, including absent ones."""
    horizon_ns: int
    """`live` and `stripes` include the record of every write that relies on a copy with a token up to this one."""
    live: Mapping[Multihash, LiveBlock]
    stripes: Mapping[Multihash, Sequence[Stripe]]
    """The live stripes of each block. It is empty while the index of stripes is incomplete."""
    is_leaving: bool = False
    """Whether this node drains, and `live` and `stripes` include the writes that ended before it began to."""
    draining_disks: Set[str] = frozenset()

    def shard(self, block: Multihash) -> ShardView:
        """Return the placement of a block's replicas."""
        order = self.topology.placement.order(shard_of(block))
        return ShardView(self.me.id, order, frozenset(), len(order))

    def is_full(self, id: str, size: int) -> bool:
        """Return whether a member has said that it cannot take a block of this size."""
        return id in self.members and not self.members[id].has_space(size)


class Found(NamedTuple):
    """The other copies of those blocks, and the other blocks of their stripes."""

    members: Mapping[Multihash, Mapping[str, int]]
    """How many copies each other member has."""
    assessments: Mapping[Stripe, Assessment]
    """Where each stripe's blocks belong, and what it survived with all the copies that were found."""
    locations: Mapping[Stripe, Locations]
    """Where its blocks are. Just before a block leaves the node, these are only the copies that were renewed.

    For a copy that leaves a disk, they are not looked up again: only `disks` is.
    """
    disks: Mapping[Multihash, Set[str]]
    """The working disks of this node that have each block."""


def may_collect(live: LiveBlock | None, token: int, cutoff_ns: int) -> bool:
    """Return whether a copy is garbage (1): a complete walk has not marked it, and nobody has renewed it of late.

    `cutoff_ns` is `gc_grace` ago, or before the oldest running write, if earlier. No walk sees a write before its
    commit: a store that finds an unreferenced block does not send it again, so only the renewal keeps it until then.
    """
    return live is None and token <= cutoff_ns


def why_keep(proposal: Proposal, token: int, view: View, found: Found) -> Hold | None:
    """Return why a surplus copy with this age token has to stay, or None if it may go."""
    live, stripes = view.live.get(proposal.block), view.stripes.get(proposal.block, ())
    if proposal.disk in view.draining_disks:  # (7)
        spares_writes = token <= view.horizon_ns or _is_replaced(proposal, view, found)
        return _keeps_copies(proposal, live, view, found) or (None if spares_writes else Hold.WRITES)

    # (2) The node must know what needs the block. After a restart, a leaf that has no replicas and whose stripe is
    # not indexed yet would pass all checks below.
    if live is None or not live.is_live or (live.parity and not stripes):
        return Hold.UNKNOWN

    # (3, 4) The replicas and every stripe each have a veto, since pins with different policies share blocks.
    if proposal.disk:
        holds = {_keeps_copies(proposal, live, view, found)}
        for stripe in stripes:
            holds.add(_keeps_apart(proposal, stripe, view, found))
            holds.add(_others_are_apart(proposal, stripe, view, found))
            if stripe.cut == live.block:  # a whole copy of a cut leaf, for which its pieces stand in
                holds.add(_members_have(live.block, stripe, view, found))
    else:
        holds = {_owners_have(live, view, found)}
        holds.update(_members_have(live.block, stripe, view, found) for stripe in stripes)
    if any(holds):
        return Hold.NEEDED if Hold.NEEDED in holds else Hold.UNCONFIRMED

    # (5) Those checks know only the committed records. An old pin wants one replica, and a running store of the same
    # leaf has just written a second: that copy looks surplus until the new pin arrives, but it is after the horizon.
    is_leaving = not proposal.disk and view.is_leaving  # (7)
    return Hold.WRITES if token > view.horizon_ns and not is_leaving else None


# --- a block leaves the node -------------------------------------------------------------------------------


def _owners_have(live: LiveBlock, view: View, found: Found) -> Hold | None:
    """Check that other members have all replicas (3). As in a write, the next rank stands in for a full owner.

    The placement changes before any block has moved. If D joins and takes a shard from A, A's replica looks surplus
    while D still has none.
    """
    shard, holders = view.shard(live.block), found.members.get(live.block, {})
    owner_ids = owners(shard, live)
    if view.me.id in owner_ids:
        return Hold.NEEDED
    # A member that has been dead or without a disk for `out_after` owns nothing, but that lowers no promise. With two
    # replicas, C out and B draining, A is the only owner. B still keeps its replica until C is back or forgotten.
    staying_members = sum(member.is_staying for member in view.members.values())
    required = max(target_replicas(shard, live), min(live.replicas, staying_members))
    failed_ids = {id for id, member in view.members.items() if member.fault}
    sound_holders = (holders.keys() - failed_ids).intersection(shard.order)
    if len(sound_holders) < required:
        return Hold.UNCONFIRMED
    if not all(id in holders or view.is_full(id, live.size) for id in owner_ids):
        return Hold.UNCONFIRMED
    return Hold.NEEDED if live.is_branch else None  # even a node that owns nothing walks the DAGs


def _members_have(block: Multihash, stripe: Stripe, view: View, found: Found) -> Hold | None:
    """Check that every block of a stripe is on its member, and that these copies alone are safe enough (4).

    A new copy of this block is not enough, since blocks move one by one. D joins, so x moves from A to D, and y from B
    to A. If B removed y before x has reached D, the loss of A would cost both.
    """
    assessment = found.assessments[stripe]
    if (block, view.me.id) in zip(stripe.blocks, assessment.members, strict=False):
        return Hold.NEEDED
    if assessment.absent or not assessment.members:
        return Hold.UNCONFIRMED
    # Any other copy is surplus too, and its holder may be removing it right now.
    in_place = [
        {location for location in copies if location.member == member}
        for copies, member in zip(found.locations[stripe], assessment.members, strict=True)
    ]
    if not all(in_place):
        return Hold.UNCONFIRMED
    after_removal = survival_of(view.topology, stripe.policy, in_place)
    return None if after_removal.covers(_required_survival(block, stripe, assessment, view)) else Hold.UNCONFIRMED


def _required_survival(block: Multihash, stripe: Stripe, assessment: Assessment, view: View) -> Survival:
    """Return what a stripe must still survive once this surplus copy of a block is gone (4).

    Normally that is `min(ideal, max(now, planned))`, for disks, nodes and zones each:
    - `now`, because the plan may be weaker. The substitute for a full member may have another block of the stripe.
    - `planned`, because `now` may be too low: the search for copies ends once each block is found on its member. If A
      has not yet spread x and y over its disks, copies that nobody has looked for may be all that makes up for it.
    - `ideal`, because no placement gives more. A copy that lifts the stripe above it would stay for ever.
    """
    topology = view.topology
    ideal, now, planned = best_survival(topology, stripe), assessment.survival, assessment.planned
    # `now` counts neither the blocks on an absent disk nor the whole copies of a cut leaf, so it is no measure then.
    is_now_incomplete = topology.lacks_disk or block == stripe.cut
    required = ideal if is_now_incomplete else weakest([ideal, _strongest(now, planned)])

    # A member that is out has left the placement, so even `ideal` is that of a smaller cluster. 4+2 survives a node on
    # three members, but not on two. The surplus copies may give that back as soon as the third returns.
    has_failed_member = any(member.is_staying and not member.capacity for member in view.members.values())
    has_away_member = not all(host.is_reachable for host in topology.hosts.values())
    if has_failed_member:  # its blocks may still be readable
        required = _strongest(required, now)
    if has_failed_member or has_away_member:
        required = required._replace(nodes=max(1, required.nodes))
    return required


def _strongest(first: Survival, second: Survival) -> Survival:
    return Survival(*map(max, first, second))


# --- a copy leaves one disk, and the block stays on the node -----------------------------------------------


def _keeps_copies(proposal: Proposal, live: LiveBlock | None, view: View, found: Found) -> Hold | None:
    """Check that this node keeps the copies that no other member has (3), unless it had fewer or lacks the disks.

    A lone machine has both replicas on its own disks. When a second one joins, it is due only one, but must keep both
    until the new member has the other.
    """
    holders = found.disks[proposal.block]
    replicas = 0 if live is None else live.replicas if live.is_coded else min(live.replicas, view.replicas)
    on_other_members = sum(found.members.get(proposal.block, {}).values())
    before_move = len(holders - proposal.fresh)
    required = max(1, min(replicas - on_other_members, before_move, view.active_disks))
    remaining = proposal.kept & holders & view.writable_disks
    return None if len(remaining) >= required else Hold.UNCONFIRMED


def _is_replaced(proposal: Proposal, view: View, found: Found) -> bool:
    """Return whether the disks that stay have as many copies as there were before the move, or one each (7).

    A drain does not wait for the horizon, so a pin that is not known yet may need every recent copy. If the known pins
    want one replica and there are two, the one on the draining disk goes only in exchange for a third.
    """
    holders = found.disks[proposal.block]
    before_move = len(holders - proposal.fresh)
    return len(holders & view.writable_disks) >= min(before_move, view.active_disks)


def _keeps_apart(proposal: Proposal, stripe: Stripe, view: View, found: Found) -> Hold | None:
    """Check that losing any N disks of this node costs a stripe at most N blocks, or no more than it does now (4).

    Blocks move between disks one by one too. If x is on disks 1 and 2, and y has yet to leave disk 2, then without the
    copy on disk 1 the loss of disk 2 would cost both.
    """
    assessment = found.assessments[stripe]
    own_blocks = [block for block, id in zip(stripe.blocks, assessment.members, strict=False) if id == view.me.id]
    disks_now = [found.disks[block] & view.writable_disks for block in own_blocks]
    disks_after = [
        disks & proposal.kept if block == proposal.block else disks
        for block, disks in zip(own_blocks, disks_now, strict=True)
    ]
    if assessment.absent or not assessment.members or not all(disks_after):
        return Hold.UNCONFIRMED
    if len({min(disks) for disks in disks_after}) == len(own_blocks):  # each has its own disk, which is quick to see
        return None
    is_safe = all(
        fewest_fatal(disks_after, lost_blocks) >= min(lost_blocks, fewest_fatal(disks_now, lost_blocks))
        for lost_blocks in range(1, len(own_blocks) + 1)
    )
    return None if is_safe else Hold.NEEDED


def _others_are_apart(proposal: Proposal, stripe: Stripe, view: View, found: Found) -> Hold | None:
    """Check that the copy does not make up for another member that has two blocks of the stripe on one disk (4).

    With 2+2 on two members, B has both its blocks on one disk, and A has both of its own on each of two. The stripe
    survives any two disks, but only one if A removes its second copies before B has spread its blocks.
    """
    me = view.me.id
    remote = [{location for location in copies if location.member != me} for copies in found.locations[stripe]]
    first_copies = [min(copies) for copies in remote if copies]
    if len(set(first_copies)) == len(first_copies):  # each has its own disk
        return None

    def disks_survived(own_disks: Mapping[Multihash, Set[str]]) -> int:
        locations = [
            copies | {Location(me, disk) for disk in own_disks[block]}
            for block, copies in zip(stripe.blocks, remote, strict=True)
        ]
        return survival_of(view.topology, stripe.policy, locations).disks

    now, planned = disks_survived(found.disks), found.assessments[stripe].planned.disks
    after_removal = disks_survived({**found.disks, proposal.block: found.disks[proposal.block] & proposal.kept})
    return None if after_removal >= min(planned, now) else Hold.UNCONFIRMED
