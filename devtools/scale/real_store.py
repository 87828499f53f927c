"""Builds a store through S3, with distinct content and parity, ages it, and measures requests and a start."""

from __future__ import annotations

import contextlib
import http.client
import os
import shutil
import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

from devtools.harness.cluster import Cluster, free_port
from devtools.harness.s3 import S3Client, make_key
from devtools.scale.blocks import SLOW_S
from devtools.scale.measure import MIB, ScaleRow, requests

CLIENTS = 32
SMALL_BYTES = 1024
OBJECTS_PER_STRIPE = 200
SAMPLE = 1000
STRIPE_SAMPLE = 50
AFTERMATH_S = 12.0
"""The background work after the last request counts for at least this long."""


class Store:
    """Running nodes with the bucket `bench`."""

    def __init__(self, cluster: Cluster, port: int) -> None:
        self.cluster = cluster
        self.s3 = S3Client([port])
        self._port = port

    def send(self, method: str, keys: Sequence[object], size: int = 0) -> None:
        """Send a request with new content for each key, on several connections."""
        def run(share: Sequence[object]) -> None:
            with contextlib.closing(http.client.HTTPConnection("127.0.0.1", self._port, timeout=120)) as connection:
                for path in (f"/bench/{key}" for key in share):
                    connection.request(method, path, os.urandom(size), self.s3.sign(self._port, method, path))
                    body = (response := connection.getresponse()).read()
                    assert response.status < 300, body

        clients = CLIENTS if size <= SMALL_BYTES else 4
        with ThreadPoolExecutor(clients) as threads:
            list(threads.map(run, [keys[it::clients] for it in range(clients)]))

    def await_healthy(self) -> None:
        """Wait until the audits have caught up. Ask only once a second, since `status` is work too."""
        end = time.monotonic() + SLOW_S
        for node in self.cluster:
            while (status := node.status())["verdict"] != "healthy" or not status["audit"]["is_current"]:
                assert time.monotonic() < end, status["reasons"]
                time.sleep(1)

    def await_idle(self) -> None:
        """Wait until the nodes are healthy, and take less than a tenth of a core each."""
        self.await_healthy()
        while self.cost(partial(time.sleep, 4))["cpu_ms"] > 400 * len(self.cluster.nodes):
            pass

    def work(self) -> Counter[str]:
        """Return what the nodes have done since they started, without their gateways."""
        work = Counter(messages=requests(self.cluster).total())
        for node in self.cluster:
            assert node.process is not None
            io = dict(line.split(": ") for line in Path(f"/proc/{node.process.pid}/io").read_text().splitlines())
            work.update(cpu_ms=round(1000 * node.cpu_s()), io_calls=int(io["syscr"]) + int(io["syscw"]))
        return work

    def cost(self, action: Callable[[], object], aftermath_s: float = 0.0) -> Counter[str]:
        """Return the work of an action."""
        before = self.work()
        action()
        if aftermath_s:
            time.sleep(aftermath_s)
            self.await_healthy()
        return self.work() - before


@contextlib.contextmanager
def running(folder: Path, nodes: int, **options: str) -> Iterator[Store]:
    """Yield an empty store, and delete the folder afterwards."""
    cluster, port = Cluster(folder, nodes, **options), free_port()
    cluster[0].options["s3.listen"] = f"127.0.0.1:{port}"
    try:
        with cluster:
            make_key(cluster[0].control)
            store = Store(cluster, port)
            assert store.s3("PUT", "/bench").status == 200
            yield store
    finally:
        shutil.rmtree(folder)


def one_machine(folder: Path, objects: int) -> Iterator[ScaleRow]:
    """Measure four disks with 3+1."""
    disks = [folder / f"disk{number}" for number in range(4)]
    for disk in disks:
        disk.mkdir(parents=True)
    with running(folder, 1, cluster__parity="3+1", storage__disks=",".join(map(str, disks))) as store:
        yield from _measure(store, "four disks", objects, 3 * MIB)


def three_nodes(folder: Path, objects: int) -> Iterator[ScaleRow]:
    """Measure three nodes with 2+1."""
    with running(folder, 3, cluster__parity="2+1") as store:
        yield from _measure(store, "three nodes", objects, 2 * MIB)


def _measure(store: Store, layout: str, objects: int, stripe_bytes: int) -> Iterator[ScaleRow]:
    begin = time.monotonic()
    store.send("PUT", range(objects), SMALL_BYTES)
    store.send("PUT", [f"large{it}" for it in range(objects // OBJECTS_PER_STRIPE)], stripe_bytes)
    store.send("PUT", range(0, objects, 20), SMALL_BYTES)
    store.send("DELETE", range(1, objects, 20))
    store.await_idle()
    yield ScaleRow(f"{layout}: built and aged", objects, time.monotonic() - begin, "s")
    for title, method, keys, size in (
        ("PUT", "PUT", range(objects, objects + SAMPLE), SMALL_BYTES),
        ("overwrite", "PUT", range(2, objects, objects // SAMPLE), SMALL_BYTES),
        ("DELETE", "DELETE", range(3, objects, objects // SAMPLE), 0),
        ("PUT of a stripe", "PUT", range(-STRIPE_SAMPLE, 0), stripe_bytes),
    ):
        work = store.cost(partial(store.send, method, keys, size), AFTERMATH_S)
        note = f"{work['io_calls'] / len(keys):.1f} reads and writes, {work['messages'] / len(keys):.2f} messages"
        yield ScaleRow(f"{layout}: CPU for each {title}", objects, work["cpu_ms"] / len(keys), "ms", note)
    node = store.cluster[-1]
    store.send("PUT", range(SAMPLE // 10), SMALL_BYTES)
    node.kill()
    begin = time.monotonic()
    yield ScaleRow(f"{layout}: ready after kill -9", objects, node.start().ready_s, "s")
    store.await_healthy()
    yield ScaleRow(f"{layout}: healthy after kill -9", objects, time.monotonic() - begin, "s", f"{node.cpu_s()} CPU s")
