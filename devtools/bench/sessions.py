"""Benchmarks what temporary credentials add to the server's CPU time for a small GET."""

import os
from pathlib import Path

from devtools.bench.bench import Bench, pids
from devtools.bench.s3 import CLIENTS, SCRIPT, SMALL_BYTES, head
from devtools.bench.table import BenchRow, Goal
from devtools.bench.web import wrk
from devtools.harness.cluster import Cluster, free_port
from devtools.harness.processes import cpu_s
from devtools.harness.s3 import make_key
from devtools.harness.sessions import Caller, lakekeeper_policy

TABLE = "warehouse/0194fdc2-fa2f-7cc0-81d3-ff12045b73c8/0194fdc3-6e4f-795f-b662-a5eee82abdf4"
PATHS = [f"/bench/{TABLE}/data/{number}.parquet" for number in range(100)]
KEY = "a key"
GOAL = Goal("<=", 1.1, True)
COUNT = 'done = function(summary) io.open("{}", "w"):write(summary.requests) end'


def sessions(bench: Bench) -> None:
    """Measure one node. The credentials take turns every second, so all see the same noise."""
    port = free_port()
    with bench.run_dir() as run_dir, Cluster(run_dir, 1, s3__listen=f"127.0.0.1:{port}") as cluster:
        make_key(cluster[0].control)
        key = Caller(port)
        key("PUT", "/bench")
        for path in PATHS:
            key("PUT", path, os.urandom(SMALL_BYTES))
        callers = {
            KEY: key, "a session": key.assume(),
            "a session policy": key.assume(Policy=lakekeeper_policy("bench", TABLE)),
        }
        daemons, turns = pids(cluster), bench.scaled(4)
        _load(key, run_dir, daemons)
        costs = {name: [0.0] * bench.runs for name in callers}
        for run in range(bench.runs):
            for _ in range(turns):
                for name, caller in callers.items():
                    costs[name][run] += _load(caller, run_dir, daemons) / turns
    reference = costs.pop(KEY)
    for name, values in costs.items():
        bench.add(BenchRow(f"S3: CPU of a small GET with {name}", "µs", values, GOAL, KEY, reference))


def _load(caller: Caller, run_dir: Path, daemons: list[int]) -> float:
    """Return the server's CPU microseconds per request under a second of full load, where a request costs least."""
    heads, script, count = run_dir / "heads", run_dir / "get.lua", run_dir / "count"
    heads.write_bytes("|".join(head(caller, caller.port, "GET", path) for path in PATHS).encode())
    script.write_text(SCRIPT.format(heads=heads, body='""') + COUNT.format(count))
    before = cpu_s(daemons)
    wrk(f"http://127.0.0.1:{caller.port}", CLIENTS, 1, "--script", str(script))
    return 1e6 * (cpu_s(daemons) - before) / int(count.read_text())
