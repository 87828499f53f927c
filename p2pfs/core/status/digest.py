"""Arranges a status for the console's first page: what the data survives, each problem once, and the work in hand.

Reasons arrive as text, also from other versions. One that is not recognized here is shown whole, as a problem.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import NamedTuple

from p2pfs.client.reports import Status
from p2pfs.core.redundancy import Redundancy
from p2pfs.core.stripes.survival import Survival

_AUDITING = (
    r"the audit has not caught up"
    r"|.* (is still checking that each of its blocks is on enough disks|the first audit is still running)$"
)
_UNAUDITED = re.compile(rf"no answer from |{_AUDITING}")
_ACTIVITY = re.compile(rf"rebalancing(:| the disks of )|being restored:|converting [^;]*$|{_AUDITING}")
_EFFECT = re.compile(
    r"[\d,]+ (block|stripe)s? |\d+ of \d+ replicas|\d+ replicas are configured|too few disks or nodes are up"
    r"|parity \S+ needs \d"
)
"""What follows from an absent node or disk, and has no remedy of its own then."""
_FIRST_CLAUSE = re.compile(r"(?:\([^()]*\)|[^;]|;(?! ))*")
_NO_SPACE = re.compile(r"\S+ is nearly full|the disks are \d+ % full|stores need \d+ \w+ with free space")
_DEAD = "dead: "


class Issue(NamedTuple):
    """A problem and its remedy."""

    what: str
    do: str
    is_absence: bool
    """Whether it is about a node or a disk that is away."""


class Digest(NamedTuple):
    """Each reason of a status is in exactly one of `issues`, `effects` and `activity`."""

    survival: list[str]
    issues: list[Issue]
    effects: list[str]
    activity: list[str]


def digest(status: Status) -> Digest:
    """Sort the reasons, with the causes first."""
    advice = status.advice or []
    absences = {it.reason for it in advice if it.action == "bring-back-disk" or it.reason.startswith(_DEAD)}
    losses = {it.reason for it in advice if it.action == "store-again"}
    result = Digest(list(_survival(status)), [], [], [])
    no_space = []
    for reason in sorted(dict.fromkeys(status.reasons), key=lambda it: it not in absences):
        issue = _issue(reason, reason in absences)
        if _ACTIVITY.match(reason):
            result.activity.append(reason)
        elif absences and reason not in losses and _EFFECT.match(reason):
            result.effects.append(issue.what)
        elif _NO_SPACE.match(reason):
            no_space.append(issue.what.partition(": ")[0])  # without its raw bytes: the page shows what fits
        else:
            result.issues.append(issue)
    if no_space:
        remedy = "add a disk or a node, remove something, or raise `[storage] max_size` if it is set"
        result.issues.append(Issue("; ".join(no_space), remedy, False))
    return result


def _issue(reason: str, is_absence: bool) -> Issue:
    what = next(_FIRST_CLAUSE.finditer(reason))[0]
    do = reason[len(what) + 2 :]
    if what.startswith(_DEAD):
        what = f"{what.removeprefix(_DEAD)} is dead" + (f"; {do.partition('; ')[0]}" if do else "")
        do = "bring it back (`p2pfs-cli doctor` on its machine shows the cause), or forget it if it is gone for good"
    return Issue(what, do, is_absence)


def _survival(status: Status) -> Iterator[str]:
    nodes = sum(count for state, count in status.members.items() if state != "left")
    audited = Survival(*status.stripes.survival) if status.stripes and status.stripes.survival else None

    def survives(it: Survival) -> str:
        text = f"survives {it.text}" if it.disks > 0 else "does not survive the loss of a disk"
        return text.replace("a whole node", "this machine") if nodes == 1 else text

    if status.verdict != "healthy":  # the policy then promises more than may be true, and so does an audit that lags
        is_known = status.stripes and status.stripes.degraded and not any(map(_UNAUDITED.match, status.reasons))
        if status.verdict == "degraded" and audited and is_known:
            yield f"Data with parity still {survives(audited)}."
        return
    policy = Redundancy.parse(status.parity.code) if status.parity else Redundancy.of_replicas(status.replicas)
    if status.parity and status.parity.survives:
        survival = Survival(*status.parity.survives)
    else:
        policy = Redundancy.of_replicas(max(1, min(policy.replicas, status.replicas_possible)))
        survival = Survival(policy.parity, min(policy.parity, nodes - 1), 0)
    yield f"Data with {policy.title} {survives(survival)}."
    if audited and not audited.covers(survival):
        yield f"Some data has less redundancy: it {survives(audited)}."
    if count := status.scarce_pins:
        yield f"{count:,} {'pin has' if count == 1 else 'pins have'} fewer replicas; `p2pfs-cli raise` adds them."
