"""Runs a function in a simulation, which is a process of its own, and reports how that ended."""

import collections
import faulthandler
import json
import logging
import os
import shutil
import signal
import sys
import tempfile
import time
import traceback
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple, NoReturn

import gevent

from devtools.sim import edges, machines
from devtools.sim.loop import LOOP

HASH_SEED = "0"
"""The value of PYTHONHASHSEED, on which the order of sets depends."""
MAX_CPU_S = 240
LOG_LINES = 60
MEMORY = "/dev/shm"

_exit = os._exit


class Outcome(NamedTuple):
    """How a run ended."""

    check: str
    """The check that failed, or empty."""
    evidence: str
    log: str
    """The last lines before a failure."""
    trace: int
    """A hash of the times of all events."""
    virtual_s: float
    cpu_s: float


class _Log(logging.Handler):
    """Collects the lines of all processes. A traceback ends the run."""

    def __init__(self, is_printed: bool) -> None:
        super().__init__()
        self.lines: collections.deque[str] = collections.deque(maxlen=LOG_LINES)
        self._is_printed = is_printed

    def emit(self, record: logging.LogRecord) -> None:
        self.lines.append(line := f"{LOOP.time:11.4f} {LOOP.process.name:<8} {self.format(record)}")
        if self._is_printed:
            print(line, file=sys.__stdout__, flush=True)
        if record.exc_info:
            fail("logs", line)


_finish: Callable[[str, str], NoReturn]


def fail(check: str, evidence: str) -> NoReturn:
    """End the run at once. Any greenlet of any process may call this, and no handler of the product sees it."""
    _finish(check, evidence)


def fix_hash_seed() -> None:
    """Start this program again, unless its hashes are those that a seed needs."""
    if os.environ.get("PYTHONHASHSEED") != HASH_SEED:
        os.execve(sys.executable, sys.orig_argv, os.environ | {"PYTHONHASHSEED": HASH_SEED})


class Run:
    """A simulation that has begun. `scenario` gets an empty directory."""

    def __init__(self, scenario: Callable[[Path], object], seed: int, is_logged: bool = False) -> None:
        edges.import_product()
        self.seed = seed
        self._folder = Path(tempfile.mkdtemp(prefix="p2pfs-sim-", dir=MEMORY if os.access(MEMORY, os.W_OK) else None))
        self._result, write_fd = os.pipe()
        sys.stdout.flush()
        if not (pid := os.fork()):
            try:
                self._simulate(scenario, write_fd, is_logged)
            finally:
                _exit(1)
        self._pid = pid
        os.close(write_fd)

    def _simulate(self, scenario: Callable[[Path], object], result_fd: int, is_logged: bool) -> None:
        def finish(check: str, evidence: str) -> NoReturn:
            log = "\n".join(handler.lines) if check else ""
            with open(result_fd, "w") as file:
                json.dump(Outcome(check, evidence, log, LOOP.trace, LOOP.time - begin, time.process_time()), file)
            _exit(0)

        global _finish
        _finish, begin, handler = finish, LOOP.time, _Log(is_logged)
        faulthandler.register(signal.SIGPROF, sys.__stderr__, chain=True)
        signal.setitimer(signal.ITIMER_PROF, MAX_CPU_S)
        edges.install(self.seed)
        machines.install()
        logging.root.handlers[:] = [handler]
        logging.root.setLevel(logging.INFO)
        gevent.get_hub().handle_error = lambda _, *error: fail("error", "".join(traceback.format_exception(*error)))
        try:
            scenario(self._folder)
        except BaseException as error:  # noqa: BLE001  # also a failure that pytest raises
            *_, (frame, _) = traceback.walk_tb(error.__traceback__)
            values = (f"  {name} = {value!r:.600}\n" for name, value in frame.f_locals.items())
            fail("error", "".join([traceback.format_exc(), *values]))
        fail("", "")

    def fileno(self) -> int:
        """Return a descriptor that is readable when the run ends."""
        return self._result

    def wait(self) -> Outcome:
        """Wait for the end, and remove the files."""
        try:
            with open(self._result, "rb", closefd=False) as file:
                text = file.read()
        finally:
            status = self.close()
        return Outcome(*json.loads(text)) if text else Outcome("ends", f"its wait status is {status}", "", 0, 0, 0)

    def close(self) -> int:
        """End the run, remove its files, and return its wait status."""
        os.kill(self._pid, signal.SIGKILL)  # it is not reaped yet, so its id cannot have been reused
        _, status = os.waitpid(self._pid, 0)
        os.close(self._result)
        shutil.rmtree(self._folder)
        return status
