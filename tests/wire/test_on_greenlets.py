"""Reruns the tests of p2pfs/net on greenlets, in a process that is monkey-patched like a node."""

from __future__ import annotations

import subprocess
import sys
import tempfile
from pathlib import Path

ROOT = Path(__file__).parents[2]
TESTS = [
    "tests/unit/net/test_framed_socket.py", "tests/unit/net/test_dns.py", "tests/wire/test_connection.py",
    "tests/wire/test_server.py", "tests/wire/test_connection_limits.py", "tests/wire/test_joining.py",
]
PROGRAM = """
import p2pfs.patched, sys, pytest
sys.exit(pytest.main(["-q", "-p", "no:cacheprovider", *sys.argv[1:]]))
"""


def test_streams_and_server_on_greenlets() -> None:
    # Use a separate directory: gevent closes directory descriptors late, so the process runs out of them when pytest
    # removes the directories of old runs. Keep it short, because a socket path has at most 107 bytes.
    with tempfile.TemporaryDirectory() as folder:
        command = [sys.executable, "-c", PROGRAM, f"--basetemp={folder}/run", *TESTS]
        done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=250, check=False)
    assert done.returncode == 0, done.stdout[-5000:] + done.stderr[-1000:]
