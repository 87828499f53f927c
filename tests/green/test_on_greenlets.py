"""Runs the `greenlet_*.py` files in one process per directory, monkey-patched by gevent as in `bin/p2pfs-node`."""

from __future__ import annotations

import subprocess
import sys
import tempfile
from pathlib import Path

import pytest

HERE = Path(__file__).parent
PROGRAM = """
import p2pfs.patched, sys, pytest
sys.exit(pytest.main(["-q", "-p", "no:cacheprovider", *sys.argv[1:]]))
"""


@pytest.mark.parametrize("room", sorted({str(path.parent.relative_to(HERE)) for path in HERE.rglob("greenlet_*.py")}))
def test_on_greenlets(room: str, pytestconfig: pytest.Config) -> None:
    files = sorted(map(str, (HERE / room).glob("greenlet_*.py")))
    with tempfile.TemporaryDirectory() as folder:  # a short path, since a socket's is limited to 107 bytes
        command = [sys.executable, "-c", PROGRAM, f"--basetemp={folder}/run", *files]
        if profile := pytestconfig.getoption("--hypothesis-profile"):
            command.append(f"--hypothesis-profile={profile}")
        done = subprocess.run(command, cwd=HERE.parents[1], capture_output=True, text=True, timeout=280, check=False)
    assert done.returncode == 0, done.stdout[-5000:] + done.stderr[-1000:]
    assert " passed" in done.stdout
