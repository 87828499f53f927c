"""A fault that one node reports for `status`, with its verdict and remedies."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any, NamedTuple

from p2pfs import errors
from p2pfs.core.advice import MAX_ADVICE, Advice, advice_from_wire

VERDICTS = ("healthy", "degraded", "at-risk", "lost")
"""Ordered from best to worst."""
MAX_PROBLEMS = 32
"""Limit on the problems that one node reports."""
MAX_PROBLEM_CHARS = 1000
_REQUIRED = ("verdict", "text")


class Problem(NamedTuple):
    """A fault reported by one node that makes the cluster unhealthy."""

    verdict: str
    """As in `Health`. With `healthy`, this is only a remark."""
    text: str
    """The problem and its remedy. It names the affected nodes, so that any node can show it."""
    advice: tuple[Advice, ...] = ()
    """The remedies that the text names, the best first."""

    def to_wire(self) -> dict[str, Any]:
        """Encode as a JSON object."""
        return {"verdict": self.verdict, "text": self.text, "advice": [it._asdict() for it in self.advice]}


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


def problems_from_wire(value: object) -> list[Problem]:
    """Validate a parsed JSON value. An unknown verdict from a later version counts as `degraded`. Raises ProtocolError.
    """
    if not isinstance(value, list) or len(value) > MAX_PROBLEMS:
        raise errors.ProtocolError(f"a HEALTH response may list at most {MAX_PROBLEMS} problems")
    if not all(isinstance(row, dict) and all(type(row.get(key)) is str for key in _REQUIRED) for row in value):
        raise errors.ProtocolError("each problem in a HEALTH response must have a verdict and a text")
    return limit_problems(
        Problem(
            row["verdict"] if row["verdict"] in VERDICTS[1:] else "degraded", row["text"],
            advice_from_wire(row.get("advice", [])),
        )
        for row in value
    )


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
