"""Deliberately forks the ledger's history, and checks the guarantees that still apply.

A bare majority of the voters acknowledges some objects. One of these voters is rolled back without its knowledge, and
acknowledges other objects together with the voters that missed the first ones. This breaks linearizability, so all
other ledger clients are paused meanwhile. Their earlier writes must survive.
"""

import contextlib
import http.client
import itertools
import time
from functools import partial

from devtools.chaos import restores
from devtools.chaos.objects import EXPIRING, RetainedObject, make_body
from devtools.chaos.world import GC_GRACE_S, RECOVER_S, ChaosCluster, InvariantError
from devtools.harness import raft
from devtools.harness.cluster import Node, wait_until
from p2pfs import Client, errors

OBJECTS = 3
"""Objects written in each history."""


class Forks:
    """Injects forks. All nodes must be running, with no other fault active."""

    def __init__(self, world: ChaosCluster) -> None:
        self._world = world
        self._numbers = itertools.count()
        self.written: list[RetainedObject] = []
        """The objects written in both histories of all forks."""
        self.conflicts = 0

    def inject(self, victim: Node, voters: list[Node]) -> None:
        """Roll back `victim`, one of the `voters`. Raises Broken, TimeoutError."""
        world, others = self._world, [node for node in voters if node is not victim]
        first, second = others[: len(voters) // 2], others[len(voters) // 2 :]
        copy = world.folder / "copies" / "ledger"
        with world.without_ledger_users():
            world.await_voters()
            restores.snapshot(victim, copy, restores.LEDGER)
            world.run_only([victim, *first])
            written = self._write(victim)
            world.run_only([])
            restores.roll_back_ledger(victim, copy)
            world.run_only([victim, *second])
            written += self._write(victim)
            collectable_at = time.monotonic() + GC_GRACE_S
            world.run_only(world.nodes)
            self._check_kept(written)
            time.sleep(max(0.0, collectable_at - time.monotonic()))
            self._resolve(written)
            self.written += written

    def _write(self, node: Node) -> list[RetainedObject]:
        written = [RetainedObject(f"/{EXPIRING}/{name}", name, {})
                   for name in (f"fork-{next(self._numbers)}" for _ in range(OBJECTS))]
        for kept in written:
            wait_until(partial(self._succeeds, node, "PUT", kept), RECOVER_S,
                       f"a majority of the voters acknowledges {kept.path}")
        return written

    def _succeeds(self, node: Node, method: str, kept: RetainedObject) -> bool:
        body = make_body(kept.value)
        with contextlib.suppress(OSError, http.client.HTTPException):
            response = self._world.s3(node, method, kept.path, body if method == "PUT" else b"")
            return response.status == 200 and (method == "PUT" or response.body == body)
        return False

    def _conflicts(self, node: Node) -> set[str]:
        with Client(str(node.control), timeout_s=20) as client:
            return {conflict.name.removeprefix("s3:/") for conflict in client.conflicts()}

    def _check_kept(self, written: list[RetainedObject]) -> None:
        """Check that all nodes converge on one history, and report the other history's objects as conflicts."""
        def missing(node: Node) -> list[str]:
            with contextlib.suppress(errors.P2pfsError):
                listed = self._conflicts(node)
                return [it.path for it in written if it.path not in listed and not self._succeeds(node, "GET", it)]
            return ["no answer"]

        def has_all(node: Node) -> bool:
            return not missing(node)

        for node in self._world.nodes:
            try:
                wait_until(partial(has_all, node), RECOVER_S, "the histories meet")
            except TimeoutError:
                raise InvariantError("what a discarded history acknowledged is kept",
                             f"{node.name} has neither object nor conflict for {missing(node)}") from None

    def _resolve(self, written: list[RetainedObject]) -> None:
        """Restore the conflicts, as an operator would who notices them only after garbage collection."""
        nodes = self._world.nodes
        listed = self._conflicts(nodes[0])
        self.conflicts += len(listed)
        if unexpected := listed - {kept.path for kept in written}:
            raise InvariantError("conflicts are only what one history lacks", f"both had {sorted(unexpected)}")
        for node in nodes:
            if listed and (raft.is_healthy(node) or "ledger conflicts" not in raft.reasons(node)):
                raise InvariantError("status reports conflicts", f"{node.name} does not, of {sorted(listed)}")
            node.cli("--timeout=60s", "gc", check=False)
        nodes[0].cli("ledger", "restore")
        for node, kept in itertools.product(nodes, written):
            try:
                wait_until(partial(self._succeeds, node, "GET", kept), RECOVER_S, "it is read")
            except TimeoutError:
                raise InvariantError(
                    "conflicts can be restored, with their blocks", f"{kept.path} at {node.name}"
                ) from None
