"""What objects of each size cost on the disks: space, files and bytes written."""

import contextlib
import os
import re
import time
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from devtools.bench.machine import taken_bytes
from devtools.competitors.base import BUCKET, Competitor
from devtools.harness.processes import MIB, process_tree

JOB = "footprint"
SIZES_KIB = (1, 16, 256, 1024, 1200, 2048, 4096)
MAX_OBJECTS, MAX_BYTES = 500, 48 * MIB
SETTLE_S = 3.0


class Footprint(NamedTuple):
    """The cost of one object, in bytes and files."""

    space: float
    metadata: float
    files: float
    written: float


def footprints(system: Competitor) -> Iterator[tuple[int, Footprint]]:
    """Store new objects of each size, one at a time. Yields the size in KiB and the cost. Raises RuntimeError."""
    for number in range(20):  # the first small objects create logs, packs and reserves
        _put(system, f"first/{number}", 1024)
    before = _totals(system)
    for kib in SIZES_KIB:
        for number in range(count := min(MAX_OBJECTS, MAX_BYTES // 1024 // kib)):
            _put(system, f"{kib}k/{number}", kib * 1024)
        after = _totals(system)
        yield kib, Footprint(*((new - old) / count for old, new in zip(before, after, strict=True)))
        before = after


def _put(system: Competitor, key: str, size: int) -> None:
    if (status := system.request("PUT", f"{BUCKET}/{key}", os.urandom(size)).status) != 200:
        raise RuntimeError(f"status {status} for {key}")


def _totals(system: Competitor) -> Footprint:
    time.sleep(SETTLE_S)
    os.sync()
    space = metadata = files = 0
    for path in filter(Path.is_file, system.folder.rglob("*")):
        with contextlib.suppress(FileNotFoundError):
            if re.search(system.content_files, str(path.relative_to(system.folder))):
                space, files = space + taken_bytes(path), files + 1
            elif path.suffix != ".log" or path.parent != system.folder:
                metadata += taken_bytes(path)
    counters = [Path(f"/proc/{pid}/io").read_text().split() for it in system.pids() for pid in process_tree(it)]
    return Footprint(space, metadata, files, sum(int(it[it.index("write_bytes:") + 1]) for it in counters))
