"""Compares what `status` says about stripes with a census of the running nodes' disks."""

import contextlib
import sqlite3
import time
from collections.abc import Callable, Iterable
from typing import Any

from devtools.harness.cluster import Cluster, Node, wait_until
from devtools.harness.disk_census import Disk, DiskCensus, MapCopies, catalog, catalog_table, count_stripes, maps_of
from p2pfs.formats.ipld.cid import CID

CATALOG_S = 60.0
POLL_S = 0.5


def pin_maps(node: Node) -> set[CID]:
    """Return the stripe maps of the node's live pins, from a copy of its catalog. Raises TimeoutError."""
    return _from_catalog(node, lambda: maps_of(it.coding for it in catalog(node.data_dir).values() if not it.removed))


def replaced_maps(node: Node) -> set[CID]:
    """Like `pin_maps`, for those that its pins had before."""
    return _from_catalog(node, lambda: {CID.parse(it["cid"]) for it in catalog_table(node.data_dir, "dropped_maps")})


def _from_catalog(node: Node, find: Callable[[], set[CID]]) -> set[CID]:
    def read() -> list[set[CID]]:
        with contextlib.suppress(sqlite3.Error, OSError):  # it was written to, or replaced, while it was copied
            return [find()]
        return []

    maps: set[CID] = wait_until(read, CATALOG_S, f"the catalog of {node.name} can be read")[0]
    return maps


def repair_read_bytes(nodes: Iterable[Node]) -> float:
    """Return what the repair of stripes has read, also to move the blocks that a store kept from slow members."""
    return sum(node.metric("p2pfs_stripe_repair_read_bytes_total") for node in nodes)


class StripeWatch:
    """Counts the stripes of the live pins."""

    def __init__(self, cluster: Cluster, timeout_s: float) -> None:
        self._cluster = cluster
        self._timeout_s = timeout_s
        self._census = DiskCensus()
        self._difference = ""

    def disks(self) -> list[Disk]:
        """Return the census of each running node."""
        return [self._census.disk(node.data_dir, node.name) for node in self._cluster.running()]

    def count(self) -> MapCopies:
        """Return where the blocks of the stripes are."""
        return count_stripes(self.disks(), pin_maps(self._cluster.running()[0]))

    def await_settled(self, disks: int, nodes: int, allows_surplus: bool = False) -> MapCopies:
        """Wait until the stripes survive exactly these losses, with one copy of each block, and `status` agrees.

        Raises TimeoutError.
        """
        deadline = time.monotonic() + self._timeout_s
        while (coded := self._settled(disks, nodes, allows_surplus)) is None:
            if time.monotonic() > deadline:
                raise TimeoutError(f"the stripes did not settle within {self._timeout_s:g} s: {self._difference}")
            time.sleep(POLL_S)
        return coded

    def _settled(self, disks: int, nodes: int, allows_surplus: bool) -> MapCopies | None:
        status = self._cluster.running()[0].status()
        if not status["audit"]["is_current"] or status["left_bytes"]:
            self._difference = f"the audit is not done: {status}"
            return None
        coded, figures = self.count(), status["stripes"]
        stripes = coded.stripes
        counted: dict[str, Any] = {
            "stripes": len(stripes), "content_bytes": sum(it.content_bytes for it in stripes),
            "stored_bytes": sum(it.stored_bytes for it in stripes),
            "disks": min((it.disks_survived for it in stripes), default=None),
            "nodes": min((it.nodes_survived for it in stripes), default=None),
        }
        reported = figures | (figures["survival"] or {})
        inexact = [
            [[f"{node} {folder.name}" for node, folder in copies] for copies in it.places.values()]
            for it in stripes if not it.is_exact
        ]
        self._difference = f"counted {counted}, reported {reported}, not one copy each: {inexact[:1]}"
        is_equal = counted.items() <= reported.items() and (counted["disks"], counted["nodes"]) == (disks, nodes)
        return coded if is_equal and (allows_surplus or not inexact) else None
