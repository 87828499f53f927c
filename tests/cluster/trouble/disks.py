"""Helpers for the repair tests: what is on the nodes' disks, and what placement says should be there."""

from __future__ import annotations

import contextlib
import random
from collections.abc import Iterable, Sequence
from pathlib import Path

from devtools.harness.cluster import Node
from devtools.harness.disk_census import Disk, DiskCensus, count_root
from p2pfs import Client, errors
from p2pfs.client.answers import Peer
from p2pfs.core.ipld.cid import CID
from p2pfs.core.ipld.multihash import Multihash, shard_of
from p2pfs.core.placement import Candidate, Placement

MIB = 1024 * 1024


def make_file(path: Path, size: int) -> Path:
    """Write a file of random bytes, so that none of its blocks is stored already."""
    path.write_bytes(random.randbytes(size))
    return path


def store(node: Node, path: Path) -> CID:
    """Store a file in many small leaves. With few leaves, the nodes' shares are too uneven to measure."""
    with Client(str(node.control)) as client:
        return client.store(path, chunker="fixed-256KiB").cid


def content(node: Node, cid: CID) -> bytes:
    """Read a stored file through a node."""
    with Client(str(node.control)) as client:
        return b"".join(client.read(cid))


def disks(nodes: Iterable[Node], truth: DiskCensus | None = None) -> list[Disk]:
    """Return a census of the blocks on these nodes' disks."""
    scanner = truth or DiskCensus()
    return [scanner.disk(node.data_dir) for node in nodes]


def under_replicated(census: Sequence[Disk], roots: Iterable[CID], replicas: int) -> int:
    """Count the under-replicated blocks. A leaf needs `replicas` replicas, and a branch one on every disk."""
    try:
        return sum(count_root(census, root).below(replicas, len(census)) for root in roots)
    except errors.Malformed:  # the root itself is on no disk
        return 1


def over_replicated(census: Sequence[Disk], roots: Iterable[CID], replicas: int) -> int:
    """Count the leaves that have more than `replicas` replicas on these disks."""
    return sum(count > replicas for root in roots for count in count_root(census, root).leaves.values())


def leaves(census: Sequence[Disk], roots: Iterable[CID]) -> dict[Multihash, int]:
    """Return the size of every leaf below the roots."""
    sizes: dict[Multihash, int] = {}
    for root in roots:
        for leaf in count_root(census, root).leaves:
            sizes[leaf] = block_size(leaf, census)
    return sizes


def block_size(block: Multihash, census: Sequence[Disk]) -> int:
    """Return a block's size from any remaining replica: a surplus one may have been dropped since the census."""
    for disk in census:
        if block in disk.blocks:
            with contextlib.suppress(FileNotFoundError):
                return disk.blocks[block].stat().st_size
    raise AssertionError(f"{block.hex()} was seen, and is nowhere any more")


def branches(census: Sequence[Disk], roots: Iterable[CID]) -> set[Multihash]:
    """Return every branch below the roots."""
    return {branch for root in roots for branch in count_root(census, root).branches}


def peers(node: Node) -> list[Peer]:
    """Return the members that a node knows. Uses the client library, because the CLI starts slowly under load."""
    with Client(str(node.control)) as client:
        return client.peers()


def state(node: Node, other: Node) -> str:
    """Return the state of `other` as `node` sees it, or "" if it is unknown there."""
    return next((row.state for row in peers(node) if row.name == other.name), "")


def id_of(node: Node, other: Node) -> str:
    """Return the ID of `other` from the membership table of `node`."""
    return next(row.id for row in peers(node) if row.name == other.name)


def placement(rows: Iterable[Peer]) -> Placement:
    """Return the block placement for these members."""
    return Placement(Candidate(row.id, row.capacity, row.zone) for row in rows)


def owned_blocks(blocks: Iterable[Multihash], owners: Placement, id: str, replicas: int) -> set[Multihash]:
    """Return the leaves that this member should hold."""
    return {block for block in blocks if id in owners.owners(shard_of(block), replicas)}


def requests(node: Node, verb: str) -> int:
    """Return the number of requests with this verb that a node has answered since it started."""
    with Client(str(node.control)) as client:
        lines = client.metrics().splitlines()
    return sum(
        int(float(line.rsplit(" ", 1)[1])) for line in lines
        if line.startswith("p2pfs_requests_total{") and f'verb="{verb}"' in line
    )


def total(nodes: Iterable[Node], metric: str) -> int:
    """Sum a metric over the nodes."""
    return int(sum(node.metric(metric) for node in nodes))


def is_settled(node: Node) -> bool:
    """Report whether the node's audit is current and idle, and finds no missing or under-replicated block."""
    with Client(str(node.control)) as client:
        status = client.status()
    audit, health = status.audit, status.health
    assert audit is not None
    assert health is not None
    return audit.is_current and not audit.is_running and not health.missing_blocks and not health.below_blocks
