"""Measures the time, CPU and memory of a command and of the daemons that serve it, including their children."""

import contextlib
import os
import re
import select
import subprocess
import time
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import IO, NamedTuple

from devtools.harness.pidfds import open_pidfd

MIB = 1024 * 1024
POLL_MS = 10
"""The interval for sampling a command's memory. The peak misses only growth after the last sample."""


class Cost(NamedTuple):
    """What one command cost."""

    seconds: float
    cpu_s: float
    """CPU seconds of the command and all daemons."""
    daemon_mib: float
    """The highest peak resident memory of any daemon during the command."""
    client_mib: float


def run(*command: str) -> None:
    """Run a system tool. Raises RuntimeError with its stderr if it fails."""
    done = subprocess.run(command, capture_output=True, text=True, check=False, timeout=30)
    if done.returncode:
        raise RuntimeError(f"{' '.join(command)}: {done.stderr.strip()}")


def process_tree(pid: int) -> list[int]:
    """Return the PIDs of a process and its running descendants."""
    pids = [pid]
    for each in pids:
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):
            for task in Path(f"/proc/{each}/task").iterdir():
                pids.extend(int(child) for child in (task / "children").read_text().split())
    return pids


def cpu_s(pids: Iterable[int]) -> float:
    """Return the CPU seconds used so far by these processes and their descendants, including reaped ones."""
    ticks = 0
    for pid in [member for head in pids for member in process_tree(head)]:
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):
            fields = Path(f"/proc/{pid}/stat").read_text().rsplit(")", 1)[1].split()
            ticks += sum(int(field) for field in fields[11:15])
    return ticks / os.sysconf("SC_CLK_TCK")


def peak_mib(pid: int) -> float:
    """Return the sum of the peak resident memory of a process and its descendants since `reset_peak`."""
    return sum(_high_water(each) for each in process_tree(pid)) / 1024


def reset_peak(pid: int) -> None:
    """Reset the peaks that `peak_mib` reports, through clear_refs (see proc(5))."""
    for each in process_tree(pid):
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):
            Path(f"/proc/{each}/clear_refs").write_text("5")


def _high_water(pid: int) -> int:
    """Return VmHWM in KiB, or 0 if the process has exited."""
    with contextlib.suppress(FileNotFoundError, ProcessLookupError):
        match = re.search(r"VmHWM:\s*(\d+)", Path(f"/proc/{pid}/status").read_text())
        return int(match[1]) if match else 0
    return 0


def measure(command: list[str], daemons: Iterable[int] = (), out: int | IO[str] = subprocess.DEVNULL) -> Cost:
    """Run a command and return its cost, discarding its output by default. Raises RuntimeError if it fails.

    The CPU time and memory of `daemons` are attributed to the command.
    """
    ends: list[tuple[float, float]] = []

    def run() -> None:
        process = subprocess.Popen(command, stdout=out)
        peak = _watch(process.pid)
        # wait4 gives this child's own usage. Its ru_maxrss is unusable, because it starts at the parent's.
        _, status, used = os.wait4(process.pid, 0)
        ends.append((used.ru_utime + used.ru_stime, peak / 1024))
        process.returncode = os.waitstatus_to_exitcode(status)
        if process.returncode:
            raise RuntimeError(f"{' '.join(command)} exited {process.returncode}")

    cost, (spent, peak) = measure_call(run, daemons), ends[0]
    return cost._replace(cpu_s=cost.cpu_s + spent, client_mib=peak)


def measure_call(work: Callable[[], object], daemons: Iterable[int]) -> Cost:
    """Return the daemons' cost during a call. The caller's own CPU and memory are not counted."""
    pids = list(daemons)
    for pid in pids:
        reset_peak(pid)
    before = cpu_s(pids)
    begin = time.monotonic()
    work()
    seconds = time.monotonic() - begin
    return Cost(seconds, cpu_s(pids) - before, max(map(peak_mib, pids), default=0.0), 0.0)


def _watch(pid: int) -> int:
    """Wait for a child to exit, without reaping it, and return its peak memory in KiB."""
    peak = 0
    pidfd = open_pidfd(pid)
    try:
        poll = select.poll()
        poll.register(pidfd, select.POLLIN)
        while not poll.poll(POLL_MS):
            peak = max(peak, _high_water(pid))
    finally:
        os.close(pidfd)
    return peak
