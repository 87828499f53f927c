"""Runs a few short seeds of `devtools.accidents`."""

from __future__ import annotations

import os
import signal
import subprocess
import sys

import pytest

from devtools.accidents.__main__ import CANNOT_MOUNT
from devtools.harness.cluster import ROOT


@pytest.mark.timeout(600)
@pytest.mark.parametrize(("seed", "steps"), [
    pytest.param(0, "restore-backup,lose-disks", id="one machine, parity"),
    pytest.param(6, "reinstall,convert", id="one machine, replicas"),
    pytest.param(9, "lose-disks", id="three machines, parity"),
    pytest.param(3, "lose-machine", id="three machines, replicas"),
])
def test_accidents_and_advice_lose_nothing(seed: int, steps: str) -> None:
    command = [sys.executable, "-m", "devtools.accidents", f"--first={seed}", "--seeds=1", f"--steps={steps}"]
    with subprocess.Popen(command, cwd=ROOT, start_new_session=True) as tool:  # it has a mount namespace of its own
        try:
            code = tool.wait()
        except BaseException:
            os.killpg(tool.pid, signal.SIGKILL)
            raise
    if code == CANNOT_MOUNT:
        pytest.skip("the small disks are mounts, which take root")
    assert code == 0
