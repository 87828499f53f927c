"""Benchmarks client-side encryption against plaintext transfers, on one node and in the same minute."""

import statistics
from pathlib import Path

from devtools.bench.bench import Bench, cli
from devtools.bench.table import Goal, Series
from devtools.harness.cluster import Cluster

GOAL = Goal("<=", 1.43, True)
"""70 % of the plain speed."""


def encrypted(bench: Bench) -> None:
    """Store and get a random file with and without encryption, alternating the order between runs."""
    plain = [Series("plain store", bench.file_work), Series("plain get", bench.file_work)]
    ciphered = [
        Series("one node: encrypted durable store", bench.file_work, "plain store", GOAL),
        Series("one node: encrypted verified get", bench.file_work, "plain get", GOAL),
    ]
    for run in range(bench.runs):
        with bench.run_dir() as run_dir, Cluster(run_dir, 1) as cluster:
            file = bench.file(run_dir)
            for series, options in [(plain, ["--plain"]), (ciphered, ["--encrypt"])][:: 1 if run % 2 else -1]:
                _store_and_get(bench, cluster, series, file, options)
    for clear, cipher in zip(plain, ciphered, strict=True):
        cipher.reference_s = [cost.seconds for cost in clear.costs]
        bench.add(cipher.row(f"{clear.what}: {statistics.median(clear.cpu_s):.3g} CPU s / {clear.work.cpu_per}"))


def _store_and_get(bench: Bench, cluster: Cluster, series: list[Series], file: Path, options: list[str]) -> None:
    printed, back = file.with_name("printed"), file.with_name("back")
    bench.warm()
    with printed.open("w") as out:
        series[0].add(cli(cluster, 0, "store", *options, str(file), out=out))
    ref = printed.read_text().split()[0]
    bench.warm()
    series[1].add(cli(cluster, 0, "get", ref, "-o", str(back)))
    back.unlink()
