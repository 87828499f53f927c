"""The oldest release that a node works with, and what an operator is told about an older one."""

from __future__ import annotations

import re

_BEFORE = re.compile(r"0\.[0-8]\b")
_SAME = re.compile(r"0\.9\b")


def is_too_old(version: str) -> bool:
    """Return whether a version number alone shows that a node is older than release 0.9.0."""
    return _BEFORE.match(version) is not None


def may_be_too_old(version: str) -> bool:
    """Like `is_too_old`, and also true for 0.9: the builds before that release had its number already."""
    return is_too_old(version) or _SAME.match(version) is not None


def too_old_message(node: str) -> str:
    """Return why a node is refused, and the upgrade step."""
    return (
        f"{node} runs a p2pfs older than release 0.9.0, which newer nodes refuse; stop all such nodes, upgrade them, "
        "and start them again. Their data stays readable"
    )
