"""Ledger clients that read and write a few rows through all nodes. Their history must be linearizable.

`devtools/harness/linearizability.py` checks it at the end. A failed operation may have taken effect, then or later.
"""

import json
import random
import threading
import time
from collections import Counter
from pathlib import Path

from devtools.chaos.workload import Fail
from devtools.chaos.world import ChaosCluster
from devtools.harness.linearizability import Operation, is_linear
from p2pfs import errors
from p2pfs.buckets.gateway_verbs import RowQuery
from p2pfs.gateway.common.node_client import NodeClient
from p2pfs.ledger.rows import ABSENT, RowKey, Txn

USERS = 3
KEYS = 40
"""Many keys keep the linearizability search short."""
PAUSE_S = 0.3


class LedgerClients:
    """The client threads and their recorded history."""

    def __init__(self, world: ChaosCluster, seed: int, fail: Fail) -> None:
        self._world = world
        self._seed = seed
        self._fail = fail
        self.history: list[Operation] = []
        self.outcomes: Counter[tuple[str, str]] = Counter()

    def threads(self, stop: threading.Event) -> list[threading.Thread]:
        """Return the unstarted client threads, which end when `stop` is set."""
        return [threading.Thread(target=self._run, args=(number, stop)) for number in range(USERS)]

    def _run(self, number: int, stop: threading.Event) -> None:
        rng = random.Random(f"{self._seed}/ledger/{number}")
        count, busy = 0, self._world.new_ledger_user()
        while not stop.wait(rng.uniform(0, PAUSE_S)):
            count += 1
            client = NodeClient(str(rng.choice(self._world.nodes).control))
            operation = Operation(rng.choice(("read", "put", "swap")), f"key{rng.randrange(KEYS)}", time.monotonic())
            operation.value = f"{number}.{count}"
            try:
                with busy, client:
                    self._do(client, operation)
                operation.returned = time.monotonic()
                self.outcomes[f"ledger {operation.kind}", "OK"] += 1
            except errors.P2pfsError as error:
                self.outcomes[f"ledger {operation.kind}", error.token] += 1
            except Exception as error:  # noqa: BLE001  # the run has to end and tell it, whatever it is
                self._fail("the harness works", f"{error!r} in a user of the ledger")
                return
            self.history.append(operation)

    @staticmethod
    def _do(client: NodeClient, operation: Operation) -> None:
        row_key = RowKey("chaos", "", operation.key)
        change = Txn(((row_key, json.dumps({"v": operation.value})),))
        if operation.kind != "put":
            row = client.ledger.rows(RowQuery(places=[row_key])).places[0]
            value = None if row is None else json.loads(row[5])["v"]
            if operation.kind == "read":
                operation.result = value
                return
            operation.expected = value
            change = change._replace(seen=((row_key, ABSENT if row is None else row[4]),))
        operation.result = isinstance(client.ledger.change(change), int)

    def check(self) -> None:
        """Check that the history is linearizable."""
        check_linearizable(self.history, "the ledger has one order", self._world.folder / "history.json", self._fail)


def check_linearizable(history: list[Operation], invariant: str, evidence: Path, fail: Fail) -> None:
    """Check each key's operations, and write those of the non-linearizable keys to `evidence`."""
    keys: dict[str, list[Operation]] = {}
    for operation in history:
        keys.setdefault(operation.key, []).append(operation)
    if wrong := [key for key, operations in keys.items() if not is_linear(operations)]:
        rows = [{name: str(getattr(op, name)) for name in Operation.__slots__} for key in wrong for op in keys[key]]
        evidence.write_text(json.dumps(rows, indent=1))
        fail(invariant, f"the operations on {', '.join(wrong[:10])} fit no order; see {evidence.name}")
