"""A node with disks and parity."""

import contextlib
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from devtools.harness.cluster import Cluster, Node, free_port
from devtools.harness.s3 import make_key
from p2pfs.formats.redundancy import Coding, Redundancy
from p2pfs.ledger.rows import value_of
from tests.cluster.buckets import rows

MIB = 2**20


@contextlib.contextmanager
def node_with_disks(folder: Path, disks: int, **options: str) -> Iterator[Node]:
    cluster = Cluster(folder, 1, storage__disk_timeout="60s", **options)
    paths = [folder / f"disk{index}" for index in range(disks)]
    for path in paths:
        path.mkdir(parents=True)
    cluster[0].options |= {"s3.listen": f"127.0.0.1:{free_port()}", "storage.disks": ",".join(map(str, paths))}
    with cluster:
        make_key(cluster[0].control)
        yield cluster[0]


def values(node: Node, bucket: str, kind: str = "object") -> dict[str, dict[str, Any]]:
    return {row.row_key.key: value_of(row) for row in rows(node, kind, bucket)}


def is_striped(coding: Coding, policy: str = "4+2") -> bool:
    return coding.policy == Redundancy.parse(policy) and coding.map is not None and not coding.is_pending
