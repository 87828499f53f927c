"""Benchmarks the S3 gateway: small objects from many clients, and listings of a large bucket."""

import collections
import contextlib
import json
import statistics
import time
from pathlib import Path

from devtools.bench.bench import Bench, pids
from devtools.bench.table import BenchRow, Goal
from devtools.bench.web import wrk
from devtools.competitors.programs import NotInstalled
from devtools.competitors.seaweedfs import SeaweedFS
from devtools.harness.cluster import Cluster
from devtools.harness.processes import cpu_s
from devtools.harness.s3 import S3Client, serving
from p2pfs.buckets.gateway_verbs import RowQuery
from p2pfs.buckets.rows import OBJECT, to_object
from p2pfs.gateway.common.node_client import NodeClient
from p2pfs.ledger.rows import RowKey, Txn

CLIENTS = 32
MIN_RATES = {"PUT": 1000, "GET": 2000}
"""Goals in objects per second."""
SMALL_BYTES = 4096
LISTS = 30
MAX_PUTS = 5000
"""Per second. This many requests are signed in advance."""
SCRIPT = """
local heads, number = {{}}, 0
for head in io.open("{heads}"):read("*a"):gmatch("[^|]+") do heads[#heads + 1] = head end
request = function()
  number = number + 1
  return heads[(number - 1) % #heads + 1] .. {body}
end
"""
BODY = f'string.format("%012d", number) .. string.rep("x", {SMALL_BYTES - 12})'


def s3(bench: Bench) -> None:
    """Measure small objects through the first of three nodes with two replicas, and SeaweedFS if it is installed."""
    rates, costs, references = (collections.defaultdict[str, list[float]](list) for _ in range(3))
    for _ in range(bench.runs):
        with bench.run_dir() as run_dir, serving(run_dir / "nodes") as (cluster, ports):
            S3Client(ports)("PUT", "/bench")
            for method in MIN_RATES:
                rate, cost = small(bench, run_dir, pids(cluster), ports[0], method)
                rates[method].append(rate)
                costs[method].append(cost)
        with contextlib.suppress(NotInstalled), bench.run_dir() as run_dir, SeaweedFS(run_dir) as seaweedfs:
            port = seaweedfs.ports[0]
            for method in MIN_RATES:
                references[method].append(small(bench, run_dir, [], port, method)[0])
    for method, min_rate in MIN_RATES.items():
        bench.add(BenchRow(f"S3: {method} of {SMALL_BYTES // 1024} KiB, {CLIENTS} clients", "objects/s", rates[method],
                      Goal(">=", min_rate), "SeaweedFS", references[method], costs[method], "1000 objects"))


def lists(bench: Bench) -> None:
    """Measure listing pages of a million newly written keys in a thousand folders."""
    with bench.run_dir() as run_dir, serving(run_dir / "nodes") as (cluster, ports):
        client = S3Client(ports[:1])
        client("PUT", "/bench")
        client("PUT", "/bench/small/0", bytes(SMALL_BYTES))
        key_count = fill(cluster, bench.scaled(1_000_000, 2000))
        keys = [list_ms(ports[0], key_count) for _ in range(bench.runs)]
        folders = [page_ms(client, {"delimiter": "/"}, "}CommonPrefixes", min(key_count // 1000, 1000)) for _ in keys]
    bench.add(BenchRow(f"S3: list 1000 keys of {key_count:,}", "ms", keys, Goal("<", 20)))
    bench.add(BenchRow("S3: list their folders, 1000 keys in each", "ms", folders))


def small(
    bench: Bench, run_dir: Path, daemons: list[int], port: int, method: str, bucket: str = "bench"
) -> tuple[float, float]:
    """Return requests per second, and the nodes' CPU seconds per thousand requests.

    Each PUT has a new key and new content. The GETs cycle through the objects that the PUTs created.
    """
    client, seconds = S3Client([port]), bench.scaled(20)
    new_keys = (f"small/{number}" for number in range(MAX_PUTS * seconds))
    keys = new_keys if method == "PUT" else list_keys(client, "small/", bucket)
    heads, script = run_dir / "heads", run_dir / "small.lua"
    heads.write_bytes("|".join(head(client, port, method, f"/{bucket}/{key}") for key in keys).encode())
    script.write_text(SCRIPT.format(heads=heads, body=BODY if method == "PUT" else '""'))
    bench.warm()
    before = cpu_s(daemons)
    rate, _ = wrk(f"http://127.0.0.1:{port}", CLIENTS, seconds, "--script", str(script))
    return rate, 1000 * (cpu_s(daemons) - before) / (rate * seconds)


def head(client: S3Client, port: int, method: str, path: str) -> str:
    """Return the request line and headers of a signed request for a small object."""
    fields = client.sign(port, method, path) | ({"content-length": str(SMALL_BYTES)} if method == "PUT" else {})
    return "\r\n".join([f"{method} {path} HTTP/1.1", *(f"{name}: {value}" for name, value in fields.items()), "\r\n"])


def list_keys(client: S3Client, prefix: str, bucket: str = "bench") -> list[str]:
    """Return all keys with this prefix."""
    keys = [prefix]
    while page := client("GET", f"/{bucket}", query={"prefix": prefix, "marker": keys[-1]}).texts("}Key"):
        keys += page
    return keys[1:]


def fill(cluster: Cluster, count: int) -> int:
    """Create copies of one object in batches of a thousand, and return their number."""
    at = 0
    with NodeClient(str(cluster[0].control)) as node:
        model = to_object(node.ledger.rows(RowQuery(after=RowKey(OBJECT, "bench", "small/"), limit=1)).rows[0])
        while at < count:
            made = [model.replace(key=key_of(number)) for number in range(at, at + 1000)]
            node.ledger.change(Txn(tuple((it.row_key("bench"), it.value()) for it in made)))
            at += len(made)
    return at


def list_ms(port: int, count: int) -> float:
    """Return the median milliseconds to list a page of a thousand keys, sampled across all `count` keys."""
    starts = range(0, count - 1000, count // LISTS)
    return statistics.median(page_ms(S3Client([port]), {"start-after": key_of(at)}, "}Key", 1000) for at in starts)


def page_ms(client: S3Client, query: dict[str, str], entry: str, entries: int) -> float:
    """Return the milliseconds to list one page. Raises RuntimeError unless it has the expected number of entries."""
    begin = time.monotonic()
    response = client("GET", "/bench", query={"list-type": "2", "prefix": "many/", **query})
    seconds = time.monotonic() - begin
    if len(response.texts(entry)) != entries:
        raise RuntimeError(json.dumps([response.status, response.body[:300].decode()]))
    return 1000 * seconds


def key_of(number: int) -> str:
    """Return the key of the object with this number."""
    return f"many/{number // 1000:06}/{number % 1000:03}"
