"""A row of the SWIM membership table, and its JSON encoding.

Merging keeps the row with the larger `precedence`, so it is commutative, associative, idempotent and monotonic. The
order is SWIM's (Das, Gupta and Motivala, "SWIM: Scalable Weakly-consistent Infection-style Process Group Membership
Protocol", 2002, section 4.2), with ties broken by the row's content.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable
from typing import Any, NamedTuple

from p2pfs import errors
from p2pfs.core.disk_report import MAX_DISKS
from p2pfs.core.fill_level import Fill

STATES = ("alive", "suspect", "dead", "left")
"""In order of increasing precedence within one incarnation."""
MAX_INCARNATION = 2**53 - 1
MAX_ROWS = 1024
"""Limit on the rows in one message and in the table."""
MAX_BROADCASTS = 64
"""Limit on the rows in a PING."""
MAX_TEXT = 64
"""Limit on the characters of a name, zone or version."""
MAX_ADDRESSES = 8
"""Limit on the addresses of one member."""
MAX_DEAD_S = 10 * 365 * 24 * 3600
"""Larger values of `dead_s` are clamped to this."""
MAX_CAPACITY = 10_000.0
"""The limit of `[node] capacity`. A member that claimed more could own every shard."""
ID = re.compile(r"[0-9A-Za-z._-]{1,128}")
_DISK_ID = re.compile(r"[0-9A-Za-z_]{1,16}")
ADDRESS = re.compile(
    r"(?:\[[0-9A-Fa-f:.]{2,45}(?:%[0-9A-Za-z._-]{1,16})?\]|[0-9A-Za-z._-]{1,253}):([0-9]{1,5})"
)
"""HOST:PORT. The port's range must be checked separately."""


class Member(NamedTuple):
    """A membership row. Only the member itself raises `incarnation` or changes the fields from there to `free_bytes`.
    """

    id: str
    """The node id, a hash of its public key."""
    name: str
    addresses: tuple[str, ...]
    """`host:port` addresses, the preferred one first."""
    state: str = "alive"
    """One of STATES."""
    incarnation: int = 0
    """Starts at the wall clock's milliseconds at startup, so that a restarted node supersedes its earlier rows."""
    zone: str = ""
    capacity: float = 1.0
    """Weight in placement."""
    version: str = ""
    drains: bool = False
    """The member is giving up its shards. This is independent of `state`, so it persists while suspect or dead."""
    used_bytes: int = 0
    """Disk usage does not affect precedence. The member's own report is taken as the newest."""
    free_bytes: int = 0
    fault: str = ""
    """Why its disk rejects writes; empty if it is healthy. It is propagated like disk usage."""
    fault_s: int = 0
    """How long the fault has lasted."""
    accuser: str = ""
    """In a suspect row, the member that suspects it, so that Lifeguard can count independent suspicions."""
    dead_s: int = 0
    """How long the member has been dead or gone, as far as the sender knows."""
    disks: int = 0
    """How many of its `[storage] disks` accept blocks; 0 without that option. It is propagated like disk usage."""
    full_disks: tuple[str, ...] = ()
    """The ids of those of them that have no space for a block. They are propagated like disk usage."""
    absent_disks: int = 0
    """How many more should accept blocks, and are missing, failed or read-only. It is propagated like disk usage."""

    @property
    def precedence(self) -> tuple[Any, ...]:
        """The sort key for merging: of two rows with the same id, the larger one wins."""
        return (self.incarnation, STATES.index(self.state), self.drains, self.capacity, self.zone, self.name,
                self.addresses, self.version)

    @property
    def is_reachable(self) -> bool:
        """Whether the member is worth contacting: alive or only suspect."""
        return self.state in ("alive", "suspect")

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

    def to_wire(self) -> dict[str, Any]:
        """Encode as a JSON object, omitting optional fields that have their defaults."""
        row = self._asdict()
        non_default = {field: row[field] for field in row if row[field] != Member._field_defaults.get(field)}
        always = {"addresses": list(self.addresses), "state": self.state, "incarnation": self.incarnation}
        return non_default | always | ({"full_disks": list(self.full_disks)} if self.full_disks else {})

    @classmethod
    def from_wire(cls, value: object) -> Member:
        """Validate and decode a parsed JSON value, ignoring unknown fields. Raises ProtocolError."""
        if not isinstance(value, dict):
            raise errors.ProtocolError("a membership row is not a JSON object")
        missing = [field for field in _REQUIRED if field not in value]
        if missing:
            raise errors.ProtocolError(f"a membership row lacks {', '.join(missing)}")
        fields = {field: check(field, value[field]) for field, check in _CHECKS.items() if field in value}
        return cls(**fields)


def default_zone(address: str) -> str:
    """Return the host of HOST:PORT, the default zone: nodes with the same host address share a machine.

    The zone is sent in the node's row, so members of all versions use the same zones.
    """
    return address.rpartition(":")[0].strip("[]")[:MAX_TEXT]


def gossip_to_wire(me: Member, rows: Iterable[Member]) -> dict[str, Any]:
    """Build the body of a PING or MEMBERS request or response."""
    return {"from": me.to_wire(), "rows": [row.to_wire() for row in rows]}


def gossip_from_wire(value: object, max_rows: int = MAX_ROWS) -> tuple[Member, list[Member]]:
    """Decode such a body into the sender's row and the other rows. Raises ProtocolError."""
    rows = value.get("rows") if isinstance(value, dict) else None
    if not isinstance(value, dict) or not isinstance(rows, list) or len(rows) > max_rows:
        raise errors.ProtocolError(f"membership gossip must be a sender and a list of at most {max_rows} rows")
    return Member.from_wire(value.get("from")), [Member.from_wire(row) for row in rows]


# --- field validation for received rows ----------------------------------------------------------------

def _invalid(field: str, value: object) -> errors.ProtocolError:
    return errors.ProtocolError(f"a membership row's {field} cannot be {ascii(value)[:60]}")


def _id(field: str, value: object) -> str:
    if not isinstance(value, str) or not ID.fullmatch(value):
        raise _invalid(field, value)
    return value


def _id_or_none(field: str, value: object) -> str:
    return "" if value == "" else _id(field, value)


def _text(field: str, value: object) -> str:
    if not isinstance(value, str) or len(value) > MAX_TEXT or not value.isprintable():
        raise _invalid(field, value)
    return value


def _addresses(field: str, value: object) -> tuple[str, ...]:
    if not isinstance(value, list) or len(value) > MAX_ADDRESSES:
        raise _invalid(field, value)
    for address in value:
        match = ADDRESS.fullmatch(address) if isinstance(address, str) else None
        if not match or not 1 <= int(match[1]) <= 65535:
            raise _invalid(field, address)
    return tuple(value)


def _disk_ids(field: str, value: object) -> tuple[str, ...]:
    if not isinstance(value, list) or len(value) > MAX_DISKS:
        raise _invalid(field, value)
    if not all(isinstance(it, str) and _DISK_ID.fullmatch(it) for it in value):
        raise _invalid(field, value)
    return tuple(value)


def _state(field: str, value: object) -> str:
    if not isinstance(value, str) or value not in STATES:
        raise _invalid(field, value)
    return value


def _number(field: str, value: object) -> int:
    if type(value) is not int or not 0 <= value <= MAX_INCARNATION:
        raise _invalid(field, value)
    return value


def _age(field: str, value: object) -> int:
    return min(_number(field, value), MAX_DEAD_S)


def _weight(field: str, value: object) -> float:
    if isinstance(value, bool) or not isinstance(value, int | float) or not 0 <= value <= MAX_CAPACITY:
        raise _invalid(field, value)
    return float(value)


def _bool(field: str, value: object) -> bool:
    if not isinstance(value, bool):
        raise _invalid(field, value)
    return value


_REQUIRED = ("id", "name", "addresses", "state", "incarnation")
_CHECKS: dict[str, Callable[[str, object], Any]] = {
    "id": _id, "name": _text, "addresses": _addresses, "state": _state, "incarnation": _number, "zone": _text,
    "capacity": _weight, "version": _text, "drains": _bool, "used_bytes": _number, "free_bytes": _number,
    "fault": _text, "fault_s": _age,
    "accuser": _id_or_none, "dead_s": _age, "disks": _number, "full_disks": _disk_ids, "absent_disks": _number,
}
