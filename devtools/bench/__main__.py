"""`make bench`: measures p2pfs and prints each figure next to its goal and a reference taken in the same minute.

    python -m devtools.bench [--runs=N] [--size=MIB] [--json=FILE] [ROW...]

The machine may be noisy and its disk slow, so trust the ratios. Each figure is the median of the runs, shown with the
minimum and maximum. `CPU s` covers all nodes and the client. `node` and `client` are peak resident memory in MiB (for
`node`, the highest of any node). The goals apply to the full size (1024).
"""

import argparse
import json
import shutil
import sys
import tempfile
from collections.abc import Callable
from pathlib import Path

from devtools.bench.attack import attack
from devtools.bench.auditing import audit
from devtools.bench.aws import aws
from devtools.bench.bench import FULL_MIB, Bench
from devtools.bench.board import board
from devtools.bench.cut_leaves import cut_leaves
from devtools.bench.delay import delay
from devtools.bench.encrypted import encrypted
from devtools.bench.events import events
from devtools.bench.failover import failover
from devtools.bench.file_system import fsspec
from devtools.bench.four_clients import four
from devtools.bench.growth import doubling, holes, large_get, sparse
from devtools.bench.hard_disks import hang, hdd_nodes, hdd_repair, hdd_small, hdds, hdds_slow
from devtools.bench.hdd_interfaces import hdd_interfaces
from devtools.bench.healing import heal
from devtools.bench.inprocess_http import inside
from devtools.bench.many_clients import crowd
from devtools.bench.many_files import daily
from devtools.bench.mirror import mirror, mirror_far, mirror_idle
from devtools.bench.mirror_s3 import mirror_s3
from devtools.bench.mount import mount
from devtools.bench.one_node import one
from devtools.bench.parity import parity, parity_repair, parity_space
from devtools.bench.projects import projects
from devtools.bench.quiet import quiet
from devtools.bench.raft_leader import raft_leader
from devtools.bench.references import ids, loopback
from devtools.bench.reflink import shared
from devtools.bench.s3 import lists, s3
from devtools.bench.s3_encryption import sse
from devtools.bench.sessions import sessions
from devtools.bench.slow_clients import slow_clients
from devtools.bench.small_files import small
from devtools.bench.starting import overhead, ready
from devtools.bench.table import HEAD, line
from devtools.bench.thread_jobs import jobs
from devtools.bench.three_nodes import far, three
from devtools.bench.web import http, unused
from devtools.bench.workers import workers

ROWS: dict[str, Callable[[Bench], None]] = {
    row.__name__: row
    for row in (loopback, ids, ready, overhead, unused, one, encrypted, three, far, small, crowd, four)
}
SLOW: dict[str, Callable[[Bench], None]] = {
    row.__name__: row
    for row in (
        heal, audit, doubling, sparse, holes, attack, delay, workers, http, inside, s3, sse, lists, aws, shared,
        daily, failover, hdds, hdds_slow, hdd_nodes, hang, parity, parity_space, parity_repair, large_get, events,
        hdd_interfaces, hdd_repair, hdd_small, cut_leaves, quiet, board,
        slow_clients, raft_leader, mirror, mirror_far, mirror_idle, mirror_s3, sessions, mount, jobs, fsspec, projects,
    )
}
"""Benchmarks that take minutes per run or need extra programs. They run only when named."""


def main(arguments: list[str] | None = None) -> int:
    """Run the selected benchmarks."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--runs", type=int, default=5, help="runs of each figure (5)")
    parser.add_argument("--size", type=int, default=FULL_MIB, help=f"MiB of the big file ({FULL_MIB})")
    parser.add_argument("--json", type=Path, help="write the table as JSON, too")
    parser.add_argument("rows", nargs="*", choices=[[], *ROWS, *SLOW], metavar="ROW",
                        help=f"of {', '.join(ROWS)} (the default is all these); {', '.join(SLOW)} (slow)")
    args = parser.parse_args(arguments)
    folder = Path(tempfile.mkdtemp(prefix="p2pfs-bench-"))
    try:
        bench = Bench(folder, args.size, args.runs)
        bench.warm()
        print(line(HEAD))
        for name in args.rows or ROWS:
            {**ROWS, **SLOW}[name](bench)
        if args.json:
            args.json.write_text(json.dumps([row.as_json() for row in bench.rows], indent=1))
    finally:
        shutil.rmtree(folder, ignore_errors=True)
    return 0


if __name__ == "__main__":
    sys.exit(main())
