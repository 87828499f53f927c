"""Runs seeds in parallel, and prints the steps of those that fail."""

from __future__ import annotations

import argparse
import collections
import ctypes
import functools
import multiprocessing
import os
import shutil
import signal
import sys
import tempfile
import time
import traceback
from concurrent.futures import ProcessPoolExecutor, as_completed
from pathlib import Path
from typing import NamedTuple

from devtools.accidents.content import Violation
from devtools.accidents.machines import Site, choose_layout
from devtools.accidents.run import STEPS, Run, choose_steps
from devtools.harness import cluster, processes

MAX_LINE = 500
CANNOT_MOUNT = 77
CLONE_NEWNS = 0x20000


class Outcome(NamedTuple):
    """The result of one seed."""

    seed: int
    seconds: float
    lines: list[str]
    check: str = ""
    """The check that failed, if any."""
    evidence: str = ""


def run_seed(seed: int, steps: str, keep: Path | None, is_live: bool) -> Outcome:
    """Run one seed with a number of steps, or the named ones. With `is_live`, print them instead of returning them."""
    cluster.is_warm = True
    begin, lines, check, evidence = time.monotonic(), list[str](), "", ""
    with (
        tempfile.TemporaryDirectory(prefix="p2pfs-", dir="/tmp") as folder,  # short enough for sockets
        Site(Path(folder), choose_layout(seed)) as site,
    ):
        def say(text: str) -> None:
            words = " ".join(text.replace(f"{folder}/", "").split())
            indent = " " * (len(text) - len(text.lstrip()))
            line = f"{time.monotonic() - begin:6.1f} {indent}{words[:MAX_LINE]}"
            print(line, flush=True) if is_live else lines.append(line)

        try:
            Run(site, seed, say).run(choose_steps(seed, int(steps)) if steps.isdecimal() else steps.split(","))
        except Violation as violation:
            check, evidence = violation.args
        except Exception:  # noqa: BLE001 - reported as the failure of this seed, while the others go on
            check, evidence = "error", traceback.format_exc()
        if check and keep is not None:
            shutil.rmtree(keep / str(seed), ignore_errors=True)
            site.save(keep / str(seed))
    return Outcome(seed, time.monotonic() - begin, lines, check, evidence.replace(f"{folder}/", ""))


def _isolate_mounts() -> None:
    """Make later mounts private, so that none is left however the run ends. Raises OSError, RuntimeError."""
    if ctypes.CDLL(None, use_errno=True).unshare(CLONE_NEWNS):
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    processes.run("mount", "--make-rprivate", "/")


def main() -> int:
    """Return 1 if a check failed."""
    parser = argparse.ArgumentParser(prog="python -m devtools.accidents", description=__doc__)
    parser.add_argument("--seeds", type=int, default=20, help="how many (default: %(default)s)")
    parser.add_argument("--first", type=int, default=0, help="the first seed (default: %(default)s)")
    parser.add_argument("--jobs", type=int, default=4, help="seeds that run at once (default: %(default)s)")
    parser.add_argument("--steps", default="4", help=f"how many (default: %(default)s), or some of {','.join(STEPS)}")
    parser.add_argument("--keep", type=Path, metavar="DIR", help="save the logs and disks of a failed seed in DIR/SEED")
    parser.add_argument("--verbose", action="store_true", help="print the steps of seeds that pass, too")
    args = parser.parse_args()
    if min(args.seeds, args.jobs) < 1:
        parser.error("--seeds and --jobs must be at least 1")
    if not args.steps.isdecimal() and not set(args.steps.split(",")) <= STEPS.keys():
        parser.error(f"--steps takes a number, or some of {','.join(STEPS)}")
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that the nodes are stopped too
    try:
        _isolate_mounts()
    except (OSError, RuntimeError) as error:
        print(f"the small disks are mounts, which take root: {error}", file=sys.stderr)
        return CANNOT_MOUNT
    failed = collections.defaultdict(list)
    run = functools.partial(run_seed, steps=args.steps, keep=args.keep, is_live=args.seeds == 1)
    pool = ProcessPoolExecutor(args.jobs, multiprocessing.get_context("fork"))
    try:
        for future in as_completed([pool.submit(run, args.first + it) for it in range(args.seeds)]):
            seed, seconds, lines, check, evidence = future.result()
            print(f"seed {seed}: {'FAILED' if check else 'passed'} in {seconds:.0f} s; {choose_layout(seed)}")
            for line in lines if check or args.verbose else ():
                print(line)
            if check:
                failed[check].append(seed)
                print(f"  {check}: {evidence}")
                print(f"  again: python -m devtools.accidents --first={seed} --seeds=1 --steps={args.steps} --keep=DIR")
            sys.stdout.flush()
    finally:
        pool.shutdown(cancel_futures=True)
    for check, seeds in sorted(failed.items()):
        print(f"{check} failed with the seeds {' '.join(map(str, sorted(seeds)))}")
    print(f"{args.seeds - sum(map(len, failed.values()))} of {args.seeds} seeds passed")
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
