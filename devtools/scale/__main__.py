"""`make bench-scale`: measures how costs grow with the number of blocks, pins and members.

    python -m devtools.scale [--least=N] [--most=N] [ROW...]

Each line gives a measurement, the size and the value. Trust the CPU seconds; wall times depend on the machine's load.
"""

import argparse
import shutil
import sys
import tempfile
from collections.abc import Callable, Iterator
from pathlib import Path

from devtools.scale import (
    background,
    blocks,
    expiry,
    folders,
    mark,
    members,
    messages,
    minio_store,
    objects,
    packed_store,
    pins,
    real_cluster,
    real_store,
)
from devtools.scale.measure import ScaleRow

SIZES = (10, 1000, 10_000, 100_000, 1_000_000)
MEMBERS = (3, 10, 30, 100, 300, 1000)
ROWS: dict[str, tuple[tuple[int, ...], Callable[[Path, int], Iterator[ScaleRow]]]] = {
    "audit": (SIZES[2:], lambda folder, size: blocks.audit(folder, size, 1)),
    "audit3": (SIZES[2:4], lambda folder, size: blocks.audit(folder, size, 3)),
    "idle": ((100_000, 1_000_000, 10_000_000, 100_000_000), background.idle),
    "loss": ((100_000,), background.loss),
    "bucket": ((100_000_000,), background.bucket),
    "affected": ((3, 12, 100), lambda _, size: background.affected(size)),
    "mark": ((100_000,), mark.mark),
    "catalog": (SIZES, pins.catalog),
    "node": (SIZES, pins.node),
    "objects": ((10_000, 1_000_000, 10_000_000), objects.bucket),
    "machine": (SIZES[2:], real_store.one_machine),
    "cluster": (SIZES[2:], real_store.three_nodes),
    "packs": ((100_000, 1_000_000, 10_000_000), packed_store.packed_store),
    "minio": (SIZES[2:], minio_store.one_machine),
    "lifecycle": ((100_000,), expiry.lifecycle),
    "versions": ((1000, 100_000), expiry.versions),
    "folders": ((1_000_000,), folders.open_folders),
    "gossip": (MEMBERS, lambda _, size: members.gossip(size)),
    "orders": (MEMBERS, lambda _, size: members.orders(size)),
    "messages": ((1, 3, 5), messages.per_block),
    "real": ((20, 60), real_cluster.nodes),
}


def main() -> int:
    """Run the selected measurements."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--most", type=int, default=1_000_000, help="no larger sizes than this (1000000)")
    parser.add_argument("--least", type=int, default=1, help="no smaller ones (1)")
    parser.add_argument("rows", nargs="*", choices=[[], *ROWS], help=f"of {', '.join(ROWS)}; default all")
    args = parser.parse_args()
    folder = Path(tempfile.mkdtemp(prefix="p2pfs-scale-"))
    try:
        print(f"{'what':<52} {'size':>10} {'value':>12} unit")
        for name in args.rows or ROWS:
            sizes, measure = ROWS[name]
            for size in (size for size in sizes if args.least <= size <= args.most):
                for row in measure(folder / f"{name}-{size}", size):
                    print(row, flush=True)
    except BaseException:
        print(f"the stores and their logs are kept in {folder}", file=sys.stderr)  # one may have taken hours to fill
        raise
    shutil.rmtree(folder, ignore_errors=True)
    return 0


if __name__ == "__main__":
    sys.exit(main())
