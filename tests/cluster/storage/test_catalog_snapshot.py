"""A real node with an empty catalog loads a snapshot from its peers."""

from pathlib import Path

import pytest

from devtools.harness.cluster import Cluster, wait_until
from devtools.scale.prefill import add_pins, make_pins
from p2pfs.catalog.initial_sync import PAGE_RECORDS
from p2pfs.formats.ipld.cid import CID, RAW
from p2pfs.formats.ipld.multihash import IDENTITY, multihash

PINS = PAGE_RECORDS + 2000


@pytest.mark.slow
def test_empty_node_loads_a_snapshot(tmp_path: Path) -> None:
    with Cluster(tmp_path, 3) as cluster:
        pins = list(make_pins(PINS, [CID(RAW, multihash(IDENTITY, bytes(32)))]))  # these need no blocks
        for node in cluster:
            node.stop()
        for node in (cluster[0], cluster[1]):
            add_pins(node.data_dir, pins)
            node.start()
        new = cluster[2].start()
        wait_until(lambda: "loaded a snapshot of the catalog" in new.log(), 300, "the snapshot")
        wait_until(lambda: new.metric("p2pfs_pins") == PINS, 60, "all pins")
