"""`pytest --greenlets` runs the tests that need a process that gevent has monkey-patched, as in `bin/p2pfs-node`."""

import importlib
import os
import shutil
import tempfile
from pathlib import Path

import pytest

PATTERN = "greenlet_*.py"
BOTH_RUNTIMES = {
    Path(__file__).parents[1] / name for name in (
        "unit/net/test_framed_socket.py", "unit/net/test_dns.py", "wire/test_connection.py", "wire/test_server.py",
        "wire/test_connection_limits.py", "wire/test_joining.py",
    )
}
"""The tests of p2pfs/net, which clients use on threads and nodes on greenlets."""


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--greenlets", action="store_true", help=f"patch with gevent; run {PATTERN} and the network tests")


@pytest.hookimpl(tryfirst=True)
def pytest_load_initial_conftests(early_config: pytest.Config) -> None:
    """Patch before anything imports p2pfs. xdist's controller runs no test, and needs its queues between threads."""
    options = early_config.known_args_namespace
    if options.greenlets and ("PYTEST_XDIST_WORKER" in os.environ or not getattr(options, "numprocesses", 0)):
        importlib.import_module("p2pfs.patched")


@pytest.hookimpl(tryfirst=True)
def pytest_configure(config: pytest.Config) -> None:
    if not config.option.greenlets:
        return
    config.addinivalue_line("python_files", PATTERN)
    if not config.option.basetemp and not getattr(config.option, "numprocesses", 0):
        # gevent closes directory descriptors late, and runs out of them when pytest removes what older runs left.
        config.option.basetemp = folder = tempfile.mkdtemp(prefix="pytest-")
        config.add_cleanup(lambda: shutil.rmtree(folder, ignore_errors=True))


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    if config.option.greenlets and collection_path.match("test_*.py") and collection_path not in BOTH_RUNTIMES:
        return True
    return None
