"""Decides which members own each shard, and in what order, as a pure function of the membership.

It uses weighted rendezvous hashing, so no coordination is needed. Every member draws a number for every shard, and the
draws rank the members (Thaler and Ravishankar, "Using name-based mappings to increase hit rates", 1998). A draw `u`
becomes the score `-weight / ln(u)`, highest first (Schindelhauer and Schomaker, "Weighted distributed hash tables",
2005). A member therefore wins in proportion to its weight, and a weight change moves only that member's shards.

There are three additions:

- Stratified draws. With independent draws, a member of twenty would too often miss its share of the 4096 shards by 10
  %. So a member's 4096 hashes are sorted, and `u` comes from the rank instead of the hash: each member draws each of
  the 4096 bands of (0, 1) exactly once (Latin hypercube sampling; McKay, Beckman and Conover 1979). A draw still
  depends only on the shard and the node id, so data movement stays minimal. With 20 members and two replicas, the worst
  deviation from a fair share is then 9 % instead of 16 %. Dealing shards out in turn would be even, but a change to one
  member would move other members' shards. Clusters of many hundreds would need more shards.
- Zones. The best member of each zone comes first, then each zone's second, and so on. Each pass is ordered by score.
- Part-time members, which may all be off at once. The best of them keeps its rank, unless that is the first, and the
  others come after all members that are always on.

With several owners per shard, shares follow unequal weights only approximately: no member owns two replicas of a shard,
so heavier members get slightly less. If there are no more zones than owners, every zone gets the same share regardless
of its members' weights.
"""

import functools
import math
from array import array
from collections.abc import Iterable, Sequence
from typing import NamedTuple

import xxhash

SHARDS = 4096
PART_TIME_ZONE = "(part-time)"
"""The zone of all members with `[node] always_on = no`. No configuration can give another one this name."""
_PREFIXES = [shard.to_bytes(2, "big") for shard in range(SHARDS)]


class Candidate(NamedTuple):
    """A member that may own shards."""

    id: str
    weight: float
    """Relative share of the shards. A member of weight 0 owns nothing and is last in every order."""
    zone: str
    """The failure domain. If empty, the member is a zone of its own."""


@functools.lru_cache(maxsize=1024)
def _draws(id: str) -> array[float]:
    """Return a member's `-ln(u)` for each shard (32 KiB), with one `u` in each of 4096 bands."""
    name = id.encode("utf-8", "surrogatepass")
    hashes = [xxhash.xxh3_64_intdigest(prefix + name) for prefix in _PREFIXES]
    draws = array("d", bytes(8 * SHARDS))
    for band, shard in enumerate(sorted(range(SHARDS), key=hashes.__getitem__)):
        # The hash also gives the offset within the band, so two members never draw the same number.
        u = (band + (hashes[shard] + 0.5) / 2**64) / SHARDS
        draws[shard] = -math.log(u)
    return draws


def precompute(id: str) -> None:
    """Precompute a member's draws, which takes 2 ms, so that the first lookup does not have to."""
    _draws(id)


class Placement:
    """The ranking of the members for every shard under one membership, computed lazily and cached.

    Results never change, so native threads and greenlets may use it concurrently. They do not depend on the order of
    `candidates`. Raises ValueError for a duplicate id or a weight that is negative or not finite.
    """

    def __init__(self, candidates: Iterable[Candidate]) -> None:
        self.candidates: tuple[Candidate, ...] = tuple(sorted(candidates))
        if len({candidate.id for candidate in self.candidates}) != len(self.candidates):
            raise ValueError("two placement candidates have the same id")
        for candidate in self.candidates:
            if not 0 <= candidate.weight < math.inf:
                raise ValueError(f"{candidate.id} has weight {candidate.weight}")
        members = sorted(self.candidates, key=lambda candidate: candidate.weight == 0)
        self._ids = [member.id for member in members]
        self._owner_count = sum(member.weight > 0 for member in members)
        """The number of members with a positive weight, which come first in `_ids`."""
        # A member without a zone uses its index, which cannot equal any zone name.
        self._zones = [member.zone or index for index, member in enumerate(members[: self._owner_count])]
        # If all share one zone, or each has its own, the order by score already respects zones.
        self._has_zones = 1 < len(set(self._zones)) < self._owner_count
        self._part_time = {index for index, zone in enumerate(self._zones) if zone == PART_TIME_ZONE}
        self._weights = [member.weight for member in members[: self._owner_count]]
        self._orders: list[array[int] | None] = [None] * SHARDS

    @functools.cached_property
    def _member_draws(self) -> list[array[float]]:
        """Each member's draws, by shard."""
        return list(map(_draws, self._ids))

    def _order(self, shard: int) -> array[int]:
        order = self._orders[shard]
        if order is None:
            order = self._orders[shard] = array("H", self._sort(shard))
        return order

    def _sort(self, shard: int) -> list[int]:
        # The lowest -ln(u) / weight is the highest -weight / ln(u). Ties are broken by index, that is, by id.
        scores = [draws[shard] / weight for draws, weight in zip(self._member_draws, self._weights, strict=False)]
        ranked = sorted(range(self._owner_count), key=scores.__getitem__)
        if self._has_zones:
            ranked = self._interleave_zones(ranked)
        if 0 < len(self._part_time) < self._owner_count:
            ranked = self._demote_part_time(ranked)
        weightless = range(self._owner_count, len(self._ids))
        return ranked + sorted(weightless, key=lambda index: self._member_draws[index][shard]) if weightless else ranked

    def _interleave_zones(self, ranked: Sequence[int]) -> list[int]:
        """Interleave the zones: pass 0 has each zone's best member, pass 1 its second best, and so on."""
        seen: dict[str | int, int] = {}
        passes: list[list[int]] = []
        for index in ranked:
            zone = self._zones[index]
            turn = seen.get(zone, 0)
            seen[zone] = turn + 1
            if turn == len(passes):
                passes.append([])
            passes[turn].append(index)
        return [index for turn in passes for index in turn]

    def _demote_part_time(self, ranked: list[int]) -> list[int]:
        best, *others = (index for index in ranked if index in self._part_time)
        always_on = [index for index in ranked if index not in self._part_time]
        always_on.insert(max(1, ranked.index(best)), best)
        return always_on + others

    def order(self, shard: int) -> tuple[str, ...]:
        """Return all member ids, the first owner first and those of weight 0 last."""
        return tuple(map(self._ids.__getitem__, self._order(shard)))

    def owners(self, shard: int, n: int) -> tuple[str, ...]:
        """Return up to `n` of the highest-ranked members that have a positive weight."""
        return tuple(map(self._ids.__getitem__, self._order(shard)[: min(n, self._owner_count)]))


def copies_on_member(replicas: int, disks: Sequence[int], rank: int) -> int:
    """Return on how many disks the member of this rank keeps a block, if it has that many.

    Replicas go to different members first. Those that are left over are dealt out again, in rank order, to the members
    that have another disk. `disks` has their numbers in that order.
    """
    def dealt_before_next(own: int) -> int:
        return sum(min(it, own + 1) for it in disks[:rank]) + own + sum(min(it, own) for it in disks[rank + 1 :])

    copies = 1
    while dealt_before_next(copies) < replicas:
        copies += 1
    return copies
