"""What `status` advises, in a form that a program can follow. docs/internals/OUTPUT.md lists the actions."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Annotated, NamedTuple

from p2pfs.core.json_records import (
    REQUIRED,
    at_most,
)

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
