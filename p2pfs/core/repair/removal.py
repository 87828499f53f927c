"""The rule for removing a copy of a block. Only `node/repair/remover.py` applies it, and nothing else removes one.

The numbers in the comments are the invariants in docs/internals/REMOVAL.md, which names the race that each prevents.
"""

from __future__ import annotations

import enum
import operator
from collections.abc import Mapping, Sequence, Set
from typing import NamedTuple

from p2pfs.core.ipld.multihash import Multihash, shard_of
from p2pfs.core.repair.block_decisions import LiveBlock, ShardView, owners, target_replicas
from p2pfs.core.stripes.decisions import Assessment, best_survival
from p2pfs.core.stripes.placement import Topology
from p2pfs.core.stripes.stripe import Stripe
from p2pfs.core.stripes.survival import Location, Locations, Survival, fewest_fatal, survival_of, weakest
from p2pfs.core.swim.member import Member


class Proposal(NamedTuple):
    """A copy that an audit or the rebalancer takes for surplus. They may be wrong."""

    block: Multihash
    disk: str = ""
    """The id of the copy's disk. Empty if the block is to leave this node, with all its copies."""
    kept: frozenset[str] = frozenset()
    """The disks of this node on which the block is to stay."""
    fresh: frozenset[str] = frozenset()
    """Those of `kept` to which it was just copied."""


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
    locations: Mapping[Stripe, Locations]
    disks: Mapping[Multihash, Set[str]]
    """The working disks of this node that have each block."""


def may_collect(live: LiveBlock | None, token: int, cutoff_ns: int) -> bool:
    """Return whether a copy is garbage (1).

    `live` is from a complete walk. `cutoff_ns` is `gc_grace` ago, or before the oldest running write, if earlier.
    """
    return live is None and token <= cutoff_ns


def why_keep(proposal: Proposal, token: int, view: View, found: Found) -> Hold | None:
    """Return why a surplus copy with this age token has to stay, or None if it may go."""
    live, stripes = view.live.get(proposal.block), view.stripes.get(proposal.block, ())
    if proposal.disk in view.draining_disks:  # (7)
        may_go = token <= view.horizon_ns or _is_replaced(proposal, view, found)
        return _keeps_copies(proposal, live, view, found) or (None if may_go else Hold.WRITES)
    if live is None or not live.is_live or (live.parity and not stripes):  # (2)
        return Hold.UNKNOWN
    if proposal.disk:
        holds = {_keeps_copies(proposal, live, view, found)}
        holds.update(check(proposal, it, view, found) for it in stripes for check in (_keeps_apart, _others_are_apart))
        holds.update(_members_have(it.cut, it, view, found) for it in stripes if it.cut == live.block)
    else:
        holds = {_owners_have(live, view, found)}
        holds.update(_members_have(live.block, it, view, found) for it in stripes)
    if any(holds):
        return Hold.NEEDED if Hold.NEEDED in holds else Hold.UNCONFIRMED
    is_leaving = not proposal.disk and view.is_leaving  # (7)
    return Hold.WRITES if token > view.horizon_ns and not is_leaving else None  # (5)


# --- a block leaves the node -------------------------------------------------------------------------------


def _owners_have(live: LiveBlock, view: View, found: Found) -> Hold | None:
    """Check that other members have all replicas (3). As in a write, the next rank stands in for a full owner."""
    shard, holders = view.shard(live.block), found.members.get(live.block, {})
    if view.me.id in (wanted := owners(shard, live)):
        return Hold.NEEDED
    # A member that has been dead or without a disk for `out_after` owns nothing, but that lowers no promise.
    staying = sum(it.is_staying for it in view.members.values())
    sound = holders.keys() - {id for id, it in view.members.items() if it.fault}
    if len(sound.intersection(shard.order)) < max(target_replicas(shard, live), min(live.replicas, staying)):
        return Hold.UNCONFIRMED
    if not all(id in holders or view.is_full(id, live.size) for id in wanted):
        return Hold.UNCONFIRMED
    return Hold.NEEDED if live.is_branch else None  # even a node that owns nothing walks the DAGs


def _members_have(block: Multihash, stripe: Stripe, view: View, found: Found) -> Hold | None:
    """Check that a stripe is as safe with only the copies that are on its members (4)."""
    topology, assessment = view.topology, found.assessments[stripe]
    if (block, view.me.id) in zip(stripe.blocks, assessment.members, strict=False):
        return Hold.NEEDED
    if assessment.absent or not assessment.members:
        return Hold.UNCONFIRMED
    in_place = [
        {it for it in copies if it.member == member}
        for copies, member in zip(found.locations[stripe], assessment.members, strict=True)
    ]
    required = best_survival(topology, stripe)
    # `assessment` knows neither the blocks on an absent disk, nor the whole copies of a cut leaf.
    if not topology.lacks_disk and block != stripe.cut:
        # `survival` may be too low: the search ends once each block is found on its member. So the plan is a floor.
        required = weakest([required, Survival(*map(max, assessment.survival, assessment.planned))])
    has_failed_member = any(it.is_staying and not it.capacity for it in view.members.values())
    if has_failed_member:  # it owns nothing, but its blocks may still be readable
        required = Survival(*map(max, required, assessment.survival))
    if has_failed_member or not all(it.is_reachable for it in topology.hosts.values()):
        required = required._replace(nodes=max(1, required.nodes))  # it may survive that with the member that is away
    is_safe = all(in_place) and survival_of(topology, stripe.policy, in_place).covers(required)
    return None if is_safe else Hold.UNCONFIRMED


# --- a copy leaves one disk, and the block stays on the node -----------------------------------------------


def _keeps_copies(proposal: Proposal, live: LiveBlock | None, view: View, found: Found) -> Hold | None:
    """Check that this node keeps the copies that no other member has (3), unless it had fewer or lacks the disks."""
    holders = found.disks[proposal.block]
    wanted = 0 if live is None else live.replicas if live.is_coded else min(live.replicas, view.replicas)
    wanted -= sum(found.members.get(proposal.block, {}).values())
    needed = max(1, min(wanted, len(holders - proposal.fresh), view.active_disks))
    return None if len(proposal.kept & holders & view.writable_disks) >= needed else Hold.UNCONFIRMED


def _is_replaced(proposal: Proposal, view: View, found: Found) -> bool:
    """Return whether the disks that stay have as many copies as there were before the move, or one each (7)."""
    holders = found.disks[proposal.block]
    return len(holders & view.writable_disks) >= min(len(holders - proposal.fresh), view.active_disks)


def _keeps_apart(proposal: Proposal, stripe: Stripe, view: View, found: Found) -> Hold | None:
    """Check that losing any N disks of this node costs a stripe at most N blocks, or no more than it does now (4)."""
    assessment = found.assessments[stripe]
    group = [block for block, id in zip(stripe.blocks, assessment.members, strict=False) if id == view.me.id]
    now = [found.disks[block] & view.writable_disks for block in group]
    after = [it & proposal.kept if block == proposal.block else it for block, it in zip(group, now, strict=True)]
    if assessment.absent or not assessment.members or not all(after):
        return Hold.UNCONFIRMED
    if len({min(it) for it in after}) == len(after):  # each has a disk of its own, which is quick to see
        return None
    is_safe = all(fewest_fatal(after, lost) >= min(lost, fewest_fatal(now, lost)) for lost in range(1, len(group) + 1))
    return None if is_safe else Hold.NEEDED


def _others_are_apart(proposal: Proposal, stripe: Stripe, view: View, found: Found) -> Hold | None:
    """Check that the copy does not make up for another member that has two blocks of the stripe on one disk (4)."""
    me = view.me.id
    remote = [{it for it in copies if it.member != me} for copies in found.locations[stripe]]
    firsts = [min(it) for it in remote if it]
    if len(set(firsts)) == len(firsts):
        return None

    def survived(disks: Mapping[Multihash, Set[str]]) -> int:
        local = ({Location(me, it) for it in disks[block]} for block in stripe.blocks)
        return survival_of(view.topology, stripe.policy, [*map(operator.or_, remote, local)]).disks

    after = survived({**found.disks, proposal.block: found.disks[proposal.block] & proposal.kept})
    return None if after >= min(found.assessments[stripe].planned.disks, survived(found.disks)) else Hold.UNCONFIRMED
