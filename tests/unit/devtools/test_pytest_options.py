"""Tests --strict-skips, --resume and --greenlets, each in a pytest process of its own."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from devtools.check.outcomes import read_outcomes
from devtools.harness.cluster import ROOT

SKIPS = """
import pytest

@pytest.fixture
def download(): pytest.skip("pip gives nothing")
def test_in_fixture(download): pass
def test_in_body(): pytest.skip("strace is not installed")
@pytest.mark.skipif(True, reason="takes root")
def test_by_mark(): pass
@pytest.mark.skipif(True, reason="clients are plain processes")
def test_listed_mark(): pass
def test_listed_in_body(): pytest.skip("no older copy differs")
"""
INTERRUPTED = """
import os, pathlib, pytest

def is_first_time(name):
    path = pathlib.Path(name)
    return not path.exists() and not path.touch()

@pytest.fixture
def bad_end():
    yield
    assert not is_first_time("teardown")

def test_passes(): assert is_first_time("passes")
def test_fails(): assert not is_first_time("fails")
def test_teardown(bad_end): pass
def test_killed(): is_first_time("killed") and os._exit(9)
"""


def run(folder: Path, *arguments: str) -> tuple[int, str]:
    """Run pytest in the folder. Return its exit code, and its last line without the time."""
    plugins = [f"-ptests.plugins.{name}" for name in ("greenlets", "resume", "skips")]
    environment = os.environ | {"PYTHONPATH": str(ROOT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    environment.pop("PYTEST_XDIST_WORKER", None)
    done = subprocess.run([sys.executable, "-m", "pytest", "-q", "--assert=plain", "--tb=line", *plugins, *arguments],
                          cwd=folder, env=environment, capture_output=True, text=True, timeout=120, check=False)
    return done.returncode, done.stdout.strip().rpartition("\n")[2].partition(" in ")[0]


@pytest.mark.trouble
def test_only_listed_skips_pass(tmp_path: Path) -> None:
    (tmp_path / "test_skips.py").write_text(SKIPS)
    (tmp_path / "test_module.py").write_text("import pytest; pytest.importorskip('not_installed')")
    assert run(tmp_path) == (0, "6 skipped")
    assert run(tmp_path, "--strict-skips", "--continue-on-collection-errors") == (1, "1 failed, 2 skipped, 3 errors")


@pytest.mark.trouble
def test_a_killed_run_resumes_with_what_has_not_passed(tmp_path: Path) -> None:
    (tmp_path / "test_it.py").write_text(INTERRUPTED)
    assert run(tmp_path, "--resume=outcomes")[0] == 9
    assert [*read_outcomes(tmp_path / "outcomes").values()] == ["passed", "failed", "failed"]
    assert run(tmp_path, "--resume=outcomes") == (0, "3 passed, 1 deselected")
    assert run(tmp_path, "--resume=outcomes") == (0, "4 deselected")


@pytest.mark.trouble
def test_greenlet_files_run_patched_and_alone(tmp_path: Path) -> None:
    (tmp_path / "greenlet_it.py").write_text("import socket\ndef test(): assert 'gevent' in socket.socket.__module__")
    (tmp_path / "test_it.py").write_text("def test(): assert False")
    assert run(tmp_path, "--greenlets") == (0, "1 passed")
