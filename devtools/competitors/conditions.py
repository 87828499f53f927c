"""The conditions under which all daemons of a run start: without SHA extensions, or with their CPU time profiled."""

import collections
import json
import os
import signal
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from devtools.harness.cluster import wait_until
from devtools.harness.processes import process_tree
from p2pfs.base.linux import lacks_sha_instructions

STARTUP = Path(__file__).with_name("startup")
WITHOUT_SHA = {"BENCH_WITHOUT_SHA": "1", "OPENSSL_ia32cap": ":~0x20000000", "GODEBUG": "cpu.sha=off"}
MIN_SHARE = 0.004
"""Smaller accounts are listed as one."""


class Conditions(NamedTuple):
    """The options of a run that reach the daemons through their environment."""

    masks_sha: bool = False
    is_profiled: bool = False

    @property
    def has_sha(self) -> bool:
        """Whether the daemons can use SHA extensions."""
        return not self.masks_sha and not lacks_sha_instructions()

    def environment(self, folder: Path) -> dict[str, str]:
        """Return the variables for the daemons of the system in a folder."""
        variables = {"PYTHONPATH": str(STARTUP)} if any(self) else {}
        return variables | (WITHOUT_SHA if self.masks_sha else {}) | (
            {"BENCH_PROFILE": str(folder)} if self.is_profiled else {}
        )


class Profile(NamedTuple):
    """The CPU seconds and calls of profiled processes, by greenlet and job."""

    seconds: collections.Counter[str]
    calls: collections.Counter[str]

    @classmethod
    def of(cls, pids: list[int], folder: Path) -> Profile:
        """Ask the processes and their children for their accounts so far. Raises TimeoutError."""
        profile = cls(collections.Counter(), collections.Counter())
        for pid in (it for head in pids for it in process_tree(head)):
            (path := folder / str(pid)).unlink(missing_ok=True)
            os.kill(pid, signal.SIGRTMIN)
            wait_until(path.exists, 10, "a process writes its profile")
            for name, (seconds, calls) in json.loads(path.read_text()).items():
                profile.seconds[name] += seconds
                profile.calls[name] += calls
        return profile

    def lines_since(self, before: Profile, factor: float) -> Iterator[str]:
        """Yield the seconds and calls since then, each multiplied by a factor."""
        seconds, calls = self.seconds - before.seconds, self.calls - before.calls
        for role in ("gateway", "node"):
            rest = total = seconds.pop(f"{role}: all", 0.0)
            yield f"{factor * total:8.2f} {'':>7}  {role}"
            for name, own in seconds.most_common():
                if name.startswith(role) and own >= MIN_SHARE * total:
                    rest -= own
                    yield f"{factor * own:8.2f} {factor * calls[name]:7.0f}    {name.partition(': ')[2]}"
            yield f"{factor * rest:8.2f} {'':>7}    smaller ones, waking threads, and the profiler"
