"""A fault that one node reports for `status`, with its verdict and remedies."""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from typing import Annotated, NamedTuple

from p2pfs.core.advice import MAX_ADVICE, Advice, known_advice
from p2pfs.core.json_records import (
    at_most,
)

VERDICTS = ("healthy", "degraded", "at-risk", "lost")
"""Ordered from best to worst."""
MAX_PROBLEMS = 32
"""Limit on the problems that one node reports."""
MAX_PROBLEM_CHARS = 1000
OBJECTS_FOLLOW = ". The objects are "
"""Precedes the names of objects at the end of a problem's text, which anonymous callers do not get."""
_AMOUNTS_RE = re.compile(r"[\d,]+ blocks? \(.*?\) \w+|(?<![\w.-])[-+]?\d[\d.,]*(?: (?:[KMGTP]?i?B|ms|[smhd])\b)? ?")


class Problem(NamedTuple):
    """A fault reported by one node that makes the cluster unhealthy."""

    verdict: str
    """As in `Health`. With `healthy`, this is only a remark."""
    text: str
    """The problem and its remedy. It names the affected nodes, so that any node can show it."""
    advice: Annotated[tuple[Advice, ...], at_most(MAX_ADVICE), known_advice] = ()
    """The remedies that the text names, the best first."""


def without_amounts(text: str) -> str:
    """Return what stays the same in a problem's text while its counts, sizes and durations change."""
    return _AMOUNTS_RE.sub("", text)


def worst_first(problems: Iterable[Problem]) -> list[Problem]:
    """Sort by severity and deduplicate by text, keeping the worst verdict."""
    unique: dict[str, Problem] = {}
    for problem in sorted(problems, key=lambda it: -VERDICTS.index(it.verdict)):
        unique.setdefault(problem.text, problem)
    return list(unique.values())


def limit_problems(problems: Iterable[Problem]) -> list[Problem]:
    """Return the worst problems that fit in a HEALTH response, each as one line of printable text."""
    return worst_first(
        Problem(
            it.verdict, "".join(c if c.isprintable() else " " for c in it.text[:MAX_PROBLEM_CHARS]),
            it.advice[:MAX_ADVICE],
        )
        for it in problems
    )[:MAX_PROBLEMS]


def _with_known_verdicts(problems: Iterable[Problem]) -> tuple[Problem, ...]:
    known = (it if it.verdict in VERDICTS[1:] else it._replace(verdict="degraded") for it in problems)
    return tuple(limit_problems(known))


ReportedProblems = Annotated[tuple[Problem, ...], at_most(MAX_PROBLEMS), _with_known_verdicts]
"""The problems in a HEALTH response. A later version's unknown verdict counts as `degraded`."""


class DownMember(NamedTuple):
    """A member that is dead and not forgotten, or whose disk has failed."""

    name: str
    left_s: float
    """Seconds until other nodes take over its shards; 0 or less if they have."""
    fault: str = ""
    """Why its disk rejects writes, if the member itself still responds."""


def lost_problem(what: str, absent: Sequence[str]) -> Problem:
    """Return the problem of lost content. `absent` names the members and disks that may still have it."""
    bring_back = f"bring back {', '.join(absent)}; " if absent else ""
    return Problem("lost", (
        f"{what}; {bring_back}if you have the disks of a dead or forgotten member, read them with `p2pfs-cli disk "
        "recover PATH...`; failing that, store the affected files again"
    ), (Advice("recover-disks"), Advice("store-again")))
