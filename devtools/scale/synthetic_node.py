"""Runs a node whose leaves exist only in its block index, and counts what the audit reads.

    python synthetic_node.py ARGUMENTS_OF_P2PFS_NODE

Scrub and the index's sampling are off, because they would find that the files do not exist.
"""

import mmap
import os
import sys
from collections.abc import Callable
from typing import Any

COUNTERS = ("listings", "probes", "shards", "walks")
"""Listed shard directories, lookups of a block's file, shards read from the live set, and walks."""
COUNTERS_VARIABLE = "P2PFS_SCALE_COUNTERS"
"""Names a file of one native 64-bit integer per counter."""


def main() -> int:
    """Patch the block store and run the node."""
    import p2pfs.patched  # noqa: F401 - must come before the node's modules
    from p2pfs import daemon
    from p2pfs.disks.blocks import disk_store, listing
    from p2pfs.disks.index import live_index
    from p2pfs.repair.audit import audit
    from p2pfs.repair.mark import live_set
    from p2pfs.repair.scrub import scrub

    with open(os.environ[COUNTERS_VARIABLE], "r+b") as file:
        counters = memoryview(mmap.mmap(file.fileno(), 0)).cast("Q")

    def counted(name: str, call: Callable[..., Any]) -> Callable[..., Any]:
        number = COUNTERS.index(name)

        def wrapper(*args: Any, **kwargs: Any) -> Any:
            counters[number] += 1
            return call(*args, **kwargs)

        return wrapper

    patches: list[tuple[object, str, object]] = [
        (listing.Listing, "blocks", counted("listings", listing.Listing.blocks)),
        (disk_store.DiskStore, "has", counted("probes", lambda store, block, renew=False: block in store.index)),
        (disk_store.DiskStore, "stat_block", counted("probes", disk_store.DiskStore.stat_block)),
        (live_index.LiveIndex, "shard", counted("shards", live_index.LiveIndex.shard)),
        (live_set.LiveSet, "walk", counted("walks", live_set.LiveSet.walk)),
        (listing.Listing, "has_lost_many", lambda _: False),
        (listing.Listing, "modified_shards", lambda *_: ()),
        (scrub.Scrub, "start", lambda _: None),
        (disk_store, "MAX_LISTED_BLOCKS", 0),
        (audit, "MAX_LISTED_AT_START", 0),
    ]
    for patch in patches:
        setattr(*patch)
    return daemon.main(sys.argv[1:])


if __name__ == "__main__":
    sys.exit(main())
