"""Small file systems that can be filled."""

import contextlib
import os
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from devtools.harness.cluster import Node, wait_until

WAIT_S = 180


@contextlib.contextmanager
def small_disk(node: Node, options: str) -> Iterator[None]:
    """Mount a tmpfs on the node's data directory. `options` is passed to `mount -t tmpfs -o`."""
    node.data_dir.mkdir(parents=True, exist_ok=True)
    done = subprocess.run(
        ["mount", "-t", "tmpfs", "-o", options, "p2pfs-test", str(node.data_dir)], capture_output=True, check=False
    )
    if done.returncode:
        pytest.skip(f"no tmpfs may be mounted here: {done.stderr.decode()}")
    try:
        yield
    finally:
        node.kill()
        subprocess.run(["umount", "-l", str(node.data_dir)], check=True)


def fill(node: Node) -> Path:
    """Fill the rest of the disk with an unrelated file."""
    path = node.data_dir / "filler"

    def is_full() -> bool:  # the node may free some space meanwhile
        with contextlib.suppress(OSError), path.open("ab", buffering=0) as file:
            while True:
                file.write(bytes(4096))
        return os.statvfs(node.data_dir).f_bavail == 0

    wait_until(is_full, WAIT_S, "the disk is full")
    return path
