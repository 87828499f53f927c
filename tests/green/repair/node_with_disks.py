"""A real node with disks in the process of the test."""

from __future__ import annotations

from pathlib import Path

from p2pfs.config import load
from p2pfs.node.node import Node


def start(folder: Path, disks: list[Path]) -> Node:
    node = Node(load(None, [
        f"node.data_dir={folder / 'data'}", "node.listen=127.0.0.1:0", "gateway.listen=", "s3.listen=",
        "cluster.parity=2+2", f"storage.disks={','.join(map(str, disks))}", "storage.reserve_free=0",
    ], {}))
    node.start()
    return node
