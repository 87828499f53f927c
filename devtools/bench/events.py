"""Benchmarks event notifications: what a dead webhook costs writers, and how fast its backlog is delivered."""

import itertools
import time

from devtools.bench.bench import Bench, pids
from devtools.bench.s3 import CLIENTS, small
from devtools.bench.table import BenchRow
from devtools.harness import raft
from devtools.harness.cluster import Node, wait_until
from devtools.harness.s3 import make_key
from devtools.harness.webhook import Message, Receiver, receiving, rules_document

NO_RULES = rules_document()


def events(bench: Bench) -> None:
    """Measure small PUTs on three nodes, in turn without a rule and with one whose webhook refuses everything."""
    with bench.run_dir() as run_dir, receiving() as receiver:
        cluster, receiver.status = raft.with_s3(run_dir / "nodes", 3), lambda message: 503
        for node in cluster:
            node.options["s3.webhooks"] = f"hook {receiver.url}"
        with cluster:
            make_key(cluster[0].control)
            raft.await_voters(cluster, 3)
            leader = raft.leader(cluster)
            client, port = raft.s3(leader), int(leader.options["s3.listen"].rpartition(":")[2])
            client("PUT", "/bench")

            def measure(rules: bytes) -> tuple[float, float]:
                client("PUT", "/bench", rules, {"notification": ""})
                return small(bench, run_dir, pids(cluster), port, "PUT")

            measure(NO_RULES)  # all later runs find their keys and blocks stored
            plain, dead = zip(*((measure(NO_RULES), measure(rules_document("hook"))) for _ in range(bench.runs)),
                              strict=True)
            arrivals = _accept_backlog(receiver, leader)
    for what, results in (("no rule", plain), ("a dead webhook", dead)):
        rates, costs = zip(*results, strict=True)
        bench.add(BenchRow(f"S3: small PUTs with {what}, {CLIENTS} clients", "objects/s", rates, cpu_s=costs,
                           cpu_per="1000 objects"))
    # The sender may have to sit out one more backoff, which would outweigh a short backlog.
    *gaps_s, pause_s = sorted(later - earlier for earlier, later in itertools.pairwise(arrivals))
    bench.add(BenchRow(f"S3: delivery of {len(arrivals):,} waiting events", "events/s", [len(gaps_s) / sum(gaps_s)]))
    bench.add(BenchRow("its longest pause, which that rate leaves out", "s", [pause_s]))


def _accept_backlog(receiver: Receiver, leader: Node) -> list[float]:
    """Let the webhook recover, and return the times at which the waiting events arrive."""
    arrivals: list[float] = []

    def accept(message: Message) -> int:
        arrivals.append(time.monotonic())
        return 200

    backlog = leader.metric("p2pfs_events_pending")
    receiver.status = accept
    wait_until(lambda: arrivals and len(arrivals) >= backlog, 600, "all are delivered")
    return sorted(arrivals)
