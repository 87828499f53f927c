"""Helpers for tests and `make chaos`: clusters that serve S3, queries about their Raft group, and fault injection."""

import contextlib
import subprocess
from collections.abc import Iterable
from pathlib import Path

from devtools.harness.cluster import Cluster, Node, free_port, wait_until
from devtools.harness.s3 import S3Client
from p2pfs import errors

SLOW_SYNC = """
#define _GNU_SOURCE
#include <dlfcn.h>
#include <stdlib.h>
#include <unistd.h>
static int slowly(const char *name, int fd) {
    if (!access(getenv("SLOW_WHILE"), F_OK)) usleep(500000);
    return ((int (*)(int)) dlsym(RTLD_NEXT, name))(fd);
}
int fsync(int fd) { return slowly("fsync", fd); }
int fdatasync(int fd) { return slowly("fdatasync", fd); }
"""


def with_s3(folder: Path, size: int) -> Cluster:
    """Return an unstarted cluster that serves S3 and keeps up to two replicas."""
    copies = str(min(size, 2))
    cluster = Cluster(folder, size, cluster__replicas=copies, cluster__write_quorum=copies)
    for node in cluster:
        node.options["s3.listen"] = f"127.0.0.1:{free_port()}"
    return cluster


def s3(node: Node) -> S3Client:
    """Return an S3 client for the node."""
    return S3Client([int(node.options["s3.listen"].rpartition(":")[2])])


def slow_syncs(node: Node) -> Path:
    """Return a path whose existence adds 0.5 s to each sync of the node. Call before starting it. Needs `cc`."""
    library, switch = node.folder / "slow.so", node.folder / f"{node.name}.slow"
    subprocess.run(["cc", "-shared", "-fPIC", "-xc", "-o", library, "-"], input=SLOW_SYNC.encode(), check=True)
    node.prefix = ["env", f"LD_PRELOAD={library}", f"SLOW_WHILE={switch}"]
    return switch


def is_healthy(node: Node) -> bool:
    """Return whether the node responds and reports that it is healthy."""
    with contextlib.suppress(errors.P2pfsError):
        return bool(node.status()["verdict"] == "healthy")
    return False


def reasons(node: Node) -> str:
    """Return the reasons in the node's status, one per line."""
    return "\n".join(node.status()["reasons"])


def await_voters(nodes: Iterable[Node], count: int, seconds: float = 60.0) -> None:
    """Wait until each node is healthy and reports `count` voters."""
    for node in nodes:
        def is_settled(node: Node = node) -> bool:
            return is_healthy(node) and node.metric("p2pfs_raft_voters") == count

        try:
            wait_until(is_settled, seconds, f"{node.name} is healthy, with {count} voters")
        except TimeoutError as error:
            raise TimeoutError(f"{error}: {reasons(node)}") from None


def leader(nodes: Iterable[Node], seconds: float = 30.0) -> Node:
    """Wait for a node that reports itself as the leader, and return it."""
    nodes = list(nodes)
    found: Node = wait_until(
        lambda: next((node for node in nodes if node.metric("p2pfs_raft_is_leader")), None), seconds, "a leader"
    )
    return found
