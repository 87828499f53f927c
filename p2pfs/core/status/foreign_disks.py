"""Turns the disks of other nodes, which this one has found in `[storage] disks`, into problems with remedies."""

from __future__ import annotations

import shlex
from collections.abc import Iterator, Mapping
from typing import NamedTuple

from p2pfs.core.advice import MAX_ARGUMENTS, Advice
from p2pfs.core.problems import Problem


class Owner(NamedTuple):
    """The node that a disk belongs to."""

    id: str
    """Empty if the disk has no marker."""
    name: str = ""
    """Its name, if it is or was a member of this cluster."""

    @property
    def title(self) -> str:
        """Its name in messages."""
        return f"{self.name} ({self.id})" if self.name else f"the node {self.id}" if self.id else "an unknown node"


def foreign_problems(node: str, owners: Mapping[str, Owner], restore_into: str) -> Iterator[Problem]:
    """Yield a problem for each owner. `owners` is by path.

    `restore_into` is where a node can be restored on this machine, or empty if this node has members or seeds.
    """
    for owner in sorted(set(owners.values())):
        paths = sorted(path for path, it in owners.items() if it == owner)
        found = f"the disk {paths[0]} of {node} belongs" if len(paths) == 1 else f"{len(paths)} disks of {node} belong"
        if restore_into and owner.id and not owner.name:
            command = ("p2pfs-node", "restore", f"--data={restore_into}", *paths)
            remedy = (
                "if this machine was reinstalled, get its files back: stop the node, and run "
                f"`{shlex.join(command)}`, with --kit=FILE if you have its recovery kit"
            )
            action = "run-stopped"
        else:
            command, them = ("p2pfs-cli", "disk", "recover", *paths), "it" if len(paths) == 1 else "them"
            remedy = (
                f"`{shlex.join(command)}` there copies the blocks that the cluster lacks; when that succeeds, take "
                f"{them} out of [storage] disks, and keep {them} until nothing is lost or at risk"
            )
            if owner.id and not owner.name:
                remedy += ". Files that this cluster does not list come back only with `p2pfs-node restore`"
            action = "run"
        advice = [Advice(action, node, paths[0], command)] if len(command) <= MAX_ARGUMENTS else []
        yield Problem(
            "degraded", f"{found} to {owner.title}, and may hold the last copy of some data; {remedy}",
            (*advice, Advice("inspect", node, paths[0])),
        )
