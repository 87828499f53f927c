"""`make bench-peers`: runs the same S3 jobs on p2pfs and its alternatives (docs/internals/FIGURES.md).

Each round starts every system anew on this machine for each size of object, with three nodes, or with one that has four
disks. Writes go through the first node and reads through the last. The large object is sent by the AWS CLI, in one
request by curl, and in parts by rclone.
Small objects come from 32 connections of wrk, each PUT with a new key and new content. Figures are medians of the
rounds. CPU time is that of all server processes, without the client.

`--jobs=changes` is a comparison of its own, which needs root: new versions of files with p2pfs, rsync and restic.
So is `--jobs=hard-disks`: p2pfs, minio or previous-disks on four simulated hard disks, new and aged.

Programs are taken from .peers or PATH. With any system but p2pfs, the run needs root or user namespaces.
"""

import argparse
import contextlib
import functools
import http.client
import itertools
import json
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Collection, Iterator
from pathlib import Path

from devtools.bench.machine import empty_big_files
from devtools.competitors import footprint, hard_disks, namespace, programs
from devtools.competitors.base import Competitor
from devtools.competitors.changes import compare as changes
from devtools.competitors.changes import series
from devtools.competitors.conditions import Conditions
from devtools.competitors.garage import Garage
from devtools.competitors.jobs import JOBS, Round
from devtools.competitors.minio import Minio, MinioDisks, MinioTls
from devtools.competitors.p2pfs_cluster import P2pfs, P2pfsDisks, P2pfsTls, PreviousDisks, PreviousTls
from devtools.competitors.seaweedfs import SeaweedFS
from devtools.competitors.table import Result, markdown, ratios
from devtools.harness.processes import MIB

SYSTEMS: dict[str, type[Competitor]] = {
    "p2pfs-tls": P2pfsTls, "minio-tls": MinioTls, "previous-tls": PreviousTls,
    "p2pfs-disks": P2pfsDisks, "minio-disks": MinioDisks, "previous-disks": PreviousDisks,
    "p2pfs": P2pfs, "minio": Minio, "garage": Garage, "seaweedfs": SeaweedFS,
}
FAILURES = (RuntimeError, OSError, subprocess.SubprocessError, http.client.HTTPException)


def parse(arguments: list[str]) -> argparse.Namespace:
    """Parse the command line."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--install", action="store_true", help="install missing programs into .peers")
    jobs = [*JOBS, footprint.JOB]
    parser.add_argument("--jobs", type=lambda text: text.split(","), default=jobs, help=f"of {','.join(jobs)}")
    parser.add_argument("--series", type=lambda text: text.split(","), default=[*series.ALL], help="of `changes`")
    parser.add_argument("--links", type=lambda text: text.split(","), default=[*changes.LINKS], help="fast,slow")
    parser.add_argument("--versions", type=Path, nargs=2, help="two versions of your own, for `changes`")
    parser.add_argument("--loads", type=lambda text: text.split(","), default=[*hard_disks.LOADS], help="of hard-disks")
    parser.add_argument("--ages", type=lambda text: text.split(","), default=["new", "aged"], help="new,aged")
    parser.add_argument("--runs", type=int, default=5, help="rounds (5)")
    parser.add_argument("--size", type=int, default=256, help="MiB of the large object; less for slow systems (256)")
    parser.add_argument("--seconds", type=int, default=2, help="duration of each job with small objects (2)")
    parser.add_argument("--previous", default=PreviousTls.commit, help="the commit of previous-* (%(default)s)")
    parser.add_argument("--processes", type=int, default=P2pfs.processes, help="[s3] processes (%(default)s)")
    parser.add_argument("--hash", default=P2pfs.hash, help="[storage] hash (%(default)s)")
    parser.add_argument("--without-sha", action="store_true", help="hide the SHA extensions from p2pfs and MinIO")
    parser.add_argument("--congestion", help="TCP's congestion control, such as reno (the machine's)")
    parser.add_argument("--profile", action="store_true", help="print p2pfs's CPU time by greenlet and thread job")
    parser.add_argument("--json", type=Path, help="write all samples and the ratios to this file")
    parser.add_argument("systems", nargs="*", default=[*SYSTEMS], metavar="SYSTEM", help=f"of {', '.join(SYSTEMS)}")
    args = parser.parse_args(arguments)
    unknown = {*args.series} - {*series.ALL, ""} | {*args.links} - changes.LINKS.keys()
    unknown |= {*args.loads} - hard_disks.LOADS.keys() | {*args.ages} - {"new", "aged"}
    alone = {changes.JOB, hard_disks.JOB}
    if unknown := unknown | ({*args.jobs} - {*jobs, *alone}) | ({*args.systems} - SYSTEMS.keys()):
        parser.error(f"unknown: {', '.join(sorted(unknown))}")
    if (lone := alone.intersection(args.jobs)) and len(args.jobs) > 1:
        parser.error(f"the job {min(lone)} runs alone")
    if min(args.runs, args.size, args.seconds) < 1:
        parser.error("--runs, --size and --seconds must be at least 1")
    return args


def run_system(result: Result, jobs: Collection[str], this_round: Round, folder: Path) -> None:
    """Add a sample or a failure for each job.

    Each size of object gets a new store. Otherwise the audit of the large objects, which comes many seconds after
    them, would fall into the two seconds of whichever small job runs then.
    """
    begin, needed = time.monotonic(), {*jobs, *(JOBS[name].needs for name in jobs if name in JOBS)}
    for _, names in itertools.groupby((it for it in JOBS if it in needed), lambda it: JOBS[it].object_bytes):
        with_new_store(result, folder, functools.partial(run_jobs, result, [*names], jobs, this_round))
    if footprint.JOB in jobs and not result.footprints:  # these are counts, so one round is enough
        with_new_store(result, folder, functools.partial(count_footprints, result))
    print(f"{result.system.name}: {time.monotonic() - begin:.0f} s", file=sys.stderr)


def with_new_store(result: Result, folder: Path, work: Callable[[Competitor], None]) -> None:
    """Start the system in a new directory, and stop it after `work`."""
    run_dir = Path(tempfile.mkdtemp(dir=folder))
    with noting_failure(result, "start"), result.system(run_dir) as system:
        work(system)
    empty_big_files(run_dir)


def run_jobs(result: Result, names: list[str], shown: Collection[str], this_round: Round, system: Competitor) -> None:
    """Run the jobs in order, except those that would read what a failed one should have written."""
    done = {""}
    for name in names:
        if (job := JOBS[name]).needs in done:
            with noting_failure(result, job.title):
                sample = this_round.run(system, job)
                done.add(name)
                if name in shown:
                    result.samples.setdefault(name, []).append(sample)


def count_footprints(result: Result, system: Competitor) -> None:
    """Add the space that objects of each size take."""
    with noting_failure(result, footprint.JOB):
        result.footprints.update(footprint.footprints(system))


@contextlib.contextmanager
def noting_failure(result: Result, what: str) -> Iterator[None]:
    """Record a failure of the system or its client, and go on."""
    try:
        yield
    except FAILURES as error:
        print(f"{result.system.name} failed: {what}: {error}", file=sys.stderr)
        result.failures.append(f"{what}: {str(error).partition(chr(10))[0]}")


def compare(results: list[Result], args: argparse.Namespace, folder: Path) -> None:
    """Run the rounds. The systems alternate, so that a noisy minute does not affect only one."""
    for number in range(args.runs):
        with tempfile.TemporaryDirectory(dir=folder) as content:
            this_round = Round(Path(content), args.size * MIB, args.seconds)
            for result in reversed(results) if number % 2 else results:
                run_system(result, args.jobs, this_round, folder)


def main(arguments: list[str]) -> int:
    """Compare the selected systems that are installed. Return 1 if anything was missing or failed."""
    args = parse(arguments)
    PreviousTls.commit, P2pfs.processes, P2pfs.hash = args.previous, args.processes, args.hash
    Competitor.conditions = Conditions(args.without_sha, args.profile)
    systems = [SYSTEMS[name] for name in args.systems]
    clients = {JOBS[name].client for name in args.jobs if name in JOBS}
    if changes.JOB in args.jobs:
        systems, clients = [], {*changes.PROGRAMS}
    if hard_disks.JOB in args.jobs:
        systems = [system for name, system in hard_disks.SYSTEMS.items() if name in args.systems]
    try:
        if args.install:
            programs.install(clients | {system.program for system in systems})
        for client in sorted(clients):
            programs.find(client)
    except programs.NotInstalled as missing:
        print(f"a program is missing: {missing}", file=sys.stderr)
        return 1
    if changes.JOB in args.jobs:
        own = {"given": series.given(*args.versions)} if args.versions else {}
        changes.compare({name: series.ALL[name] for name in args.series if name} | own, args.links)
        return 0
    results, absent = [], []
    for system in systems:
        try:
            results.append(Result(system, system.version(), args.size * MIB // system.size_divisor))
        except programs.NotInstalled as missing:
            absent.append(f"{system.name} is missing: {missing}\n")
    if (args.congestion or any(result.system.program for result in results)) and not namespace.is_inside():
        namespace.enter("-m", "devtools.competitors", *arguments)
    if args.congestion:
        namespace.set_congestion_control(args.congestion)
    sys.stderr.writelines(absent)
    if hard_disks.JOB in args.jobs:
        hard_disks.compare([it.system for it in results], [hard_disks.LOADS[it] for it in args.loads], args.ages)
        return int(bool(absent))
    try:
        with tempfile.TemporaryDirectory(prefix="p2pfs-peers-", ignore_cleanup_errors=True) as folder:
            compare(results, args, Path(folder))
    finally:
        print(markdown(results), flush=True)
        if args.json:
            report = {"systems": [it.as_json() for it in results], "ratios": [it._asdict() for it in ratios(results)]}
            args.json.write_text(json.dumps(report, indent=1))
    return int(bool(absent) or any(result.failures for result in results))


if __name__ == "__main__":
    # However the run ends, stop the daemons and print the results so far.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
    sys.exit(main(sys.argv[1:]))
