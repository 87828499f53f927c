"""A fault that one node reports for `status`, and its remedies in a form that a program can follow.

docs/reference/OUTPUT.md lists the actions.
"""

import re
from collections.abc import Iterable, Sequence
from typing import Annotated, NamedTuple

from p2pfs.formats.json_records import (
    REQUIRED,
    at_most,
)

VERDICTS = ("healthy", "degraded", "at-risk", "lost")
"""Ordered from best to worst."""
MAX_PROBLEMS = 32
"""Limit on the problems that one node reports."""
MAX_TEXT_CHARS = 512
MAX_PROBLEM_CHARS = 1000
OBJECTS_FOLLOW = ". The objects are "
"""Precedes the names of objects at the end of a problem's text, which anonymous callers do not get."""
_AMOUNTS_RE = re.compile(r"[\d,]+ blocks? \(.*?\) \w+|(?<![\w.-])[-+]?\d[\d.,]*(?: (?:[KMGTP]?i?B|ms|[smhd])\b)? ?")
ACTIONS = (
    "run", "wait", "bring-back-node", "bring-back-disk", "add-node", "add-disk", "add-space", "store-again", "inspect",
    "restart-node", "run-stopped", "recover-disks",
)
CONDITIONS = ("", "gone", "accept-loss")
KIT_ADVICE = "run `p2pfs-cli recovery-kit FILE` on its machine, and keep the file on another"
MAX_ADVICE = 8
"""Limit on the alternatives for one problem."""
MAX_ARGUMENTS = 16
_Text = Annotated[str, at_most(4096), REQUIRED]


class Advice(NamedTuple):
    """One way to resolve a problem. Unless `only_if` is `accept-loss`, following it loses no data."""

    action: _Text
    """One of ACTIONS."""
    node: _Text = ""
    """The name of the node to act on, or empty for any."""
    subject: _Text = ""
    """The path of the disk that it concerns, if any."""
    command: Annotated[tuple[_Text, ...], at_most(MAX_ARGUMENTS), REQUIRED] = ()
    """For `run` and `run-stopped`, the program and its arguments."""
    only_if: _Text = ""
    """`gone`: only if the disk or node cannot be brought back. `accept-loss`: only to give data up."""


def run(*arguments: str, node: str = "", subject: str = "", only_if: str = "") -> Advice:
    """Return the advice to run `p2pfs-cli` with these arguments."""
    return Advice("run", node, subject, ("p2pfs-cli", *arguments), only_if)


def known_advice(advice: Iterable[Advice]) -> tuple[Advice, ...]:
    """Drop the actions and conditions of later versions."""
    return tuple(it for it in advice if it.action in ACTIONS and it.only_if in CONDITIONS)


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


class WorkerState(NamedTuple):
    """One kind of background work of a node."""

    name: str
    state: str
    """`running`, `failing`, or `off` if the node has no use for it."""
    progress: str
    errors: int
    """Its failures since the node started."""
    last_error: str


def printable_text(text: str) -> str:
    """Shorten a path or reason to one line that JSON, a terminal and a metric label can all carry."""
    return "".join(char if char.isprintable() else "?" for char in text[:MAX_TEXT_CHARS])
