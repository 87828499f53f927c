"""Counts the requests between members per block for a store, a get and an audit pass, by cluster size."""

import os
import shutil
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

from devtools.harness.cluster import Cluster
from devtools.scale.measure import MIB, ScaleRow, requests
from p2pfs import Client

FILE_BYTES = 128 * MIB
VERBS = ("HAVE", "PUTBLOCKS", "GETBLOCKS", "PIN")


def per_block(folder: Path, nodes: int) -> Iterator[ScaleRow]:
    """Store a file of 128 leaves with 2 replicas, get it from the last node, and audit all nodes."""
    folder.mkdir()
    try:
        with Cluster(folder, nodes, cluster__replicas="2", repair__audit_interval="30d") as cluster:
            path = folder / "file"
            path.write_bytes(os.urandom(FILE_BYTES))
            start = requests(cluster)
            with Client(str(cluster[0].control)) as client:
                stored = client.store(path)
            after_store = requests(cluster)
            with Client(str(cluster[nodes - 1].control)) as client:
                client.get(stored.cid, folder / "back")
            after_get = requests(cluster)
            for node in cluster:
                node.cli("audit", "--wait")
            after_audit = requests(cluster)
        yield _row("store", nodes, stored.blocks, after_store - start)
        yield _row("get", nodes, stored.blocks, after_get - after_store)
        yield _row("audit of all nodes", nodes, stored.blocks, after_audit - after_get)
    finally:
        shutil.rmtree(folder)


def _row(what: str, nodes: int, blocks: int, verbs: Counter[str]) -> ScaleRow:
    found = ", ".join(f"{verb} {verbs[verb]}" for verb in VERBS if verbs[verb])
    return ScaleRow(f"requests: {what}", nodes, sum(verbs[verb] for verb in VERBS) / blocks, "a block",
               f"{blocks} blocks, 2 copies: {found or 'none'}")
