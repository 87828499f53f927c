"""Tests that ports allocated for test nodes stay reserved, both before and after the node starts listening."""

import socket
import subprocess
import sys

import pytest

from devtools.harness import cluster
from devtools.harness.cluster import ROOT, free_port


def test_no_port_is_given_twice() -> None:
    ports = [free_port() for _ in range(cluster.RESERVED)]
    assert len(set(ports)) == len(ports)
    assert len(cluster._reserved) <= cluster.RESERVED


@pytest.mark.trouble
def test_port_is_reserved_and_not_ephemeral() -> None:
    port = free_port()
    with socket.create_server(("127.0.0.1", 0)) as listener, socket.create_connection(listener.getsockname()) as one:
        # The port is below the ephemeral range, unless that range covers nearly all ports.
        given = min(listener.getsockname()[1], one.getsockname()[1])
        assert port < given or cluster._first_ephemeral_port() == 65536
    program = (
        "from devtools.harness import cluster; "
        f"cluster.FIRST_PORT, cluster._first_ephemeral_port = {port}, lambda: {port + 1}; cluster.free_port()"
    )
    other = subprocess.run(
        [sys.executable, "-c", program], cwd=ROOT, capture_output=True, text=True, timeout=60, check=False
    )
    assert "no port is free" in other.stderr


def test_port_in_use_is_skipped(monkeypatch: pytest.MonkeyPatch) -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        port = listener.getsockname()[1]
        monkeypatch.setattr(cluster, "FIRST_PORT", port)
        monkeypatch.setattr(cluster, "_first_ephemeral_port", lambda: port + 1)
        with pytest.raises(RuntimeError, match="no port is free"):
            free_port()
