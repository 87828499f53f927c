"""A gateway process that keeps ending shows in `status`."""

import contextlib
import os
import signal
import socket
from pathlib import Path

import pytest

from devtools.harness.cluster import Cluster, free_port, wait_until
from devtools.harness.raft import is_healthy

WAIT_S = 90.0


@pytest.mark.slow
def test_an_http_process_that_keeps_ending_is_a_problem_on_every_node(tmp_path: Path) -> None:
    cluster, port = Cluster(tmp_path, 2), free_port()
    a, b = cluster
    a.options["s3.listen"], a.is_warm = f"127.0.0.1:{port}", False
    with cluster:
        wait_until(lambda: is_healthy(b), WAIT_S, "it is healthy")
        assert a.process is not None
        children = Path(f"/proc/{a.process.pid}/task/{a.process.pid}/children")

        def crash() -> list[dict]:
            socket.create_connection(("127.0.0.1", port)).close()
            for pid in children.read_text().split():
                with contextlib.suppress(ProcessLookupError):
                    os.kill(int(pid), signal.SIGKILL)
            return [it for it in b.status()["problems"] if "does not start" not in it["text"]]

        (problem,) = wait_until(crash, WAIT_S, "the other node tells of it")
        assert problem["text"].startswith("worker http/s3 of node-a keeps failing")
        assert b.status()["verdict"] == "degraded"
        wait_until(lambda: is_healthy(b), WAIT_S, "it is healthy")
