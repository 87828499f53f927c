"""Cuts the power of real nodes on ext4 and XFS, and checks that everything acknowledged reads back. Needs root.

The cuts are shared among the layouts and file systems. docs/internals/TESTING.md has the method.
Exit codes: 0 if every check passed, or with --prove if each missing sync was noticed; 1 otherwise.
"""

import argparse
import collections
import itertools
import multiprocessing
import secrets
import shutil
import sys
import tempfile
import time
from pathlib import Path
from subprocess import TimeoutExpired
from typing import NamedTuple

from devtools.harness import cluster
from devtools.harness.loop_disk import NoDisk
from devtools.harness.slow_disk import FILE_SYSTEMS
from devtools.power import syncs
from devtools.power.machines import LAYOUTS
from devtools.power.run import SYSTEM_DISK, Run, kinds_of_cuts
from devtools.power.writers import DataLoss, Unavailable
from p2pfs import errors

PROOF_CUTS = 20


class Job(NamedTuple):
    """The arguments of a `Run`."""

    layout: str
    file_system: str
    seed: int
    cuts: int
    without: str = ""
    """One of `syncs.SYNCS`."""
    only: str = ""
    """Make only the cuts of what has this in its name."""


def execute(job: Job) -> tuple[bool, collections.Counter[str]]:
    """Run a job in a process of its own, and print its outcome. Returns whether that is as expected."""
    cluster.is_warm = True
    folder, begin = Path(tempfile.mkdtemp(prefix="p2pfs-power-")), time.monotonic()
    title, layout = f"{job.layout} on {job.file_system}", LAYOUTS[job.layout]
    run, kinds = Run(folder, layout, job.file_system, f"{job.seed} {title}"), kinds_of_cuts(layout)
    kinds = [it for it in kinds if job.only in it[0]] or kinds
    if job.without:
        title = f"{title}, without the sync of {syncs.SYNCS[job.without].title}"
        kinds = [(SYSTEM_DISK if job.without == "tail" else "machine", "writes")]
        for node in run.machines.cluster:
            node.program = Path(syncs.__file__)
            node.environment = {syncs.VARIABLE: job.without, "PYTHONPATH": str(cluster.ROOT)}
    try:
        run.run(kinds, job.cuts)
        is_expected, outcome = not job.without, f"nothing was lost in {job.cuts} cuts"
    except (DataLoss, Unavailable, NoDisk, OSError, RuntimeError, errors.P2pfsError, TimeoutExpired) as error:
        is_expected, outcome = bool(job.without) and isinstance(error, DataLoss), f"{run.stage}: {error}"
    if is_expected:
        shutil.rmtree(folder)
    verdict = "ok" if is_expected else f"FAILED, logs in {folder}"
    print(f"{verdict}: {title}: {outcome} ({time.monotonic() - begin:.0f} s)", flush=True)
    return is_expected, run.figures


def main() -> int:
    """Run the jobs and print the totals."""
    parser = argparse.ArgumentParser(prog="python -m devtools.power", description=__doc__)
    parser.add_argument("--cuts", type=int, default=300, help="at least this many in all (300)")
    parser.add_argument("--seed", type=int, default=secrets.randbelow(10**6), help="repeats the choices of a run")
    parser.add_argument("--layout", choices=LAYOUTS, action="append", help="only this one; may be repeated")
    parser.add_argument("--file-system", choices=FILE_SYSTEMS, action="append", help="likewise")
    parser.add_argument("--only", choices=["machine", "system"], default="", help="cut only machines, or system disks")
    parser.add_argument("--jobs", type=int, default=3, help="how many run at a time (3)")
    parser.add_argument("--prove", choices=syncs.SYNCS, nargs="*", help="take out these syncs in turn, or all")
    args = parser.parse_args()
    file_systems = args.file_system or FILE_SYSTEMS
    if args.prove is None:
        pairs = list(itertools.product(args.layout or reversed(LAYOUTS), file_systems))
        jobs = [Job(*it, args.seed, -(-args.cuts // len(pairs)), only=args.only) for it in pairs]
    else:
        pairs = list(itertools.product(args.prove or syncs.SYNCS, file_systems))
        jobs = [Job(syncs.SYNCS[name].theme, kind, args.seed, PROOF_CUTS, name) for name, kind in pairs]
    print(f"power cuts with --seed={args.seed}", flush=True)
    with multiprocessing.get_context("fork").Pool(args.jobs, maxtasksperchild=1) as pool:
        results = pool.map(execute, jobs, chunksize=1)
    for name, count in sorted(sum((figures for _, figures in results), collections.Counter()).items()):
        print(f"  {name:<22} {count:>8}")
    return int(not all(is_expected for is_expected, _ in results))


if __name__ == "__main__":
    sys.exit(main())
