"""One node for the tests of the mount, which must leave it running."""

import os
import random
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from devtools.harness.cluster import Node
from p2pfs import Client
from tests.cluster import buckets


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Node]:
    with buckets.serving(tmp_path_factory.mktemp("node")) as cluster:
        yield cluster[0]


@pytest.fixture
def client(node: Node) -> Iterator[Client]:
    with Client(node.control, passphrase="correct horse battery staple") as client:
        yield client


@pytest.fixture(scope="module")
def s3(node: Node) -> Any:
    return buckets.boto(node)


@pytest.fixture
def tree(tmp_path: Path) -> Path:
    """A directory with every kind of entry."""
    root = tmp_path / "tree"
    (root / "sub/hollow").mkdir(parents=True)
    sizes = {"empty": 0, "sub/small": 9, "café": 70_000, "n" * 255: 1, "leaf": 700_000, "large": 5 * 2**20 + 3}
    for name, size in sizes.items():
        (root / name).write_bytes(random.Random(size).randbytes(size))
    (root / "link").symlink_to("café")
    (root / "leaf").chmod(0o751)
    (root / "sub").chmod(0o700)
    os.utime(root / "empty", ns=(0, -1_500_000_001))
    return root
