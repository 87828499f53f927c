"""Decides which shards a change of the membership affects on one node, and encodes sets of shards for peers."""

import re
from collections.abc import Iterable
from typing import NamedTuple

from p2pfs import errors
from p2pfs.formats.placement import SHARDS
from p2pfs.repair.audit.block_decisions import ShardView, is_counter

_BITMAP = re.compile(f"[0-9a-f]{{1,{SHARDS // 4}}}")


class Conditions(NamedTuple):
    """What a comparison depends on besides the placement."""

    faulty: frozenset[str] = frozenset()
    """The members whose disk has failed, which may include this node."""
    is_draining: bool = False


def duties(view: ShardView, conditions: Conditions, replicas: int) -> object:
    """Return a value that changes whenever this node must fetch, drop or count other blocks of a shard.

    `replicas` is the highest replica count in the shard. The value is sufficient only for a shard whose replicas were
    all on their owners.
    """
    owners = view.order[:replicas]
    rank = owners.index(view.me) if view.me in owners else None
    own = rank, view.me in view.order, bool(view.order), view.me in conditions.faulty, conditions.is_draining
    if not is_counter(view):
        return own
    states = [(id, id in view.reachable or id in view.away, id in conditions.faulty) for id in owners]
    return own, states, min(view.eligible, replicas), min(view.members, replicas)


def format_shards(shards: Iterable[int]) -> str:
    """Encode distinct shards as a hexadecimal number in which bit n stands for shard n."""
    return f"{sum(1 << shard for shard in shards):x}"


def parse_shards(value: object) -> set[int]:
    """Decode the result of `format_shards`. Raises ProtocolError."""
    if not isinstance(value, str) or not _BITMAP.fullmatch(value):
        raise errors.ProtocolError(f"a set of shards must be 1 to {SHARDS // 4} hex digits")
    return {shard for shard, bit in enumerate(reversed(f"{int(value, 16):b}")) if bit == "1"}
