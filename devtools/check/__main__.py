"""Run a sample of what CI does not, which changes with the commit. What has passed on it is not run again.

Usage: check [--again | --table] [--all | STEP...]

A step that is named runs in full.

Options:
  --all    run every step in full, as before a release
  --again  forget the results of these steps first
  --table  run nothing, and print the results so far

Logs and results are in .check/COMMIT. Exit code 0: the chosen steps have passed on this commit.
"""

import collections
import contextlib
import fcntl
import hashlib
import os
import shutil
import signal
import subprocess
import sys
import time
import zlib
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path

from docopt import docopt

from devtools.check.install import CannotInstall, install
from devtools.check.outcomes import append_outcome, read_history, read_outcomes
from devtools.check.steps import STEPS, Step, sample_of
from devtools.harness.cluster import ROOT, wait_until

STOP_S = 60.0
"""How long an interrupted command may take to stop its nodes and remove its mounts."""
INTERRUPTS = signal.SIGINT, signal.SIGTERM
INSTALLING = "install"
ROW = "{:<11} {:<10} {:>7} {:>6} {:>7} {:>6}  {}"


def name_commit(root: Path) -> str:
    """Return the commit's name, followed by a digest of the uncommitted changes if there are any."""
    def git(*arguments: str) -> bytes:
        return subprocess.check_output(["git", *arguments], cwd=root)

    changes = git("diff", "--binary", "HEAD")
    for name in git("ls-files", "-z", "--others", "--exclude-standard").split(b"\0")[:-1]:
        path = root / os.fsdecode(name)
        changes += name + (path.read_bytes() if path.is_file() else b"")
    commit = git("rev-parse", "HEAD").decode()[:10]
    return f"{commit}-changed-{hashlib.sha256(changes).hexdigest()[:6]}" if changes else commit


def seed_of(commit: str) -> int:
    """Return the number that decides the samples and the random choices for a commit."""
    return zlib.crc32(commit.encode()) % 10**6


class Results:
    """What one step has done on one commit."""

    def __init__(self, step: Step, folder: Path) -> None:
        self.step, self.folder = step, folder / step.name
        self.log, self.commands = self.folder / "log", self.folder / "commands"
        self.tests, self.seconds = self.folder / "tests", self.folder / "seconds"

    def pending(self) -> list[str]:
        """Return the commands that have not passed."""
        outcomes = read_outcomes(self.commands)
        return [command for command in self.step.commands if outcomes.get(command) != "passed"]

    def verdict(self) -> str:
        """Return the word for the table."""
        if not self.pending():
            return "passed"
        if "failed" in (*read_outcomes(self.commands).values(), *read_outcomes(self.tests).values()):
            return "FAILED"
        return "unfinished" if self.folder.exists() else "not run"

    def row(self) -> str:
        """Return the step's line of the table. It counts tests, or commands if the step has no tests."""
        history = [it for it in read_history(self.tests if self.tests.exists() else self.commands)
                   if it[0] != INSTALLING]
        latest = dict(history)
        counts = collections.Counter(latest.values())
        flaky = {name for name, outcome in history if outcome == "failed" != latest[name]}
        minutes = sum(map(float, self.seconds.read_text().split())) / 60 if self.seconds.exists() else 0
        note = f"{len(flaky)} failed before passing" if flaky else ""
        return ROW.format(self.step.name, self.verdict(), f"{minutes:.1f}", counts["passed"], counts["skipped"],
                          counts["failed"], note).rstrip()

    def note(self, text: str) -> None:
        """Write a line to the terminal and to the log."""
        print(line := f"{time.strftime('%H:%M:%S')} {self.step.name}: {text}", flush=True)
        with self.log.open("a") as log:
            print(line, file=log)


def run_step(results: Results, root: Path, commit: str, lock_fd: int) -> None:
    """Install what the step needs, and run its pending commands, also after one has failed."""
    results.folder.mkdir(parents=True, exist_ok=True)
    begin = time.monotonic()
    try:
        install(results.step.needs)
        append_outcome(results.commands, INSTALLING, "passed")
        for command in results.pending():
            results.note(command)
            has_passed = run_command(command, results, root, commit, lock_fd)
            append_outcome(results.commands, command, "passed" if has_passed else "failed")
            results.note("passed" if has_passed else f"FAILED, see {results.log.relative_to(root)}")
    except CannotInstall as error:
        append_outcome(results.commands, INSTALLING, "failed")
        results.note(f"FAILED: {error}")
    finally:
        with results.seconds.open("a") as file:
            print(round(time.monotonic() - begin), file=file)
        if name_commit(root) != commit:
            for path in (results.commands, results.tests):
                path.unlink(missing_ok=True)
            sys.exit(f"the checkout changed during {results.step.name}, so that step does not count")


def run_command(command: str, results: Results, root: Path, commit: str, lock_fd: int) -> bool:
    """Return whether the command passes in time. Nothing in its process group outlives this call."""
    environment = {name: value for name, value in os.environ.items() if name != "MAKEFLAGS"} | {
        "SEED": str(seed_of(commit)), "TESTS": str(results.tests), "PYTHONUNBUFFERED": "1",
        "AWS_EC2_METADATA_DISABLED": "true",
    }
    with deferred_interrupts() as interrupts, results.log.open("ab") as log:
        # It inherits the lock, so that no second run starts beside a command whose runner was killed.
        # The trap makes the shell wait for an interrupted program to clean up.
        process = subprocess.Popen(["sh", "-c", f"trap : INT; {command}"], cwd=root, env=environment, stdout=log,
                                   stderr=log, stdin=subprocess.DEVNULL, start_new_session=True, pass_fds=[lock_fd])
        wait(lambda: process.poll() is not None or bool(interrupts), results.step.timeout_s)
        code = process.poll()
        with contextlib.suppress(ProcessLookupError):
            if code is None:
                results.note("interrupted" if interrupts else f"not done within {results.step.timeout_s:g} s")
                os.killpg(process.pid, signal.SIGINT)
                wait(lambda: process.poll() is not None, STOP_S)
            os.killpg(process.pid, signal.SIGKILL)
        process.wait()
    return code == 0


def wait(condition: Callable[[], bool], seconds: float) -> None:
    """Return once the condition holds, or after `seconds`."""
    with contextlib.suppress(TimeoutError):
        wait_until(condition, seconds, "")


@contextlib.contextmanager
def deferred_interrupts() -> Iterator[list[int]]:
    """Collect SIGINT and SIGTERM in the yielded list, and raise KeyboardInterrupt at the end if there were any."""
    received: list[int] = []
    handlers = {it: signal.signal(it, lambda number, _: received.append(number)) for it in INTERRUPTS}
    try:
        yield received
    finally:
        for number, handler in handlers.items():
            signal.signal(number, handler)
    if received:
        raise KeyboardInterrupt


def run_steps(chosen: list[Results], root: Path, commit: str, *, again: bool) -> None:
    """Run the steps that have not passed, unless another run is using this checkout."""
    (root / ".check").mkdir(exist_ok=True)
    with (root / ".check" / "lock").open("w") as lock:
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            sys.exit("another `make check`, or a command that it started, is still running in this checkout")
        for results in chosen if again else ():
            shutil.rmtree(results.folder, ignore_errors=True)
        for results in chosen:
            if results.pending():
                run_step(results, root, commit, lock.fileno())


def main(argv: Sequence[str], steps: Sequence[Step] = STEPS, root: Path = ROOT) -> int:
    """Run the chosen steps, and print the table."""
    options = docopt(f"{__doc__}\nSteps: {' '.join(step.name for step in steps)}", list(argv))
    commit = name_commit(root)
    if not options["--all"] and not options["STEP"]:
        steps = sample_of(steps, seed_of(commit))
    table = {step.name: Results(step, root / ".check" / commit) for step in steps}
    if unknown := set(options["STEP"]) - table.keys():
        sys.exit(f"no step is called {', '.join(sorted(unknown))}; there are: {' '.join(table)}")
    chosen = [table[name] for name in options["STEP"] or table]
    if not options["--table"]:
        with contextlib.suppress(KeyboardInterrupt):
            run_steps(chosen, root, commit, again=options["--again"])
    print(f"\ncommit {commit}", ROW.format("step", "result", "minutes", "passed", "skipped", "failed", "").rstrip(),
          *(results.row() for results in table.values()), sep="\n")
    return int(any(results.pending() for results in chosen))


if __name__ == "__main__":
    for number in INTERRUPTS:  # a shell starts background jobs with SIGINT ignored
        signal.signal(number, signal.default_int_handler)
    sys.exit(main(sys.argv[1:]))
