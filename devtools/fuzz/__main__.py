"""`make fuzz`: coverage-guided search for inputs that violate a parser's invariants (docs/internals/TESTING.md).

    python -m devtools.fuzz [--minutes=60] [--jobs=N] [--folder=.fuzz] [TARGET...]
    python -m devtools.fuzz --try=FILE TARGET       run one input, such as a crash that was found
    python -m devtools.fuzz --keep [TARGET...]      add found inputs that increase coverage to tests/corpus
    python -m devtools.fuzz --list                  list the targets

Without a TARGET, all are fuzzed in turn. Found inputs are kept in the folder and reused. The exit code is 1 if a target
failed; the input is saved, and that target is not fuzzed any further.
"""

import argparse
import json
import multiprocessing
import multiprocessing.connection
import os
import re
import subprocess
import sys
import time
from pathlib import Path

from devtools.fuzz import guided
from devtools.fuzz.harness import Target, limits, try_measured

ROOT = Path(__file__).resolve().parents[2]
SLICE_S = (2, 60)
"""The minimum and maximum time for which one target is fuzzed before the next one."""
INTERRUPTED = (72, 130)
"""The exit codes of libFuzzer and atheris after SIGINT."""
OVERRUN_S = 120
"""How long a process may overrun its time slice."""


class Slice:
    """A process that fuzzes one target for some seconds. It is forked, because instrumenting the code takes long."""

    def __init__(self, target: Target, seconds: int, folder: Path) -> None:
        folder.mkdir(parents=True, exist_ok=True)
        self.target, self._log, self.begin = target, folder / "log", time.monotonic()
        self.deadline = self.begin + seconds + OVERRUN_S
        self.process = multiprocessing.get_context("fork").Process(target=self._run, args=(seconds, folder))
        self.process.start()

    def _run(self, seconds: int, folder: Path) -> None:
        with self._log.open("w") as log:
            for fd in (1, 2):
                os.dup2(log.fileno(), fd)
        guided.fuzz(self.target, seconds, folder)

    def finish(self) -> tuple[int, bool]:
        """Print its result. Return the number of inputs, and whether one has broken the target."""
        self.process.join()
        name, text, code = self.target.name, self._log.read_text(errors="replace"), self.process.exitcode
        coverage, corpus = (re.findall(r"cov: (\d+) ft: \d+ corp: (\d+)/", text) or [("?", "?")])[-1]
        counts = re.findall(r"stat::number_of_executed_units: +(\d+)", text) or re.findall(r"(?m)^#(\d+)\t", text)
        crashes = re.findall(r"Test unit written to (.*/(?:crash|timeout|oom)-.+)", text)
        if code not in (0, *INTERRUPTED) and not crashes:
            raise RuntimeError(f"fuzzing {name} ended with {code}:\n{text[-3000:]}")
        inputs = int(counts[-1]) if counts else 0
        rate = inputs / (time.monotonic() - self.begin)
        print(f"{name:20} {inputs:>10,} inputs {rate:>8,.0f}/s   coverage {coverage:>5}   corpus {corpus:>5}")
        for path in map(Path, crashes):
            print(f"BROKEN: {path}\n{extract_traceback(text)}\nto see it again: {repro_command(name, path)}")
        sys.stdout.flush()
        return inputs, bool(crashes)


class Campaign:
    """Fuzzes the targets round-robin until the time is up, and each of them at least once."""

    def __init__(self, targets: list[Target], seconds: float, jobs: int, folder: Path) -> None:
        self._end = time.monotonic() + seconds
        self._slice_s = int(min(SLICE_S[1], max(SLICE_S[0], seconds * jobs / len(targets) - 1)))
        self._jobs, self._folder, self._counts_file = jobs, folder, folder / "counts.json"
        self.counts: dict[str, int] = json.loads(self._counts_file.read_text()) if self._counts_file.exists() else {}
        """The number of inputs for each target, with those of earlier runs."""
        self._queue = sorted(targets, key=lambda it: self.counts.get(it.name, 0))
        self.tried: set[str] = set()
        self.broken: list[str] = []

    def run(self) -> None:
        """Run until the time is up or every target has failed."""
        running: list[Slice] = []
        try:
            while True:
                while len(running) < self._jobs and (seconds := self._next_slice_s()):
                    target = self._queue.pop(0)
                    running.append(Slice(target, seconds, self._folder / target.name))
                if not running:
                    return
                wait_s = min(it.deadline for it in running) - time.monotonic()
                if not (ended := multiprocessing.connection.wait([it.process.sentinel for it in running], wait_s)):
                    raise TimeoutError(f"one of {', '.join(it.target.name for it in running)} hangs")
                for done in [it for it in running if it.process.sentinel in ended]:
                    running.remove(done)
                    self._record(done.target, *done.finish())
        finally:
            for it in running:
                it.process.kill()

    def _next_slice_s(self) -> int:
        if self._queue and self._queue[0].name not in self.tried:
            return self._slice_s
        return int(max(0, min(self._slice_s, self._end - time.monotonic()))) if self._queue else 0

    def _record(self, target: Target, inputs: int, is_broken: bool) -> None:
        self.tried.add(target.name)
        self.counts[target.name] = self.counts.get(target.name, 0) + inputs
        self._counts_file.write_text(json.dumps(self.counts, indent=1, sort_keys=True) + "\n")
        if is_broken:
            self.broken.append(target.name)
        else:
            self._queue.append(target)


def extract_traceback(output: str) -> str:
    """Return the traceback in a process's output."""
    found = re.search(r"(?s)Traceback .*?(?=\n\n|\n==|\Z)|==\d+== ?ERROR.*?(?=\n\n)", output)
    return found[0].strip() if found else output[-1500:]


def repro_command(target: str, path: Path) -> str:
    """Return the command that reproduces an input."""
    return f"{sys.executable} -m devtools.fuzz --try={path} {target}"


def try_file(target: Target, path: Path) -> None:
    """Run one input and print the result. Raises if it violates an invariant."""
    with limits():
        peak = try_measured(target, path.read_bytes())
    print(f"{target.name}: {path} is parsed or refused as it should be; {peak:,} bytes of memory at most")


def merge_corpus(targets: list[Target], folder: Path) -> None:
    """Add the inputs that increase coverage to the corpus in tests/."""
    for name, corpus in ((it.name, it.corpus) for it in targets):
        before = len(list(corpus.iterdir()))
        subprocess.run(
            [sys.executable, "-m", "devtools.fuzz.guided", name, str(folder / name)], cwd=ROOT, check=True,
            capture_output=True,
        )
        print(f"{name}: {len(list(corpus.iterdir())) - before} inputs more in {corpus}")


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
    known = guided.load_targets(is_instrumented=not (args.list or args.file or args.keep))
    if unknown := sorted(set(args.targets) - set(known)):
        parser.error(f"no such target: {', '.join(unknown)}; there are {', '.join(known)}")
    targets = [known[it] for it in args.targets or known]
    if args.list:
        print("\n".join(known))
    elif args.file:
        try_file(targets[0], args.file)
    elif args.keep:
        merge_corpus(targets, args.folder.resolve())
    else:
        if not guided.HAS_ATHERIS:
            print("atheris is not installed: blind mutations of the corpus instead, without coverage", flush=True)
        campaign = Campaign(targets, args.minutes * 60, min(args.jobs, len(targets)), args.folder.resolve())
        try:
            campaign.run()
        except KeyboardInterrupt:
            print("interrupted")
        print(
            f"{len(campaign.tried)} of {len(targets)} targets fuzzed, {len(campaign.broken)} broken; "
            f"{sum(campaign.counts.values()):,} inputs so far, with those of earlier runs"
        )
        return 1 if campaign.broken else 0
    return 0


if __name__ == "__main__":
    sys.exit(main())
