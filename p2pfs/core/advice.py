"""What `status` advises, in a form that a program can follow. docs/MONITORING.md lists the actions."""

from __future__ import annotations

from typing import NamedTuple

from p2pfs import errors

ACTIONS = (
    "run", "wait", "bring-back-node", "bring-back-disk", "add-node", "add-disk", "add-space", "store-again", "inspect",
    "restart-node", "run-stopped", "recover-disks",
)
CONDITIONS = ("", "gone", "accept-loss")
KIT_ADVICE = "run `p2pfs-cli recovery-kit FILE` on its machine, and keep the file on another"
MAX_ADVICE = 8
"""Limit on the alternatives for one problem."""
MAX_ARGUMENTS = 16
_MAX_CHARS = 4096


class Advice(NamedTuple):
    """One way to resolve a problem. Unless `only_if` is `accept-loss`, following it loses no data."""

    action: str
    """One of ACTIONS."""
    node: str = ""
    """The name of the node to act on, or empty for any."""
    subject: str = ""
    """The path of the disk that it concerns, if any."""
    command: tuple[str, ...] = ()
    """For `run` and `run-stopped`, the program and its arguments."""
    only_if: str = ""
    """`gone`: only if the disk or node cannot be brought back. `accept-loss`: only to give data up."""


def run(*arguments: str, node: str = "", subject: str = "", only_if: str = "") -> Advice:
    """Return the advice to run `p2pfs-cli` with these arguments."""
    return Advice("run", node, subject, ("p2pfs-cli", *arguments), only_if)


def advice_from_wire(value: object) -> tuple[Advice, ...]:
    """Validate a parsed JSON list, dropping the actions and conditions of later versions. Raises ProtocolError."""
    if not isinstance(value, list) or len(value) > MAX_ADVICE:
        raise errors.ProtocolError(f"a problem may have a list of at most {MAX_ADVICE} pieces of advice")
    return tuple(it for it in map(_from_wire, value) if it.action in ACTIONS and it.only_if in CONDITIONS)


def _from_wire(row: object) -> Advice:
    if not isinstance(row, dict) or not isinstance(command := row.get("command"), list):
        raise errors.ProtocolError("a piece of advice must be a JSON object with a command")
    texts = [row.get(key) for key in ("action", "node", "subject", "only_if")]
    if len(command) > MAX_ARGUMENTS or not all(type(it) is str and len(it) <= _MAX_CHARS for it in (*texts, *command)):
        raise errors.ProtocolError("a piece of advice has an invalid field")
    return Advice(row["action"], row["node"], row["subject"], tuple(command), row["only_if"])
