"""Prints the CPU time of both ends to fill an empty catalog, by snapshot and by anti-entropy, without a network.

Usage: python -m tests.green.handlers.measure_catalog_sync PINS
"""

from __future__ import annotations

import sys
import tempfile
import time
from pathlib import Path
from unittest import mock

from devtools.scale.prefill import make_pins
from p2pfs.core.ipld.cid import CID, RAW
from p2pfs.core.ipld.multihash import SHA2_256, multihash
from p2pfs.node.meta import anti_entropy, catalog_snapshot
from tests.green.handlers.history import History


def measure(folder: Path, pins: int) -> None:
    """Sync two empty nodes with one that has this many pins, each of another root."""
    history = History(folder, 3, 1)
    history.now_ms = int(time.time() * 1000)
    source = history.nodes["n0"].catalog
    source.load(list(make_pins(pins, [CID(RAW, multihash(SHA2_256, b"%d" % number)) for number in range(pins)])))
    for id, method, min_records in (("n1", "snapshot", 1), ("n2", "anti-entropy", pins + 1)):
        catalog = history.nodes[id].catalog
        catalog._db.execute("PRAGMA synchronous = FULL")
        begin = time.process_time()
        with mock.patch.object(catalog_snapshot, "MIN_RECORDS", min_records):
            history.compare(id, "n0")
        sys.stdout.write(f"{method}: {time.process_time() - begin:.1f} s\n")
        assert catalog.digests() == source.digests()
    history.close()


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as temp, mock.patch.object(anti_entropy, "COMPARE_S", 3600.0):
        measure(Path(temp), int(sys.argv[1]))
