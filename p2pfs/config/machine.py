"""How many cores and how much memory this process may use: the machine's, or less in a container or a service."""

import contextlib
import os
from collections.abc import Iterator
from pathlib import Path

CGROUPS = Path("/sys/fs/cgroup")
OWN_CGROUPS = Path("/proc/self/cgroup")


def core_count() -> int:
    """Return the number of whole cores. It is 0 under a quota of less than one."""
    cores = len(os.sched_getaffinity(0))
    with contextlib.suppress(OSError, ValueError):  # a container's limit, unless it is "max"
        quota, period = map(int, (CGROUPS / "cpu.max").read_text().split())
        cores = min(cores, quota // period)
    return cores


def memory_bytes() -> int:
    """Return the machine's memory, or the lowest limit of this process's cgroup and its parents."""
    limits = [os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")]
    with contextlib.suppress(OSError, ValueError):
        for file in _limit_files():
            with contextlib.suppress(OSError, ValueError):  # absent, or "max"
                limits.append(int(file.read_text()))
    return min(limits)


def _limit_files() -> Iterator[Path]:
    """A container may see its own group as the root under the host's name for it, so most of these may not exist."""
    for line in os.fsdecode(OWN_CGROUPS.read_bytes()).splitlines():
        _, controllers, name = line.split(":", 2)
        group = Path(name.lstrip("/"))
        for folder in (group, *group.parents):
            if not controllers:  # version 2
                yield from (CGROUPS / folder / it for it in ("memory.max", "memory.high"))
            elif "memory" in controllers.split(","):
                yield CGROUPS / controllers / folder / "memory.limit_in_bytes"
