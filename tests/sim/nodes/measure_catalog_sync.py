"""Prints the CPU time of both ends to fill an empty catalog, by snapshot and by anti-entropy, in the simulation.

Usage: python -m tests.sim.nodes.measure_catalog_sync PINS
"""

import sys
import time

from devtools.sim.histories import start_cluster
from devtools.sim.runner import Run
from p2pfs.catalog import initial_sync
from tests.sim.nodes.catalogs import catalog_of, compare, record


def measure(folder):
    source, *others = start_cluster(folder, 3, 1)
    pins = [record(f"some/folder/of-files/file-{it:07}.bin", content=b"%32d" % it) for it in range(int(sys.argv[1]))]
    catalog_of(source).load(pins)
    for machine, method, least in zip(others, ("snapshot", "anti-entropy"), (1, len(pins) + 1), strict=True):
        machine.engine.catalog._on_change, initial_sync.MIN_RECORDS = len, least  # no audit follows
        begin = time.process_time()
        assert not compare(machine, source) and catalog_of(machine).digests() == catalog_of(source).digests()
        sys.stderr.write(f"{method}: {time.process_time() - begin:.1f} s\n")


if __name__ == "__main__":
    sys.exit(Run(measure, 0).wait().evidence or 0)
