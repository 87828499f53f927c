"""Helpers for the tests that lose nodes and disks."""

from __future__ import annotations

import random
from pathlib import Path

from devtools.harness.cluster import Node
from p2pfs import Client
from p2pfs.client.answers import Peer
from p2pfs.core.ipld.cid import CID

MIB = 1024 * 1024


def make_file(path: Path, size: int) -> Path:
    """Write a file of random bytes, so that none of its blocks is stored already."""
    path.write_bytes(random.randbytes(size))
    return path


def content(node: Node, cid: CID) -> bytes:
    """Read a stored file through a node."""
    with Client(str(node.control)) as client:
        return b"".join(client.read(cid))


def peers(node: Node) -> list[Peer]:
    """Return the members that a node knows. Uses the client library, because the CLI starts slowly under load."""
    with Client(str(node.control)) as client:
        return client.peers()


def state(node: Node, other: Node) -> str:
    """Return the state of `other` as `node` sees it, or "" if it is unknown there."""
    return next((row.state for row in peers(node) if row.name == other.name), "")


def is_settled(node: Node) -> bool:
    """Report whether the node's audit is current and idle, and finds no missing or under-replicated block."""
    with Client(str(node.control)) as client:
        status = client.status()
    audit, health = status.audit, status.health
    assert audit is not None
    assert health is not None
    return audit.is_current and not audit.is_running and not health.missing_blocks and not health.below_blocks
