"""Fixtures that run real `bin/p2pfs-node` processes, with TLS on loopback and data in a temporary directory."""

import random
import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from devtools.harness import cluster as processes
from devtools.harness.cluster import Cluster

processes.is_warm = True


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory, request: pytest.FixtureRequest) -> Iterator[Cluster]:
    """Three nodes with two replicas, shared by a module's tests, which must leave all nodes running."""
    with Cluster(tmp_path_factory.mktemp("cluster"), 3, cluster__replicas="2", cluster__write_quorum="2") as nodes:
        yield nodes
    if not request.session.testsfailed:  # pytest would keep the directory until the end of the session
        shutil.rmtree(nodes.folder, ignore_errors=True)


@pytest.fixture
def big_file(tmp_path: Path) -> Path:
    """A random file of just over 12 MiB that no other test has stored."""
    path = tmp_path / "big.bin"
    path.write_bytes(random.Random().randbytes(12 * 1024 * 1024 + 12345))
    return path
