"""A row of the SWIM membership table, and its limits.

Merging keeps the row with the larger `precedence`, so it is commutative, associative, idempotent and monotonic. The
order is SWIM's (Das, Gupta and Motivala, "SWIM: Scalable Weakly-consistent Infection-style Process Group Membership
Protocol", 2002, section 4.2), with ties broken by the row's content.
"""

import re
from typing import Annotated, Any, NamedTuple

from p2pfs.disks.fill_level import MAX_DISKS, Fill
from p2pfs.formats.json_records import (
    REQUIRED,
    at_most,
    between,
    matches,
    satisfies,
)
from p2pfs.formats.placement import PART_TIME_ZONE
from p2pfs.protocol.arguments import ADDRESS
from p2pfs.protocol.hello import ID, MAX_TEXT, MemberId, ShortText

STATES = ("alive", "suspect", "dead", "left")
"""In order of increasing precedence within one incarnation."""
MAX_INCARNATION = 2**53 - 1
MAX_ROWS = 1024
"""Limit on the rows in one message and in the table."""
MAX_BROADCASTS = 64
"""Limit on the rows in a PING."""
MAX_ADDRESSES = 8
"""Limit on the addresses of one member."""
MAX_DEAD_S = 10 * 365 * 24 * 3600
"""Larger values of `dead_s` are clamped to this."""
MAX_CAPACITY = 10_000.0
"""The limit of `[node] capacity`. A member that claimed more could own every shard."""
READS_CUTS, ALLOWS_CUTS = 1, 2
"""A member allows cut leaves once it has given up the way back to 0.8, which could not read them."""


def _is_address(text: str) -> bool:
    return (match := ADDRESS.fullmatch(text)) is not None and 1 <= int(match[1]) <= 65535


_IdOrEmpty = Annotated[str, matches(re.compile(f"({ID.pattern})?"), "an id")]
_Address = Annotated[str, satisfies(_is_address, "HOST:PORT")]
_DiskId = Annotated[str, matches(re.compile(r"[0-9A-Za-z_]{1,16}"), "a disk's id")]
_Number = Annotated[int, between(0, MAX_INCARNATION)]
_Age = Annotated[_Number, lambda seconds: min(seconds, MAX_DEAD_S)]


class Member(NamedTuple):
    """A membership row. Only the member itself raises `incarnation` or changes the fields from there to `free_bytes`.
    """

    id: MemberId
    """The node id, a hash of its public key."""
    name: ShortText
    addresses: Annotated[tuple[_Address, ...], at_most(MAX_ADDRESSES)]
    """`host:port` addresses, the preferred one first."""
    state: Annotated[str, satisfies(STATES.__contains__, "a state"), REQUIRED] = "alive"
    """One of STATES."""
    incarnation: Annotated[_Number, REQUIRED] = 0
    """Starts at the wall clock's milliseconds at startup, so that a restarted node supersedes its earlier rows."""
    zone: ShortText = ""
    capacity: Annotated[float, between(0, MAX_CAPACITY), float] = 1.0
    """Weight in placement."""
    version: ShortText = ""
    drains: bool = False
    """The member is giving up its shards. This is independent of `state`, so it persists while suspect or dead."""
    used_bytes: _Number = 0
    """Disk usage does not affect precedence. The member's own report is taken as the newest."""
    free_bytes: _Number = 0
    fault: ShortText = ""
    """Why its disk rejects writes; empty if it is healthy. It is propagated like disk usage."""
    fault_s: _Age = 0
    """How long the fault has lasted."""
    accuser: _IdOrEmpty = ""
    """In a suspect row, the member that suspects it, so that Lifeguard can count independent suspicions."""
    dead_s: _Age = 0
    """How long the member has been dead or gone, as far as the sender knows."""
    disks: _Number = 0
    """How many of its `[storage] disks` accept blocks; 0 without that option. It is propagated like disk usage."""
    full_disks: Annotated[tuple[_DiskId, ...], at_most(MAX_DISKS)] = ()
    """The ids of those of them that have no space for a block. They are propagated like disk usage."""
    absent_disks: _Number = 0
    """How many more should accept blocks, and are missing, failed or read-only. It is propagated like disk usage."""
    cuts: _Number = 0
    """READS_CUTS or ALLOWS_CUTS; 0 if it does not know cut leaves. It is propagated like disk usage."""

    @property
    def precedence(self) -> tuple[Any, ...]:
        """The sort key for merging: of two rows with the same id, the larger one wins."""
        return (self.incarnation, STATES.index(self.state), self.drains, self.capacity, self.zone, self.name,
                self.addresses, self.version)

    @property
    def all_disks(self) -> int:
        """The number of disks that should hold its blocks, including absent ones."""
        return max(1, self.disks + self.absent_disks)

    @property
    def is_reachable(self) -> bool:
        """Whether the member is worth contacting: alive or only suspect."""
        return self.state in ("alive", "suspect")

    @property
    def is_part_time(self) -> bool:
        """Whether it has `[node] always_on = no`."""
        return self.zone == PART_TIME_ZONE

    @property
    def is_staying(self) -> bool:
        """Whether it is meant to hold blocks, even if it reports no capacity for now because its disk has failed."""
        return not self.drains and bool(self.capacity or self.fault)

    @property
    def shown_state(self) -> str:
        """The state that `peers` prints. An alive member shows as `no-disk` or `draining` where that applies."""
        if self.fault and self.state == "alive":
            return "no-disk"
        return "draining" if self.drains and self.state == "alive" else self.state

    def has_space(self, size: int) -> bool:
        """Return whether, by its last report, the member's disk can take `size` more bytes."""
        return not self.fault and self.free_bytes >= size and not 0 < self.disks <= len(self.full_disks)

    @property
    def fill(self) -> Fill:
        """How full it is, by its last report."""
        return Fill(self.used_bytes, self.free_bytes)

    @property
    def is_full(self) -> bool:
        """Whether it has reported on its disks, and they cannot take a block of the largest size."""
        has_reported = self.fault or self.used_bytes or self.free_bytes or self.full_disks
        return bool(has_reported) and (self.fill.is_full or not self.has_space(0))


def default_zone(address: str) -> str:
    """Return the host of HOST:PORT, the default zone: nodes with the same host address share a machine.

    The zone is sent in the node's row, so members of all versions use the same zones.
    """
    return address.rpartition(":")[0].strip("[]")[:MAX_TEXT]
