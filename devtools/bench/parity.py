"""Benchmarks the erasure code 4+2: its speed against three replicas, its space, and what a repair reads."""

import contextlib
import functools
import random
from collections.abc import Callable, Iterator
from pathlib import Path

from devtools.bench.bench import Bench, cli
from devtools.bench.table import BenchRow, Goal, Series
from devtools.harness.block_copies import block_copies
from devtools.harness.cluster import Cluster, Node, free_port, wait_until
from devtools.harness.disk_census import DiskCensus
from devtools.harness.parity import StripeWatch, repair_read_bytes
from devtools.harness.processes import MIB, Cost
from devtools.harness.s3 import S3Client, make_key
from p2pfs import Client
from p2pfs.formats.ipld import dag

CODE = "4+2"
DATA_BLOCKS = 4
NODES = 6
PART_BYTES = 8 * MIB
VERSIONS = 30
CHUNKER = "fastcdc-1MiB"
TIMEOUT_S = 900.0


def _cluster(folder: Path, size: int = NODES, code: str = CODE, **options: str) -> Cluster:
    return Cluster(folder, size, cluster__replicas="3", cluster__parity=code, storage__disk_timeout="60s", **options)


def _await_idle(cluster: Cluster) -> None:
    def is_idle(node: Node) -> bool:
        status = node.status()
        return bool(status["audit"]["is_current"]) and not status["left_bytes"]

    wait_until(lambda: all(map(is_idle, cluster)), TIMEOUT_S, "the audits are idle")


def parity(bench: Bench) -> None:
    """Store and get on six nodes, with three replicas and with 4+2. Then get again with two nodes dead."""
    work = bench.file_work
    store = Series("six nodes, 4+2: durable store", work, "3 replicas", Goal("<=", 0.77, True))
    get = Series("six nodes, 4+2: get", work, "3 replicas", Goal("<=", 1, True))
    degraded = Series("six nodes, 4+2: get with two dead", work, "all up", Goal("<=", 2, True))
    for _ in range(bench.runs):
        with _stored(bench, "off") as (_, replica_store, get_file):
            replica_get = get_file()
        with _stored(bench, CODE) as (cluster, coded_store, get_file):
            store.add(coded_store, replica_store.seconds)
            get.add(all_up := get_file(), replica_get.seconds)
            _kill_two(cluster)
            degraded.add(get_file(), all_up.seconds)
    for series in (store, get, degraded):
        bench.add(series.row())


@contextlib.contextmanager
def _stored(bench: Bench, code: str) -> Iterator[tuple[Cluster, Cost, Callable[[], Cost]]]:
    """Yield a new cluster with the large file, the cost of storing it, and a function that gets it."""
    with bench.run_dir() as run_dir, _cluster(run_dir, code=code) as cluster:
        file, back = bench.file(run_dir), run_dir / "back"

        def get() -> Cost:
            back.unlink(missing_ok=True)
            bench.warm()
            return cli(cluster, 1, "get", file.name, "-o", str(back))

        cost = cli(cluster, 0, "store", str(file))
        _await_idle(cluster)
        yield cluster, cost, get


def _kill_two(cluster: Cluster) -> None:
    victims = cluster.nodes[-2:]
    for node in victims:
        node.kill()
    wait_until(lambda: all(cluster[1].states()[it.name] == "dead" for it in victims), TIMEOUT_S, "both are dead")


def parity_space(bench: Bench) -> None:
    """Divide the bytes of all block files on six nodes by the distinct content."""
    jobs: list[tuple[str, Callable[[Bench, Cluster, int], int], Goal]] = [
        ("leaves of 1 MiB", functools.partial(_store_file, "fixed-1MiB"), Goal("<=", 1.52)),
        ("content-defined chunks", functools.partial(_store_file, CHUNKER), Goal("<=", 1.6)),
        ("S3 parts of 8 MiB", _upload_parts, Goal("<=", 1.6)),
        (f"{VERSIONS} versions, 1 % inserted", _store_versions, Goal("<", 1.8)),
    ]
    for what, job, goal in jobs:
        ratios = []
        for _ in range(bench.runs):
            with bench.run_dir() as run_dir:
                cluster, port = _cluster(run_dir, storage__gc_grace="1m"), free_port()
                cluster[0].options["s3.listen"] = f"127.0.0.1:{port}"
                with cluster:
                    content_bytes = job(bench, cluster, port)
                    _await_idle(cluster)
                    _await_no_surplus(cluster)
                    ratios.append(_block_bytes(cluster.nodes) / content_bytes)
        bench.add(BenchRow(f"space, 4+2: {what}", "times", ratios, goal))


def _await_no_surplus(cluster: Cluster) -> None:
    """Wait for the extra copies to go that a store makes when a member is slow. They stay for half of `gc_grace`."""
    wait_until(lambda: not any(node.status()["temporary_bytes"] for node in cluster), TIMEOUT_S, "no surplus is left")


def _block_bytes(nodes: list[Node]) -> int:
    return sum(it.size for node in nodes for it in block_copies(node.data_dir))


def _store_file(chunker: str, bench: Bench, cluster: Cluster, _port: int) -> int:
    cli(cluster, 0, "store", f"--chunker={chunker}", str(bench.file(cluster.folder)))
    return bench.size


def _upload_parts(bench: Bench, cluster: Cluster, port: int) -> int:
    make_key(cluster[0].control)
    s3, parts = S3Client([port]), ""
    s3("PUT", "/bench")
    (upload,) = s3("POST", "/bench/file", query={"uploads": ""}).texts("UploadId")
    for number, offset in enumerate(range(0, bench.size, PART_BYTES), 1):
        data = random.randbytes(min(PART_BYTES, bench.size - offset))
        etag = s3("PUT", "/bench/file", data, {"partNumber": str(number), "uploadId": upload}).headers["ETag"]
        parts += f"<Part><PartNumber>{number}</PartNumber><ETag>{etag}</ETag></Part>"
    body = f"<CompleteMultipartUpload>{parts}</CompleteMultipartUpload>".encode()
    if (outcome := s3("POST", "/bench/file", body, {"uploadId": upload}).outcome) != (200, ""):
        raise RuntimeError(f"the upload was not completed: {outcome}")
    return bench.size


def _store_versions(bench: Bench, cluster: Cluster, _port: int) -> int:
    """Store versions of a file of a quarter of the size, each with one insertion. Return the distinct leaves' size."""
    path, data, roots = cluster.folder / "versions.bin", bytearray(), []
    for _ in range(bench.size // MIB):
        data += random.randbytes(MIB // 4)
    with Client(str(cluster[0].control)) as client:
        for _ in range(VERSIONS):
            path.write_bytes(data)
            roots.append(client.store(path, chunker=CHUNKER).cid)
            offset = random.randrange(len(data))
            data[offset:offset] = random.randbytes(len(data) // 100)
    copies = DiskCensus().disk(cluster[0].data_dir).blocks  # every member has all branches
    blocks = (it for root in roots for it in dag.walk(lambda cid: copies[cid.multihash].read(), root))
    return sum({it.cid: it.size for it in blocks if not it.is_branch}.values())


def parity_repair(bench: Bench) -> None:
    """Kill two of eight nodes, and count the bytes that the others read to heal."""
    by_lost, by_stripe = [], []
    for _ in range(bench.runs):
        with bench.run_dir() as run_dir, _cluster(run_dir, 8, repair__out_after="15s") as cluster:
            cli(cluster, 0, "store", str(bench.file(run_dir)))
            _await_idle(cluster)
            watch, victims = StripeWatch(cluster, TIMEOUT_S), cluster.nodes[-2:]
            damaged = [it for it in watch.count().stripes if it.nodes & {node.name for node in victims}]
            lost_bytes = _block_bytes(victims)
            before = repair_read_bytes(cluster.nodes[:-2])
            _kill_two(cluster)
            watch.await_settled(disks=2, nodes=2, allows_surplus=True)
            read_bytes = repair_read_bytes(cluster.running()) - before
            by_lost.append(read_bytes / lost_bytes)
            by_stripe.append(read_bytes / MIB / len(damaged))
    bench.add(BenchRow("eight nodes, 4+2, two lost: read by repair", "x lost", by_lost, Goal("<=", DATA_BLOCKS)))
    bench.add(BenchRow("there: read for each damaged stripe", "blocks", by_stripe, note="one read is 4; two are 8"))
