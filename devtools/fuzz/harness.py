"""Defines a fuzz target and runs one input, enforcing the invariants of every parser of untrusted bytes."""

import resource
import signal
import time
import tracemalloc
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from types import FrameType
from typing import Any, NamedTuple

from p2pfs.errors import P2pfsError

CORPUS = Path(__file__).resolve().parents[2] / "tests" / "corpus"
"""The corpus has one directory per target and one file per input."""
TIME_S, TIME_S_PER_BYTE = 6.0, 30e-6
"""The CPU time limit per input: far above normal, and far below what a quadratic parser needs for a long input."""
MEMORY_BYTES, MEMORY_PER_BYTE = 5 * 1024 * 1024, 80
"""The peak memory limit per input. An announced body gets its buffer, up to 2 MiB, before it arrives. Lists of small
numbers and JSON cost about 60 bytes per input byte in CPython.
"""
TRACING_SLOWDOWN = 20
"""Tracing memory makes some parsers this much slower, so their time is checked in a run of its own."""
HEADROOM_BYTES = 512 * 1024 * 1024
"""How much a fuzzing process may grow in total. Beyond that, allocations fail and MemoryError is reported."""


class Target(NamedTuple):
    """One parser of untrusted bytes."""

    name: str
    """Also the name of its corpus directory."""
    parse: Callable[[bytes], Any]
    """Returns a value, or raises one of `allowed`."""
    allowed: tuple[type[P2pfsError], ...]
    check: Callable[[Any], object] = lambda value: None
    """Checks invariants of a value, such as that it round-trips. Raises AssertionError."""
    words: tuple[str, ...] = ()
    """The fuzzer's dictionary of tokens, in Latin-1."""
    max_bytes: int = 4096
    """The longest input that the fuzzer generates."""
    limit_bytes: int = 1024 * 1024
    """The longest input that can reach the parser. `make test` tries some that are longer than `max_bytes`."""

    @property
    def corpus(self) -> Path:
        """The target's corpus directory."""
        return CORPUS / self.name

    def seeds(self) -> list[bytes]:
        """Return the corpus inputs, ordered by file name."""
        return [path.read_bytes() for path in sorted(self.corpus.iterdir())]


class _CurrentRun:
    """The state of the input that is running."""

    deadline = float("inf")
    """The deadline, in CPU time of the process."""


class TooSlow(BaseException):
    """An input took more CPU time than its length allows."""


class TooMuchMemory(BaseException):
    """An input took more memory than its length allows."""


def try_input(target: Target, data: bytes, slowdown: float = 1) -> bool:
    """Return True if parsed, False after an allowed error. Other errors propagate, and TooSlow within `limits`."""
    _CurrentRun.deadline = time.process_time() + slowdown * (TIME_S + len(data) * TIME_S_PER_BYTE)
    try:
        value = target.parse(data)
    except target.allowed:
        return False
    target.check(value)
    return True


def try_measured(target: Target, data: bytes) -> int:
    """Run one input and return the additional memory that it used at its peak. Also raises TooMuchMemory."""
    tracemalloc.start()
    try:
        before = tracemalloc.get_traced_memory()[0]
        try_input(target, data, TRACING_SLOWDOWN)
        peak = tracemalloc.get_traced_memory()[1] - before
    finally:
        tracemalloc.stop()
    if peak > MEMORY_BYTES + MEMORY_PER_BYTE * len(data):
        raise TooMuchMemory(f"{target.name}: {peak} bytes of memory for an input of {len(data)} bytes")
    try_input(target, data)
    return peak


@contextmanager
def limits(seconds: float = 0.25) -> Iterator[None]:
    """Interrupt inputs that run too long, checking every `seconds` of CPU time. Main thread only."""
    def check_deadline(number: int, frame: FrameType | None) -> None:
        if time.process_time() > _CurrentRun.deadline:
            _CurrentRun.deadline = float("inf")
            raise TooSlow("too much CPU time for an input of this length")

    before = signal.signal(signal.SIGVTALRM, check_deadline)
    signal.setitimer(signal.ITIMER_VIRTUAL, seconds, seconds)
    try:
        yield
    finally:
        signal.setitimer(signal.ITIMER_VIRTUAL, 0)
        signal.signal(signal.SIGVTALRM, before)
        _CurrentRun.deadline = float("inf")


def limit_memory() -> None:
    """Limit further growth of this process to HEADROOM_BYTES."""
    fields = Path("/proc/self/status").read_text(encoding="ascii").split()
    used_bytes = int(fields[fields.index("VmData:") + 1]) * 1024
    resource.setrlimit(resource.RLIMIT_DATA, (used_bytes + HEADROOM_BYTES, resource.RLIM_INFINITY))
