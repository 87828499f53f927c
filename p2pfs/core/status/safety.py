"""Says in plain sentences whether the data is safe, and which further losses it survives."""

from __future__ import annotations

import itertools
from collections.abc import Iterator
from typing import NamedTuple

from p2pfs.core.audit_counts import AuditCounts
from p2pfs.core.disk_report import DiskReport
from p2pfs.core.redundancy import Redundancy
from p2pfs.core.status.disk_health import device_groups, shared_device_text
from p2pfs.core.stripes.counts import StripeCounts
from p2pfs.core.stripes.survival import Survival


class _Parity(NamedTuple):
    code: str
    survives: Survival | None


class Safety(NamedTuple):
    """The fields of a response to STATUS that concern redundancy. A node that cannot tell its status has none."""

    members: dict[str, int] | None = None
    replicas: int = 0
    replicas_possible: int = 0
    replicas_kept: int | None = None
    """The same for what is stored already: a full disk takes no new block, but keeps the old ones."""
    scarce_pins: int | None = None
    health: AuditCounts | None = None
    stripes: StripeCounts | None = None
    parity: _Parity | None = None
    disks: list[DiskReport] | None = None

    @property
    def shared_drives(self) -> list[list[DiskReport]]:
        """The groups of disks that are on one drive, the largest first."""
        groups = device_groups(it for it in self.disks or () if it.state != "drained")
        return sorted((it for it in groups if len(it) > 1), key=len, reverse=True)

    def in_drives(self, survival: Survival) -> Survival:
        """Return what is certain to be survived, since the loss of a drive may be that of several disks."""
        sizes = [*map(len, self.shared_drives), *[1] * survival.disks]
        drives = sum(lost <= survival.disks for lost in itertools.accumulate(sizes))
        return survival._replace(disks=min(survival.disks, max(drives, survival.nodes)))

    @property
    def nodes(self) -> int:
        """The number of members."""
        return sum(count for state, count in (self.members or {}).items() if state != "left")

    @property
    def has_unreachable(self) -> bool:
        """Whether some data is only on nodes or disks that are away."""
        return bool((self.health and self.health.silent_blocks) or (self.stripes and self.stripes.unreachable))


def safety_sentences(
    status: Safety, verdict: str, *, is_counted: bool, has_last_copies: bool, has_few_copies: bool,
    has_absent_disks: bool, has_other_problems: bool,
) -> Iterator[str]:
    """Yield what is known from the audits of the blocks. Bad news counts at once, good news only if `is_counted`."""
    stripes = status.stripes or StripeCounts()
    if verdict == "lost":
        yield "Some data cannot be read without the absent disks." if has_absent_disks else "Some data is lost."
    elif status.has_unreachable:
        yield "Some data cannot be read at the moment."
    elif has_last_copies:
        is_readable = is_counted and not has_other_problems  # such as a ledger without a majority
        yield f"{'All data can be read, but another' if is_readable else 'Another'} failure would lose data."
    elif verdict == "at-risk" or (verdict != "healthy" and not is_counted):
        return
    elif has_few_copies or stripes.degraded:
        # Only this much is known: the audits do not count how many copies the short blocks have, if it is not one.
        data = "Your data" if status.replicas > 1 and not status.scarce_pins else "Data with redundancy"
        is_safe = not status.shared_drives
        yield f"{data} is safe, and survives the loss of one more disk." if is_safe else "All data can be read."
    else:
        yield from _full_redundancy(status, stripes.survival)
    yield from (f"{shared_device_text(it)}." for it in status.shared_drives)


def _full_redundancy(status: Safety, audited: Survival | None) -> Iterator[str]:
    def survives(it: Survival) -> str:
        it = status.in_drives(it)
        text = f"survives {it.text}" if it.disks > 0 else "does not survive the loss of a disk"
        return text.replace("a whole node", "this machine") if status.nodes == 1 else text

    policy = Redundancy.parse(status.parity.code) if status.parity else Redundancy.of_replicas(status.replicas)
    if status.parity and status.parity.survives:
        survival = status.parity.survives
    else:
        replicas = status.replicas_kept or status.replicas_possible  # an older node tells only the latter
        policy = Redundancy.of_replicas(max(1, min(policy.replicas, replicas)))
        alive = (status.members or {}).get("alive", 1)
        survival = Survival(policy.parity, max(0, min(policy.parity, alive - 1)), 0)
    has_both = status.parity and not policy.is_coded and audited and audited.covers(survival)
    yield f"Data with {'parity or ' * bool(has_both)}{policy.title} {survives(survival)}."
    if audited and not audited.covers(survival):
        yield f"Some data has less redundancy: it {survives(audited)}."
    if count := status.scarce_pins:
        yield f"{count:,} {'pin has' if count == 1 else 'pins have'} fewer replicas; `p2pfs-cli raise` adds them."
