"""`make fuzz`: coverage-guided search for inputs that violate a parser's invariants (docs/internals/TESTING.md).

    python -m devtools.fuzz [--minutes=60] [--jobs=N] [--folder=.fuzz] [TARGET...]
    python -m devtools.fuzz --try=FILE TARGET       run one input, such as a crash that was found
    python -m devtools.fuzz --keep [TARGET...]      add found inputs that increase coverage to tests/corpus
    python -m devtools.fuzz --list                  list the targets

Without a TARGET, all are fuzzed in turn. Found inputs are kept in the folder and reused. The exit code is 1 if a target
failed; the input is saved, and that target is not fuzzed any further.
"""

from __future__ import annotations

import argparse
import json
import os
import re
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import NamedTuple

from devtools.fuzz.guided import HAS_ATHERIS
from devtools.fuzz.harness import limits, try_measured
from devtools.fuzz.targets import TARGETS

ROOT = Path(__file__).resolve().parents[2]
SLICE_S = (8, 60)
"""The minimum and maximum time for which one target is fuzzed before the next one."""
INTERRUPTED = (72, 130)
"""The exit codes of libFuzzer and atheris after SIGINT."""
STARTUP_GRACE_S = 120
"""How long a process may overrun its time slice."""


class SliceResult(NamedTuple):
    """The result of fuzzing one target for one time slice."""

    target: str
    inputs: int
    seconds: float
    coverage: str
    corpus: str
    crashes: list[Path]
    """The inputs that violate an invariant."""
    output: str


def run_slice(target: str, seconds: int, folder: Path) -> SliceResult:
    """Fuzz one target in a subprocess."""
    begin = time.monotonic()
    command = [sys.executable, "-m", "devtools.fuzz.guided", target, str(seconds), str(folder)]
    process = subprocess.run(
        command, cwd=ROOT, capture_output=True, text=True, errors="replace", timeout=seconds + STARTUP_GRACE_S,
        check=False,
    )
    text = process.stdout + process.stderr
    coverage, corpus = (re.findall(r"cov: (\d+) ft: \d+ corp: (\d+)/", text) or [("?", "?")])[-1]
    inputs = re.findall(r"stat::number_of_executed_units: +(\d+)", text) or re.findall(r"^#(\d+)\t", text, re.MULTILINE)
    crashes = [Path(path) for path in re.findall(r"Test unit written to (.*/(?:crash|timeout|oom)-.+)", text)]
    if process.returncode not in (0, *INTERRUPTED) and not crashes:
        raise RuntimeError(f"{' '.join(command)} exited {process.returncode}:\n{text[-3000:]}")
    return SliceResult(
        target, int(inputs[-1]) if inputs else 0, time.monotonic() - begin, coverage, corpus, crashes, text
    )


class Campaign:
    """Fuzzes the targets round-robin until the time is up, and collects the results."""

    def __init__(self, names: list[str], seconds: float, jobs: int, folder: Path) -> None:
        self.end = time.monotonic() + seconds
        self.slice_s = int(min(SLICE_S[1], max(SLICE_S[0], seconds * jobs / len(names))))
        self.broken: list[SliceResult] = []
        self._jobs, self._folder = jobs, folder
        self._lock = threading.Lock()
        self.counts = self._load_counts()
        self._queue = sorted(names, key=lambda name: self.counts.get(name, 0))

    def _load_counts(self) -> dict[str, int]:
        """Load the number of inputs that earlier runs tried for each target."""
        path = self._folder / "counts.json"
        return {name: int(count) for name, count in json.loads(path.read_text()).items()} if path.exists() else {}

    def run(self) -> None:
        """Run until the time is up or every target has failed."""
        self._folder.mkdir(parents=True, exist_ok=True)
        with ThreadPoolExecutor(self._jobs) as pool:
            workers = [pool.submit(self._work) for _ in range(self._jobs)]
            try:
                for worker in workers:
                    worker.result()
            finally:
                self.end = 0.0  # after Ctrl-C or a worker's failure, the others stop at the end of their slice

    def _work(self) -> None:
        while True:
            left_s = self.end - time.monotonic()
            with self._lock:
                if left_s < 1 or not self._queue:
                    return
                name = self._queue.pop(0)
            result = run_slice(name, max(1, int(min(self.slice_s, left_s))), self._folder / name)
            with self._lock:
                self._record(result)

    def _record(self, result: SliceResult) -> None:
        self.counts[result.target] = self.counts.get(result.target, 0) + result.inputs
        (self._folder / "counts.json").write_text(json.dumps(self.counts, indent=1, sort_keys=True) + "\n")
        if result.crashes:
            self.broken.append(result)
        else:
            self._queue.append(result.target)
        print(
            f"{result.target:12} {result.inputs:>10,} inputs {result.inputs / result.seconds:>8,.0f}/s   coverage "
            f"{result.coverage:>5}"
            f"   corpus {result.corpus:>5}   {max(0.0, self.end - time.monotonic()) / 60:.1f} min left",
            flush=True,
        )
        for path in result.crashes:
            print(
                f"BROKEN: {path}\n{extract_traceback(result.output)}\nto see it again: "
                f"{repro_command(result.target, path)}",
                flush=True,
            )


def extract_traceback(output: str) -> str:
    """Return the traceback in a process's output."""
    found = re.search(r"(?s)Traceback .*?(?=\n\n|\n==|\Z)|==\d+== ?ERROR.*?(?=\n\n)", output)
    return found[0].strip() if found else output[-1500:]


def repro_command(target: str, path: Path) -> str:
    """Return the command that reproduces an input."""
    return f"{sys.executable} -m devtools.fuzz --try={path} {target}"


def try_file(target: str, path: Path) -> None:
    """Run one input and print the result. Raises if it violates an invariant."""
    with limits():
        peak = try_measured(TARGETS[target], path.read_bytes())
    print(f"{target}: {path} is parsed or refused as it should be; {peak:,} bytes of memory at most")


def merge_corpus(names: list[str], folder: Path) -> None:
    """Add the inputs that increase coverage to the corpus in tests/."""
    for name in names:
        before = len(list(TARGETS[name].corpus.iterdir()))
        subprocess.run(
            [sys.executable, "-m", "devtools.fuzz.guided", name, "merge", str(folder / name)], cwd=ROOT, check=True,
            capture_output=True,
        )
        print(f"{name}: {len(list(TARGETS[name].corpus.iterdir())) - before} inputs more in {TARGETS[name].corpus}")


def main() -> int:
    """Run the command line and return the exit code."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--minutes", type=float, default=60)
    parser.add_argument("--jobs", type=int, default=os.cpu_count() or 1)
    parser.add_argument("--folder", type=Path, default=ROOT / ".fuzz")
    parser.add_argument("--try", type=Path, dest="file")
    parser.add_argument("--keep", action="store_true")
    parser.add_argument("--list", action="store_true")
    parser.add_argument("targets", nargs="*", metavar="TARGET")
    args = parser.parse_args()
    names = args.targets or list(TARGETS)
    if unknown := sorted(set(names) - set(TARGETS)):
        parser.error(f"no such target: {', '.join(unknown)}; there are {', '.join(TARGETS)}")
    if args.list:
        print("\n".join(TARGETS))
    elif args.file:
        try_file(names[0], args.file)
    elif args.keep:
        merge_corpus(names, args.folder.resolve())
    else:
        if not HAS_ATHERIS:
            print("atheris is not installed: blind mutations of the corpus instead, without coverage", flush=True)
        campaign = Campaign(names, args.minutes * 60, min(args.jobs, len(names)), args.folder.resolve())
        try:
            campaign.run()
        except KeyboardInterrupt:
            print("interrupted")
        total = sum(campaign.counts.values())
        print(f"{total:,} inputs so far, with those of earlier runs; {len(campaign.broken)} targets broken")
        return 1 if campaign.broken else 0
    return 0


if __name__ == "__main__":
    sys.exit(main())
