"""Helpers for the tests that lose nodes and disks."""

from devtools.harness.cluster import Node
from p2pfs import Client
from p2pfs.formats.ipld.cid import CID


def content(node: Node, cid: CID) -> bytes:
    """Read a stored file through a node."""
    with Client(str(node.control)) as client:
        return b"".join(client.read(cid))


def is_settled(node: Node) -> bool:
    """Report whether the node's audit is current and idle, and finds no missing or under-replicated block."""
    with Client(str(node.control)) as client:
        status = client.status()
    audit, health = status.audit, status.health
    assert audit is not None
    assert health is not None
    return audit.is_current and not audit.is_running and not health.missing_blocks and not health.below_blocks
