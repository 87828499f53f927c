"""Configuration for all tests.

Hypothesis has no deadline, since a busy machine is not a bug and pytest's timeout catches hangs. Its examples are
deterministic, so a failure is due to the change under test; `make check` searches for new ones.
"""

import atexit
import gc
import os
import shutil
import signal
import sys
import tempfile
from collections.abc import Generator
from pathlib import Path

import pytest
from hypothesis import HealthCheck, settings

import devtools.harness.all_verbs  # noqa: F401
from p2pfs.base import syncfs
from p2pfs.client import file_times

settings.register_profile(
    "p2pfs", deadline=None, suppress_health_check=[HealthCheck.too_slow], derandomize=True, max_examples=50
)
settings.register_profile("seek", settings.get_profile("p2pfs"), derandomize=False, max_examples=250)
settings.load_profile("p2pfs")

# `make test &` in a script runs with SIGINT ignored. Subprocesses that the tests interrupt would inherit that.
if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
    signal.signal(signal.SIGINT, signal.default_int_handler)

# Container images set this variable. Each of the many test subprocesses would then recompile all of p2pfs.
os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
sys.dont_write_bytecode = False

# Keep the cache of verified downloads separate from the developer's own.
os.environ["XDG_CACHE_HOME"] = tempfile.mkdtemp(prefix="p2pfs-tests-cache-")
atexit.register(shutil.rmtree, os.environ["XDG_CACHE_HOME"], ignore_errors=True)

HEAVY = "tests/cluster/", "tests/fault/", "tests/released/", "tests/sim/nodes/"
"""These have whole nodes or real disks, and get the mark `trouble`."""
SMOKE = (
    "tests/cluster/files/test_store_and_get.py", "tests/cluster/http/test_http_api.py", "tests/cluster/s3/test_s3.py",
    "tests/cluster/http/test_gateway.py", "tests/released/test_surface.py",
)
"""The files in them that `make test` runs."""
MAX_BASETEMP_BYTES = 50
"""The longest base directory, in bytes, that leaves space for `/popen-gw0/NAME-OF-TEST/control.sock` within 107."""


def pytest_configure(config: pytest.Config) -> None:
    """Exit with one clear message if the base directory is too long for sockets, instead of failing many tests."""
    if hasattr(config, "workerinput") or "PYTEST_CURRENT_TEST" in os.environ:
        return  # an xdist worker or a nested run, whose base directory was already checked
    default = f"{tempfile.gettempdir()}/pytest-of-{os.environ.get('USER', 'unknown')}/pytest-99"
    base = os.path.abspath(config.option.basetemp or default)
    if len(os.fsencode(base)) > MAX_BASETEMP_BYTES:
        pytest.exit(f"{base} is too long for sockets in it: set TMPDIR to a shorter path, or give --basetemp", 4)


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Generator[None, object, object]:
    """Keep the garbage collector away from the modules and thousands of tests, which stay until the end."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.freeze()
        gc.set_threshold(20_000)
        gc.enable()


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Mark the tests of some directories, before `-m` selects."""
    for item in items:
        if item.nodeid.startswith("tests/released/"):
            item.add_marker("released")
        if item.nodeid.startswith(HEAVY) and not item.nodeid.startswith(SMOKE):
            item.add_marker("trouble")


@pytest.fixture
def key_file(tmp_path: Path) -> Path:
    """A key file for encrypted content, readable only by its owner."""
    path = tmp_path / "key"
    path.write_bytes(os.urandom(32))
    path.chmod(0o600)
    return path


@pytest.fixture
def trusted_times(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Lets the caches of unchanged files work in the temporary directory, even if that is a tmpfs or an overlay."""
    monkeypatch.setattr(file_times, "TRUSTED_TYPES", {syncfs.full_sync_type(str(tmp_path))})
