"""Events are complete and in order while the leader is killed and the cluster restarts."""

from __future__ import annotations

import contextlib
import http.client
import itertools
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from devtools.harness import raft
from devtools.harness.cluster import Node, wait_until
from devtools.harness.s3 import make_key
from devtools.harness.webhook import Message, object_of, receiving, rules_document

WRITERS = 6


def write(nodes: list[Node], key: str, acknowledged: set[tuple[str, int]], stop: threading.Event) -> None:
    """Overwrite a key through all nodes in turn. The size numbers the writes."""
    for size, node in enumerate(itertools.cycle(nodes), 1):
        if stop.is_set():
            return
        with contextlib.suppress(OSError, http.client.HTTPException):
            if raft.s3(node)("PUT", f"/events/{key}", bytes(size)).status == 200:
                acknowledged.add((key, size))


def check(messages: list[Message], acknowledged: set[tuple[str, int]]) -> None:
    first_arrivals = list({it["sequencer"]: it for it in map(object_of, messages)}.values())
    assert acknowledged <= {(it["key"], it["size"]) for it in first_arrivals}
    for key in {key for key, _ in acknowledged}:
        of_key = [it for it in first_arrivals if it["key"] == key]
        # A write that failed for its client may have been committed later.
        sizes = [it["size"] for it in of_key if (key, it["size"]) in acknowledged]
        assert sizes == sorted(set(sizes))
        assert [it["sequencer"] for it in of_key] == sorted(it["sequencer"] for it in of_key)


def test_no_event_is_lost_or_reordered(tmp_path: Path) -> None:
    cluster, acknowledged, stop = raft.with_s3(tmp_path, 3), set[tuple[str, int]](), threading.Event()

    def await_writes() -> None:
        count = len(acknowledged) + 60
        wait_until(lambda: len(acknowledged) >= count, 90, "writes go on")

    with receiving() as flaky, receiving() as late:
        requests = itertools.count(1)
        flaky.status, late.status = lambda message: 200 if next(requests) % 25 else 500, lambda message: 503
        for node in cluster:
            node.options["s3.webhooks"] = f"flaky {flaky.url}, late {late.url}"
        with cluster, ThreadPoolExecutor(WRITERS) as threads:
            make_key(cluster[0].control)
            raft.await_voters(cluster, 3)
            client = raft.s3(cluster[0])
            client("PUT", "/events")
            assert client("PUT", "/events", rules_document("flaky", "late"), {"notification": ""}).status == 200
            writers = [threads.submit(write, cluster.nodes, f"k{it}", acknowledged, stop) for it in range(WRITERS)]
            try:
                await_writes()
                raft.leader(cluster).kill()
                await_writes()
            finally:
                stop.set()
            for writer in writers:
                writer.result()
            for node in cluster.running():
                wait_until(lambda: "deliver to the webhook late" in raft.reasons(node), 60, "all say so")  # noqa: B023
            for node in cluster:
                node.kill()
            flaky.status = late.status = lambda message: 200
            cluster.start()
            wait_until(lambda: late.messages, 60, "delivery resumes")
            wait_until(lambda: not raft.leader(cluster).metric("p2pfs_events_pending"), 60, "all are delivered")
            check(flaky.messages, acknowledged)
            check(late.messages, acknowledged)
