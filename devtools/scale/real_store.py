"""Builds a store through S3, with distinct content and parity, ages it, and measures requests and failures."""

import contextlib
import shutil
import signal
import time
from collections import Counter
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path

from devtools.harness.cluster import Cluster, Node, free_port, wait_until
from devtools.harness.s3 import make_key
from devtools.scale.blocks import SLOW_S
from devtools.scale.bucket_load import SMALL_BYTES, BucketLoad
from devtools.scale.measure import MIB, ScaleRow, requests, seconds_of
from p2pfs.repair.audit.audit_schedule import BASELINE_S

SAMPLE = 2000
STRIPE_SAMPLE = 50
AFTERMATH_S = BASELINE_S + 2
"""The background work after the last request counts for at least this long."""

Figure = tuple[str, float, str, str]
"""A `ScaleRow` without its size."""


class Store(BucketLoad):
    """Running nodes with the bucket `bench`."""

    def __init__(self, cluster: Cluster, port: int) -> None:
        super().__init__(port)
        self.cluster = cluster

    def await_healthy(self) -> None:
        """Wait until the audits have caught up. Ask only once a second, since `status` is work too."""
        end = time.monotonic() + 3 * SLOW_S
        for node in self.cluster:
            while (status := node.status())["verdict"] != "healthy" or not status["audit"]["is_current"]:
                assert time.monotonic() < end, status["reasons"]
                time.sleep(1)

    def await_idle(self) -> None:
        """Wait until the nodes are healthy, and take less than a tenth of a core each."""
        self.await_healthy()
        self.await_quiet()

    def await_quiet(self) -> None:
        """Like `await_idle`, whatever their health."""
        while self.cost(partial(time.sleep, 4))["cpu_ms"] > 400 * len(self.cluster.nodes):
            pass

    def work(self) -> Counter[str]:
        """Return what the nodes have done since they started, without their gateways."""
        work = Counter(messages=requests(self.cluster.running()).total())
        for node in self.cluster.running():
            io = _io(node)
            work.update(cpu_ms=round(1000 * node.cpu_s()), io_calls=io["syscr"] + io["syscw"])
        return work

    def cost(self, action: Callable[[], object], aftermath_s: float = 0.0) -> Counter[str]:
        """Return the work of an action."""
        before = self.work()
        action()
        if aftermath_s:
            time.sleep(aftermath_s)
            self.await_healthy()
        return self.work() - before


def _io(node: Node) -> dict[str, int]:
    assert node.process is not None
    lines = Path(f"/proc/{node.process.pid}/io").read_text().splitlines()
    return {name: int(count) for name, count in (it.split(": ") for it in lines)}


@contextlib.contextmanager
def running(folder: Path, nodes: int, **options: str) -> Iterator[Store]:
    """Yield an empty store, and delete the folder unless something fails."""
    cluster, port = Cluster(folder, nodes, **options), free_port()
    cluster[0].options["s3.listen"] = f"127.0.0.1:{port}"
    with cluster:
        make_key(cluster[0].control)
        store = Store(cluster, port)
        assert store.s3("PUT", "/bench").status == 200
        yield store
    shutil.rmtree(folder)


def four_disks(folder: Path) -> contextlib.AbstractContextManager[Store]:
    """Like `running`, for one machine with 3+1."""
    disks = [folder / f"disk{number}" for number in range(4)]
    for disk in disks:
        disk.mkdir(parents=True)
    return running(folder, 1, cluster__parity="3+1", storage__disks=",".join(map(str, disks)))


def one_machine(folder: Path, objects: int) -> Iterator[ScaleRow]:
    """Measure four disks with 3+1."""
    with four_disks(folder) as store:
        store.fill(objects, 3 * MIB)
        yield from measure(store, "four disks", objects, 3 * MIB)


def three_nodes(folder: Path, objects: int) -> Iterator[ScaleRow]:
    """Measure three nodes with 2+1."""
    with running(folder, 3, cluster__parity="2+1") as store:
        store.fill(objects, 2 * MIB)
        yield from measure(store, "three nodes", objects, 2 * MIB)


def measure(store: Store, layout: str, objects: int, stripe_bytes: int) -> Iterator[ScaleRow]:
    """Age a filled store, and measure it."""
    store.age(objects)
    store.await_idle()
    failure = _absence if len(store.cluster.nodes) > 1 else _dead_disk
    for rows in (_requests(store, objects, stripe_bytes), _crash(store), failure(store), _emptying(store, objects)):
        yield from (ScaleRow(f"{layout}: {what}", objects, value, unit, note) for what, value, unit, note in rows)


def _each(what: str, work: Counter[str], count: int) -> Figure:
    note = f"{work['io_calls'] / count:.1f} reads and writes, {work['messages'] / count:.2f} messages"
    return f"CPU for {what}", work["cpu_ms"] / count, "ms", note


def _requests(store: Store, objects: int, stripe_bytes: int) -> Iterator[Figure]:
    put_s = seconds_of(partial(store.send, "PUT", range(2 * objects, 2 * objects + SAMPLE), SMALL_BYTES))
    yield "PUTs", SAMPLE / put_s, "1/s", ""
    store.send("PUT", ["large0"], stripe_bytes)  # the first surplus branch of a day has the metadata verified
    time.sleep(AFTERMATH_S)
    store.await_idle()
    yield "a page of 1,000 keys", store.list_ms(), "ms", ""
    for title, method, keys, size in (
        ("a PUT", "PUT", range(objects, objects + SAMPLE), SMALL_BYTES),
        ("an overwrite", "PUT", range(2, objects, objects // SAMPLE), SMALL_BYTES),
        ("a DELETE", "DELETE", range(3, objects, objects // SAMPLE), 0),
        ("a PUT of a stripe", "PUT", range(-STRIPE_SAMPLE, 0), stripe_bytes),
    ):
        yield _each(title, store.cost(partial(store.send, method, keys, size), AFTERMATH_S), len(keys))
    uploads: list[Callable[[], None]] = []
    parts = (store.upload_part(f"parts{it}", stripe_bytes) for it in range(STRIPE_SAMPLE))
    yield _each("a part", store.cost(partial(uploads.extend, parts), AFTERMATH_S), STRIPE_SAMPLE)
    yield _each("a completion", store.cost(lambda: [it() for it in uploads], AFTERMATH_S), STRIPE_SAMPLE)


def _crash(store: Store) -> Iterator[Figure]:
    store.send("PUT", range(SAMPLE // 10), SMALL_BYTES)
    (node := store.cluster[-1]).kill()
    begin = time.monotonic()
    node.start()
    store.read_and_write()
    yield "reads and writes after kill -9", time.monotonic() - begin, "s", ""
    store.await_healthy()
    healthy_s = time.monotonic() - begin
    store.await_quiet()
    yield "healthy after kill -9", healthy_s, "s", f"{node.cpu_s()} CPU s, {_io(node)['rchar'] // MIB} MiB read"
    time.sleep(AFTERMATH_S)


def _absence(store: Store) -> Iterator[Figure]:
    def notice() -> None:
        wait_until(lambda: store.cluster[0].states()[node.name] == "dead", 60, "it counts as dead")
        store.await_quiet()

    (node := store.cluster[-1]).kill()
    yield _each("counting what a member's loss risks", store.cost(notice), 1)
    store.send("PUT", [f"missed{it}" for it in range(SAMPLE)], SMALL_BYTES)
    yield _each("its return, for each missed PUT", store.cost(node.start, AFTERMATH_S), SAMPLE)
    node.stop()
    for name in ("blocks", "packs"):
        shutil.rmtree(node.data_dir / name)
    yield from _refill(store, node, "an empty node", node.start)


def _dead_disk(store: Store) -> Iterator[Figure]:
    def replace() -> None:
        node.cli("disk", "forget", str(disk), timeout=SLOW_S)
        disk.mkdir()
        node.signal(signal.SIGHUP)

    (node := store.cluster[0]).kill()
    (disk := store.cluster.folder / "disk3").rename(disk.with_name("dead"))
    begin = time.monotonic()
    node.start()
    store.read_and_write()
    yield "reads and writes with a dead disk", time.monotonic() - begin, "s", node.status()["verdict"]
    yield from _refill(store, node, "an empty disk", replace)


def _refill(store: Store, node: Node, what: str, replace: Callable[[], object]) -> Iterator[Figure]:
    def is_rebalancing() -> bool:
        return any("rebalancing" in it for it in node.status()["reasons"])

    before, begin = store.work(), time.monotonic()
    replace()
    store.await_healthy()
    while is_rebalancing():
        time.sleep(1)
    yield f"{what} is filled", time.monotonic() - begin, "s", f"{(store.work() - before)['cpu_ms'] / 1000:.0f} CPU s"


def _emptying(store: Store, objects: int) -> Iterator[Figure]:
    keys = sorted(str(it) for it in range(objects) if it % 20 != 1)[: min(objects * 8 // 10, 25 * SAMPLE)]
    yield _each("a key of DeleteObjects", store.cost(partial(store.delete, keys), AFTERMATH_S), len(keys))
    yield "peak memory of a node", max(it.memory("VmHWM") for it in store.cluster) / MIB, "MiB", "since its last start"
