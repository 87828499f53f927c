"""The simulation itself: it repeats, it can fail, and it can still take out each safeguard."""

import subprocess
import sys

import pytest

from devtools.sim.safeguards import SAFEGUARDS
from devtools.sim.server import ROOT


def simulate(*arguments):
    command = [sys.executable, "-m", "devtools.sim", *arguments]
    return subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=280, check=False)


@pytest.mark.parametrize("name", SAFEGUARDS)
def test_each_safeguard_is_still_in_the_code(name):
    compile(SAFEGUARDS[name].source_without(), name, "exec")


@pytest.mark.trouble
def test_a_seed_gives_the_same_trace_twice():
    done = simulate("--seeds=1", "--twice")
    assert done.returncode == 0, done.stdout + done.stderr


@pytest.mark.trouble
def test_a_failure_prints_the_command_that_replays_it():
    """About one seed in twelve shows it. If this one no longer does, `make sim ARGS='--prove grace'` finds another."""
    done = simulate("--theme=garbage", "--first=147", "--seeds=1", "--without=grace")
    assert done.returncode == 1 and "make sim ARGS='--seed=" in done.stdout, done.stdout + done.stderr
