"""Run whole clusters on a virtual clock, one for each seed (docs/internals/SIMULATION.md).

Usage:
  sim [--first=N] [--seeds=N | --minutes=N] [--jobs=N] [--theme=NAME | --accidents] [--twice] [--without=SAFEGUARD]
  sim --seed=N [--accidents] [--without=SAFEGUARD]
  sim --prove [--first=N] [--jobs=N] [SAFEGUARD...]

Options:
  --first=N            the first seed [default: 0]
  --seeds=N            how many to run
  --minutes=N          run for this long instead [default: 5]
  --jobs=N             how many run at once; by default one for each core
  --theme=NAME         run only the seeds of one theme
  --accidents          run other scenarios: small disks, accidents, and an operator who follows the advice of `status`
  --twice              run each seed twice, and compare the traces
  --seed=N             replay one seed, and print the logs of all its nodes
  --without=SAFEGUARD  take a safeguard out of the code
  --prove              take out one safeguard after another, and run seeds until one fails for lack of it
"""

import contextlib
import functools
import itertools
import os
import select
import sys
import time
from collections.abc import Generator, Iterable, Iterator
from pathlib import Path
from typing import Any, NamedTuple

from docopt import docopt

from devtools.sim.accidents import Accidents
from devtools.sim.runner import Outcome, Run, fix_hash_seed
from devtools.sim.safeguards import SAFEGUARDS
from devtools.sim.scenario import run_seed
from devtools.sim.themes import THEMES, theme_of

PROOF_CPU_S = 600


class Variant(NamedTuple):
    """The options that change what a seed plays."""

    without: str | None = None
    accidents: bool = False

    def __str__(self) -> str:
        return " --accidents" * self.accidents + f" --without={self.without}" * bool(self.without)


def start(seed: int, variant: Variant, is_logged: bool = False) -> Run:
    """Begin the scenario of a seed."""
    def play(folder: Path) -> None:
        if variant.without:
            SAFEGUARDS[variant.without].remove()
        if variant.accidents:
            Accidents(folder, seed).run()
        else:
            run_seed(folder, seed)

    return Run(play, seed, is_logged)


def run_seeds(seeds: Iterator[int], jobs: int, variant: Variant) -> Generator[tuple[int, Outcome]]:
    """Yield the outcomes as they come."""
    runs = list[Run]()
    try:
        while runs := runs + [start(it, variant) for it in itertools.islice(seeds, jobs - len(runs))]:
            runs.remove(run := select.select(runs, [], [])[0][0])
            yield run.seed, run.wait()
    finally:
        for run in runs:
            run.close()


def seeds_of(theme: str | None, first: int) -> Iterator[int]:
    """Return the seeds of a theme, or all."""
    return (it for it in itertools.count(first) if theme in (None, theme_of(it).name))


def choose_seeds(options: dict[str, Any]) -> Iterator[int]:
    """Return the seeds that the options ask for. Their time begins now."""
    seeds = seeds_of(options["--theme"], int(options["--first"]))
    if options["--seeds"]:
        return itertools.islice(seeds, int(options["--seeds"]))
    end = time.monotonic() + 60 * float(options["--minutes"])
    return itertools.takewhile(lambda _: time.monotonic() < end, seeds)


def report(results: Iterable[tuple[int, Outcome]], variant: Variant) -> bool:
    """Print each failure with the command that replays it, and a summary. Return whether all seeds have passed."""
    outcomes: dict[int, Outcome] = {}
    for seed, outcome in results:
        if outcomes.setdefault(seed, outcome).trace != outcome.trace:
            outcomes[seed] = outcome = outcome._replace(check="repeats", evidence="two runs have different traces")
        if outcome.check:
            arguments = f"--seed={seed}{variant}"
            print(f"seed {seed} fails `{outcome.check}`: {outcome.evidence}\n  make sim ARGS='{arguments}'", flush=True)
    failed = sum(bool(it.check) for it in outcomes.values())
    cpu_s, days = sum(it.cpu_s for it in outcomes.values()), sum(it.virtual_s for it in outcomes.values()) / 86400
    print(f"{len(outcomes)} seeds, {failed} failed: {days:.0f} virtual days, {cpu_s / len(outcomes):.1f} s of CPU each")
    return not failed


def prove(name: str, options: dict[str, Any], jobs: int) -> bool:
    """Print a row of the table. A seed counts only if a promise fails, and holds with the safeguard.

    The limit is CPU time, so that a busy machine tries as many seeds as an idle one.
    """
    cpu_s, row = 0.0, functools.partial(print, f"{name:<16}", flush=True)
    if error := Run(lambda _: SAFEGUARDS[name].remove(), 0).wait().evidence:
        sys.exit(f"{name} cannot be taken out: {error}")
    seeds = seeds_of(SAFEGUARDS[name].theme, int(options["--first"]))
    with contextlib.closing(run_seeds(seeds, jobs, Variant(name))) as results:
        for seed, outcome in results:
            cpu_s += outcome.cpu_s
            if outcome.check not in ("", "ends", "logs", "error") and not start(seed, Variant()).wait().check:
                row(f"{cpu_s:4.0f} s  seed {seed:<5} {outcome.check:<13} {SAFEGUARDS[name].title}")
                return True
            if cpu_s > PROOF_CPU_S:
                break
    row(f"NOT FOUND{'':<23} {SAFEGUARDS[name].title}")
    return False


def main() -> int:
    """Return 1 if a seed has failed, or with --prove if none has."""
    options = docopt(__doc__)
    fix_hash_seed()
    jobs, without = int(options["--jobs"] or os.cpu_count() or 1), options["--without"]
    variant, themes = Variant(without, options["--accidents"]), [it.name for it in THEMES]
    for name, known in ((options["--theme"], themes), *((it, SAFEGUARDS) for it in (without, *options["SAFEGUARD"]))):
        if name and name not in known:
            sys.exit(f"{name} is none of {', '.join(known)}")
    if options["--prove"]:
        return int(False in [prove(it, options, jobs) for it in options["SAFEGUARD"] or SAFEGUARDS])
    if options["--seed"]:
        seed = int(options["--seed"])
        return int(not report([(seed, start(seed, variant, is_logged=True).wait())], variant))
    seeds = (it for seed in choose_seeds(options) for it in [seed] * (1 + options["--twice"]))
    return int(not report(run_seeds(seeds, jobs, variant), variant))


if __name__ == "__main__":
    sys.exit(main())
