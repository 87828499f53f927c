"""Tests `doctor`, which queries all members in bounded time or explains why none responds, and `top`."""

import contextlib
import json
import os
import pty
import select
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from typing import Any

from devtools.harness.cluster import CLI, Cluster, Node, wait_until


def doctor(cluster: Cluster, number: int = 0) -> tuple[int, dict[str, Any]]:
    done = cluster[number].cli("--json", "doctor", check=False)
    return done.returncode, json.loads(done.stdout)


def faults(report: dict[str, Any]) -> list[str]:
    """Return the faults in a report, except those that are caused by load on the test machine."""
    return [
        f"{finding['node']}: {finding['what']}" for finding in report["findings"]
        if finding["is_wrong"] and " late" not in finding["what"] and "4 KiB" not in finding["what"]
    ]


def test_doctor_reports_all_members(cluster: Cluster) -> None:
    wait_until(lambda: cluster[0].status()["verdict"] == "healthy", 60, "all is well")
    _, report = doctor(cluster)
    assert faults(report) == []
    assert [node["name"] for node in report["nodes"]] == ["node-a", "node-b", "node-c"]
    for node in report["nodes"]:
        assert node["error"] is None and node["settings"]["cluster.replicas"] == "2"
        assert [link["error"] for link in node["reach"]] == ["", ""]
        assert node["max_open_files"] and node["free_bytes"] and abs(node["clock_ahead_s"]) < 10
    assert "secret" not in json.dumps(report)


def test_a_member_that_hangs_is_named_in_bounded_time(cluster: Cluster) -> None:
    hangs = cluster[1]
    hangs.signal(signal.SIGSTOP)
    try:
        began = time.monotonic()
        code, report = doctor(cluster)
        assert time.monotonic() - began < 30
        assert code == 1 and any(fault.startswith("node-b: ") for fault in faults(report))
        done = hangs.cli("--timeout=1s", "doctor", check=False)
        assert done.returncode == 1 and "kill -CONT" in done.stdout
    finally:
        hangs.signal(signal.SIGCONT)
        cluster.wait_alive()


def test_doctor_tells_a_crashed_node_from_none(cluster: Cluster) -> None:
    died = cluster[2]
    died.kill()
    try:
        done = died.cli("doctor", check=False)
        assert done.returncode == 1 and "has died" in done.stdout and "start it again" in done.stdout
        died.control.unlink()
        done = died.cli("doctor", check=False)
        assert done.returncode == 1 and "no node runs here" in done.stdout and str(died.data_dir) in done.stdout
    finally:
        died.start()
        cluster.wait_alive()


# --- top ---------------------------------------------------------------------------------------------

@contextlib.contextmanager
def top(node: Node) -> Iterator[tuple[subprocess.Popen[bytes], int, Callable[[bytes], None]]]:
    """Run `top` on a pty. Yields the process, the pty, and a function that waits for some output."""
    ours, theirs = pty.openpty()
    environment = {**os.environ, "TERM": "xterm", "COLUMNS": "100", "LINES": "30"}
    process = subprocess.Popen(
        [sys.executable, str(CLI), f"--node={node.control}", "top"], stdin=theirs, stdout=theirs, stderr=theirs,
        env=environment, start_new_session=True,
    )
    os.close(theirs)

    def wait_for(text: bytes) -> None:
        seen, end = b"", time.monotonic() + 60
        while text not in seen:
            assert select.select([ours], [], [], max(0.0, end - time.monotonic()))[0], seen[-2000:]
            seen += os.read(ours, 65536)

    try:
        yield process, ours, wait_for
    finally:
        process.kill()
        process.wait(30)
        os.close(ours)


def test_top_goes_on_when_the_node_comes_back_and_ends_with_q(cluster: Cluster) -> None:
    node = cluster[2]
    with top(node) as (process, terminal, wait_for):
        wait_for(b"node-b")
        node.kill()
        wait_for(b"node-c does not answer")
        node.start()
        wait_for(b"as node-c sees it")
        os.write(terminal, b"q")
        wait_for(b"\x1b[?1049l")  # it leaves the alternate screen
        assert process.wait(30) == 0
    cluster.wait_alive()


def test_top_prints_one_frame_into_a_pipe(cluster: Cluster) -> None:
    shown = cluster[0].cli("top").stdout
    assert "\x1b" not in shown and shown.count("alive") == 3 and "requests" in shown
    [report] = cluster[0].json("top")
    assert report["status"]["node"] == "node-a" and len(report["peers"]) == 3
    assert all(peer["free"] for peer in report["peers"]) and set(report["rates"]) >= {"received", "sent", "answer_s"}
