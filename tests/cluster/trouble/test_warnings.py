"""Runs the node and the CLI in Python's development mode with warnings as errors, to find deprecations and leaks.

This includes `ResourceWarning` for unclosed files and sockets. Exceptions in destructors are only printed, so the
output is checked as well.
"""

import os
import re
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from devtools.harness.cluster import CLI, Cluster, wait_until

STRICT = {"PYTHONWARNINGS": "error", "PYTHONDEVMODE": "1"}
"""Equivalent to `python -W error -X dev`, but inherited by child processes."""
BAD = re.compile(r"(?i)warning:|exception ignored|traceback|never retrieved|unclosed")


def test_start_work_and_stop_without_a_warning(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for name, value in STRICT.items():
        monkeypatch.setenv(name, value)
    tree = tmp_path / "tree"
    tree.mkdir()
    (tree / "big").write_bytes(os.urandom(3 * 1024 * 1024))
    (tree / "small").write_bytes(b"small")
    outputs = []
    with Cluster(tmp_path / "nodes", 2) as cluster:
        a, b = cluster
        for args in (
            ["store", str(tree)], ["store", "--chunker=fastcdc-1MiB", "--hash=blake3", str(tree / "big")], ["ls"],
            ["ls", "tree"], ["stat", "tree"], ["explain", "tree"], ["cat", "tree/small"], ["id", str(tree)],
            ["get", "tree", "-o", str(tmp_path / "back")],
            ["export", "tree", "-o", str(tmp_path / "tree.car")], ["import", str(tmp_path / "tree.car")], ["rm", "big"],
            ["restore", "big"], ["audit", "--wait"], ["scrub", "--wait"], ["gc", "--dry-run"], ["peers"],
        ):
            outputs += [a.cli(*args).stderr]
        outputs += [a.cli(*args, check=False).stderr for args in (["status"], ["get", "no-such-name"])]
        remote_args = [f"--node={b.address}", f"--tls-dir={a.data_dir / 'client'}"]
        remote = [sys.executable, str(CLI), *remote_args, "get", "tree", "-o", str(tmp_path / "remote")]
        outputs += [subprocess.run(remote, capture_output=True, text=True, check=True, timeout=60).stderr]
        a.signal(signal.SIGHUP)
        wait_until(lambda: "configuration reloaded" in a.log(), 60, "it reads its configuration again")
        assert [node.stop() for node in cluster] == [0, 0]
        outputs += [node.log() for node in cluster]
    assert (tmp_path / "remote" / "big").read_bytes() == (tree / "big").read_bytes()
    assert [text for text in outputs if BAD.search(text)] == []
