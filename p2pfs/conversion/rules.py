"""The rules for changing the redundancy policy of stored content, with no less safety in between.

See docs/internals/PARITY.md.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence, Set
from typing import Annotated, NamedTuple

from p2pfs.catalog.pins import Pin
from p2pfs.content.stripes.rules.placement import Host, Topology
from p2pfs.content.stripes.rules.survival import Location, policy_survival, writable_survival
from p2pfs.disks.disk_report import printable_text
from p2pfs.formats.json_records import (
    REQUIRED,
    Count,
    Key,
)
from p2pfs.formats.placement import copies_on_member
from p2pfs.formats.redundancy import Redundancy
from p2pfs.units import format_size


class Backlog(NamedTuple):
    """The pins and objects that wait for a conversion."""

    records: Annotated[Count, Key("pending")] = 0
    bytes: Annotated[Count, Key("pending_bytes")] = 0
    waits_for: Annotated[str, printable_text, REQUIRED] = ""
    """Why one of them cannot be converted now."""

    @classmethod
    def of(cls, pins: Iterable[Pin]) -> Backlog:
        """Count pending records."""
        records = size = 0
        for pin in pins:
            records, size = records + 1, size + pin.size
        return cls(records, size)

    def explained_by(self, others: Iterable[Backlog]) -> Backlog:
        """Return these counts with the first reason that the others give."""
        return self._replace(waits_for=next((it.waits_for for it in others if it.waits_for and self.records), ""))

    @property
    def text(self) -> str:
        """The line for `status`; empty if nothing is pending."""
        if not self.records:
            return ""
        return (
            f"converting {self.records:,} version{'s' * (self.records != 1)} ({format_size(self.bytes)}) to another "
            f"redundancy policy{f'; waiting: {self.waits_for}' * bool(self.waits_for)}"
        )


def why_not_now(topology: Topology, policy: Redundancy, down: Sequence[str]) -> str:
    """Return why stripes written now would survive less than the policy promises, or an empty string.

    `down` names the dead members. The placement may already exclude them, and would then be content with too little.
    """
    planned = policy_survival(topology, policy)._replace(disks=policy.parity)
    required = planned._replace(nodes=policy.parity) if down else planned
    if writable_survival(topology, policy).covers(required):
        return ""
    remedy = f"bring back or forget {', '.join(down)}" if down else "replace failed disks, or free some space"
    return f"too few nodes and disks can take blocks for parity {policy}; {remedy}"


def has_replicas(
    topology: Topology, members: Sequence[Host], shard: int, copies: Set[Location], replicas: int, on_disks: int
) -> bool:
    """Return whether a block is on as many nodes as `replicas` asks for, and on as many disks as `on_disks` does.

    `members` are those that are to hold blocks, including dead ones. They limit both numbers.
    """
    owners = topology.owners(shard)[:on_disks]
    all_disks = [it.all_disks for it in owners]
    disks = sum(min(it.disks, copies_on_member(on_disks, all_disks, rank)) for rank, it in enumerate(owners))
    return len({it.member for it in copies}) >= max(1, min(replicas, len(members))) and len(copies) >= disks
