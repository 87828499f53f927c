"""The result of one node's audit: its blocks, counted by their reachable replicas."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, NamedTuple

from p2pfs import errors

_MAX_COUNT = 2**63 - 1


class AuditCounts(NamedTuple):
    """One node's audit result: the blocks that it is responsible for counting, by their reachable replicas."""

    live_blocks: int = 0
    live_bytes: int = 0
    below_blocks: int = 0
    """Under-replicated blocks. They include the single, silent and lost ones."""
    below_bytes: int = 0
    single_blocks: int = 0
    """Blocks with exactly one replica that should have more."""
    single_bytes: int = 0
    silent_blocks: int = 0
    """Blocks with no known replica while some member is down or did not respond."""
    silent_bytes: int = 0
    lost_blocks: int = 0
    """Blocks with no replica although every member responded."""
    lost_bytes: int = 0
    missing_blocks: int = 0
    """Blocks that this node should hold but lacks, and will fetch."""
    missing_bytes: int = 0
    displaced_blocks: int = 0
    """Blocks that this node should hold but has no space for. Lower-ranked nodes hold them; they do not count as
    missing.
    """
    displaced_bytes: int = 0

    def to_wire(self) -> dict[str, int]:
        """Encode as a JSON object."""
        return self._asdict()

    @classmethod
    def from_wire(cls, value: object) -> AuditCounts:
        """Validate and decode a parsed JSON value, ignoring unknown fields. Raises ProtocolError."""
        if not isinstance(value, dict):
            raise errors.ProtocolError("the audit counts are not a JSON object")
        return cls(**{field: _count(field, value) for field in cls._fields})


def _count(field: str, value: dict[str, Any]) -> int:
    count = value.get(field)
    if type(count) is not int or not 0 <= count <= _MAX_COUNT:
        raise errors.ProtocolError(f"the audit count {field} cannot be {ascii(count)[:60]}")
    return count


def total(counts: Iterable[AuditCounts]) -> AuditCounts:
    """Sum the counts field by field."""
    return AuditCounts(*map(sum, zip(AuditCounts(), *counts, strict=True)))
