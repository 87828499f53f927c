"""Measures how much a get is delayed when a replica holder fails midway. `pytest -s` shows the timings."""

from __future__ import annotations

import random
import signal
import subprocess
import sys
import time
from pathlib import Path

import pytest

from devtools.harness.cluster import CLI, Cluster, Node, wait_until

MIB = 1024 * 1024
SIZE_MIB = 300
DELAY_S = 2.0
"""The extra time allowed, on top of the machine's noise."""
NOISE = 1.5


def begin_get(node: Node, target: Path) -> tuple[subprocess.Popen[bytes], float]:
    begin = time.monotonic()
    command = [sys.executable, str(CLI), f"--node={node.control}", "get", "f", "-o", str(target)]
    return subprocess.Popen(command), begin


@pytest.mark.slow
@pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGSTOP], ids=["killed", "stopped"])
def test_losing_a_holder_barely_delays_a_get(
    tmp_path: Path, number: signal.Signals
) -> None:
    path, target = tmp_path / "f", tmp_path / "back"
    with path.open("wb") as file:
        for _ in range(SIZE_MIB):
            file.write(random.randbytes(MIB))
    with Cluster(tmp_path, 3, cluster__replicas="2", cluster__write_quorum="2") as cluster:
        a, b, c = cluster
        a.cli("store", str(path))
        process, begin = begin_get(b, tmp_path / "usual")
        assert process.wait(120) == 0
        baseline_s = time.monotonic() - begin
        fetched = b.metric("p2pfs_blocks_fetched_total")
        process, begin = begin_get(b, target)
        wait_until(lambda: b.metric("p2pfs_blocks_fetched_total") > 1.2 * fetched, 60, "it fetches")
        c.signal(number)
        is_early = process.poll() is None
        assert process.wait(120) == 0
        elapsed_s = time.monotonic() - begin
        assert target.read_bytes() == path.read_bytes()
        print(
            f"\nget of {SIZE_MIB} MiB: {baseline_s:.2f} s; {number.name} of a holder in the middle: {elapsed_s:.2f} s"
        )
        assert is_early, "it was over before the holder was lost"
        assert elapsed_s < NOISE * baseline_s + DELAY_S
