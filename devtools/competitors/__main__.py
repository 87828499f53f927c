"""`make bench-peers`: runs the same jobs on p2pfs and its alternatives (docs/FIGURES.md).

    python -m devtools.competitors [--install] [--runs=N] [--size=MIB] [--files=N] [--json=FILE] [NAME...]

The jobs store a random file, fetch it from another node, and put and get a directory of 4 KiB files. Each system runs
on loopback with its default settings, with two replicas if it replicates, in a new directory for each run. Figures are
medians. For a missing system the install command is printed; `--install` runs it.
"""

from __future__ import annotations

import argparse
import filecmp
import json
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from devtools.bench.bench import WARM_FROM_MIB
from devtools.bench.machine import empty_big_files, random_file, small_tree, warm_memory
from devtools.competitors.base import Competitor, NotInstalled
from devtools.competitors.glusterfs import GlusterFS
from devtools.competitors.install import install
from devtools.competitors.libtorrent import Libtorrent
from devtools.competitors.nginx import Nginx
from devtools.competitors.p2pfs_cluster import P2pfs
from devtools.competitors.rsync import Rsync
from devtools.competitors.seaweedfs import SeaweedFS
from devtools.competitors.syncthing import Syncthing
from devtools.competitors.table import Result, markdown
from devtools.competitors.tahoe import Tahoe
from devtools.harness.processes import MIB
from devtools.scale.measure import seconds_of

PEERS: dict[str, type[Competitor]] = {
    "p2pfs": P2pfs, "seaweedfs": SeaweedFS, "glusterfs": GlusterFS, "syncthing": Syncthing, "libtorrent": Libtorrent,
    "tahoe": Tahoe, "rsync": Rsync, "nginx": Nginx,
}


def one_run(peer: Competitor, result: Result, run_dir: Path) -> None:
    """Run each job once. Downloads are compared with the source, so that wrong data yields no figure."""
    file = random_file(run_dir / "data.bin", result.size)
    tree = small_tree(run_dir / "tree", result.files)
    back, back_tree = run_dir / "back" / "data.bin", run_dir / "back" / "the-tree"
    back.parent.mkdir()
    stored = peer.store(file)
    rest_s = seconds_of(os.sync)  # flush dirty pages, so that they do not slow the next job
    result.add("store", stored)
    result.add("synced_store", stored and stored._replace(seconds=stored.seconds + rest_s))
    result.add("fetch", peer.fetch(file, back))
    if not filecmp.cmp(file, back, shallow=False):
        raise RuntimeError(f"{peer.name} returned another file")
    os.sync()
    result.add("put", peer.put(tree))
    os.sync()
    result.add("get", peer.get(tree, back_tree))
    names = sorted(os.listdir(tree))
    if filecmp.cmpfiles(tree, back_tree, names, shallow=False)[0] != names:
        raise RuntimeError(f"{peer.name} returned another directory")


def compare(kind: type[Competitor], result: Result, folder: Path) -> None:
    """Do one run in a new directory, and truncate its large files afterwards."""
    run_dir = Path(tempfile.mkdtemp(dir=folder))
    try:
        (run_dir / "daemons").mkdir()
        with kind(run_dir / "daemons") as peer:
            one_run(peer, result, run_dir)
    finally:
        empty_big_files(run_dir)


def main(arguments: list[str] | None = None) -> int:
    """Benchmark the selected systems that are installed."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--install", action="store_true", help="install what is missing; of Debian only as root")
    parser.add_argument("--runs", type=int, default=3, help="runs of each figure (3)")
    parser.add_argument("--size", type=int, default=1024, help="MiB of the big file (1024)")
    parser.add_argument("--files", type=int, default=10_000, help="number of small files (10000)")
    parser.add_argument("--json", type=Path, help="write the table as JSON, too")
    parser.add_argument("names", nargs="*", choices=[[], *PEERS], metavar="NAME", help=f"of {', '.join(PEERS)}")
    args = parser.parse_args(arguments)
    kinds = [PEERS[name] for name in args.names or PEERS]
    if args.install:
        install(kinds)
    results = []
    for kind in kinds:
        try:
            results.append(Result(kind, kind.version(), args.size * MIB, int(args.files * kind.tree_share) or 1))
        except NotInstalled as missing:
            print(f"{kind.name} is missing: {missing}", file=sys.stderr)
    # However the run ends, stop the daemons and print the results so far.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
    folder = Path(tempfile.mkdtemp(prefix="p2pfs-peers-"))
    try:
        # Interleave the systems, so that a noisy minute does not affect only one.
        for _ in range(args.runs):
            for result in results:
                try:
                    if args.size >= WARM_FROM_MIB:
                        warm_memory(folder)
                    begin = time.monotonic()
                    compare(result.peer, result, folder)
                    print(f"{result.peer.name}: a run in {time.monotonic() - begin:.0f} s", file=sys.stderr)
                except (RuntimeError, OSError, subprocess.SubprocessError) as error:
                    print(f"{result.peer.name} failed: {error}", file=sys.stderr)
    finally:
        shutil.rmtree(folder, ignore_errors=True)
        print(markdown(results), flush=True)
        if args.json:
            args.json.write_text(json.dumps([result.as_json() for result in results], indent=1))
    return 0


if __name__ == "__main__":
    sys.exit(main())
