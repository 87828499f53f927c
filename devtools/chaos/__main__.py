"""`make chaos`: runs a workload on real nodes under seeded faults. Exits with 1 if an invariant is violated.

    python -m devtools.chaos [--nodes=7] [--minutes=3] [--seed=N] [--faults=LIST] [--parity=K+M]
                             [--loopback|--netns] [--keep=DIR]

docs/internals/TESTING.md describes each fault and each check. As root, every node gets its own network namespace and a
small disk. Otherwise all nodes use loopback, and faults that need more are skipped. The same seed, nodes and faults
give the same fault plan (--plan prints it) and the same client choices.
"""

import argparse
import itertools
import json
import secrets
import shutil
import signal
import sys
import tempfile
import threading
import time
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from devtools.chaos.checks import (
    MAX_EXTRA_GREENLETS,
    ClusterChecker,
    ResourceMonitor,
    check_logs,
    greenlets,
    settled_greenlets,
)
from devtools.chaos.faults import ALL, Faults, FaultStep, tracks
from devtools.chaos.ledger import LedgerClients
from devtools.chaos.objects import S3Workload
from devtools.chaos.workload import Key, Worker
from devtools.chaos.world import ChaosCluster, InvariantError
from p2pfs.formats.redundancy import Redundancy

WORKERS = 3
"""Number of client threads."""
SPACE_CHECK_S = 8.0
"""Nodes check every 5 s whether they have free space again."""
WARM_UP_S = 3.0
"""Time before the first fault, so that there is data to damage."""


class Chaos:
    """One chaos run. After `run`, `broken` lists the violated invariants and `report` has all figures."""

    def __init__(
        self, folder: Path, seed: int, size: int, kinds: list[str], use_netns: bool | None = None,
        parity: Redundancy | None = None,
    ) -> None:
        self.folder = folder
        self.seed = seed
        self.violations: list[tuple[str, str]] = []
        """Pairs of invariant and evidence."""
        self.report: dict[str, Any] = {}
        self._stop = threading.Event()
        self._log_file = (folder / "chaos.log").open("a", encoding="utf-8")
        self._begin = time.monotonic()
        self._size = size
        self.world = ChaosCluster(
            folder, size, use_netns=use_netns, shifts_clocks=bool({"clock", "jump"} & set(kinds)), parity=parity
        )
        self._workers = [Worker(self.world, seed, number, self.fail) for number in range(WORKERS)]
        self._ledger_clients = LedgerClients(self.world, seed, self.fail)
        self._objects = S3Workload(self.world, seed, self.fail)
        self._checker = ClusterChecker(self.world, self._keys, self.fail, lambda: bool(self.violations))
        self._faults = Faults(self.world, self._stop, self._checker.scan_disk)
        self._kinds = kinds
        self._injected: Counter[str] = Counter()

    def _keys(self) -> list[Key]:
        return [key for worker in self._workers for key in list(worker.keys)]

    def log(self, text: str) -> None:
        """Append a line with the elapsed time to chaos.log."""
        self._log_file.write(f"{time.monotonic() - self._begin:8.2f} {text}\n")
        self._log_file.flush()

    def fail(self, invariant: str, evidence: str) -> None:
        """Record a violated invariant and end the run."""
        self.log(f"BROKEN {invariant}: {evidence}")
        self.violations.append((invariant, evidence))
        self._stop.set()

    # --- the run ---------------------------------------------------------------------------------------

    def run(self, seconds: float, min_stores: int = 0) -> None:
        """Start the cluster, inject faults for `seconds`, run the final checks and fill in `report`.

        The faults go on for up to ten times as long, until `min_stores` have succeeded.
        """
        with self._log_file, self.world:
            self._begin = time.monotonic()
            self._kinds = self._faults.supported(self._kinds)
            monitor = ResourceMonitor(self.world)
            try:
                self._objects.create_buckets()
                self.report["voters"] = len(self.world.await_voters())
                idle = {node.name: greenlets(node) for node in self.world.nodes}
                self._run_faults(seconds, min_stores, monitor)
                self._final_checks(idle)
            except Exception as error:  # noqa: BLE001  # the report has to be written, this in it
                self.fail("the harness works", repr(error))
            self.report |= {
                "seed": self.seed, "nodes": self._size, "seconds": round(time.monotonic() - self._begin, 1),
                "faults": dict(self._injected), "remarks": self.world.remarks,
                "conflicts_restored": self._faults.forks.conflicts,
                "longest_damage_heal_s": round(self._checker.longest_heal_s, 1),
                "longest_unreadable_s": round(max(worker.slowest_s for worker in self._workers), 1),
                "resources": monitor.check(self.fail), "operations": self._operations(),
                "broken": [{"promise": invariant, "evidence": evidence} for invariant, evidence in self.violations],
            }
            if self.violations:
                self.world.save_evidence()

    def _run_faults(self, seconds: float, min_stores: int, monitor: ResourceMonitor) -> None:
        stop_clients = threading.Event()
        threads = [threading.Thread(target=worker.run, args=(stop_clients,)) for worker in self._workers]
        threads += [
            threading.Thread(target=monitor.run, args=(stop_clients,)), *self._ledger_clients.threads(stop_clients)
        ]
        threads += self._objects.threads(stop_clients)
        plans = tracks(self.seed, self._kinds, self._size).values()
        injectors = [threading.Thread(target=self._run_track, args=(track,)) for track in plans]
        for thread in threads + injectors:
            thread.start()
        try:
            for _ in range(10):
                if self._stop.wait(seconds) or sum(it.outcomes["store", "OK"] for it in self._workers) >= min_stores:
                    break
        finally:
            self._stop.set()
            # Clients keep running until the last fault has ended, so that stopping them cannot cause a failure.
            for thread in injectors:
                thread.join()
            stop_clients.set()
            for thread in threads:
                thread.join()

    def _run_track(self, steps: Iterator[FaultStep]) -> None:
        try:
            self._stop.wait(WARM_UP_S)
            for step in steps:
                if self._stop.is_set():
                    return
                self._step(step)
                self._stop.wait(step.gap_s)
        except InvariantError as violation:
            self.fail(*violation.args)
        except Exception as error:  # noqa: BLE001  # a node that does not start, say; the run has to end and tell it
            self.fail("nodes start again and recover after anything", repr(error))

    def _step(self, step: FaultStep) -> None:
        self.log(f"begin {step}")
        if not self._faults.inject(step):
            return
        self._injected[step.kind] += 1
        self.log(f"end   {step}")
        if step.is_damage:
            damaged, self._faults.damaged = self._faults.damaged, []
            self._checker.wait_healed(self.world.nodes[step.nodes[0]], damaged)
            self.log(f"healed {len(damaged)} blocks of {step}")

    def _final_checks(self, idle: dict[str, int]) -> None:
        """Check the invariants that must hold once all faults have ended."""
        self._ledger_clients.check()
        if self._injected["full"] or self._injected["disk-full"]:
            # Blocks that did not fit are on other nodes, so the cluster is healthy. The node fetches them after its
            # next check for free space.
            time.sleep(SPACE_CHECK_S)
        self.log("the end: waiting until all is healthy")
        self.report["heal_at_end_s"] = round(self._checker.wait_healthy(), 1)
        self.report["disks"] = self._checker.check_disks()
        for worker in self._workers:
            for key in [key for key in worker.keys if key.state == "kept"]:
                worker.check(key)
        self.log("the end: waiting for garbage collection")
        if ahead := ", ".join(sorted(self.world.were_ahead)):
            self.world.remarks.append(f"collection is not waited for at {ahead}: a clock that was ahead delays it")
        self.report["collect_at_end_s"] = round(self._checker.wait_collected(), 1)
        self.log("the end: reading all objects at all nodes")
        self._objects.kept += self._faults.forks.written
        self._objects.check()
        self.report["voters_at_end"] = len(self.world.await_voters())
        now = {node.name: settled_greenlets(node, idle[node.name] + MAX_EXTRA_GREENLETS) for node in self.world.nodes}
        self.report["greenlets"] = {name: f"{count} at first, {now[name]} at the end" for name, count in idle.items()}
        if any(now[name] > count + MAX_EXTRA_GREENLETS for name, count in idle.items()):
            self.fail("no greenlets leak", str(self.report["greenlets"]))
        self._checker.check_stop()
        self._checker.check_catalogs()
        self._checker.check_ledgers()
        check_logs(self.world, self.fail)

    def _operations(self) -> dict[str, dict[str, int]]:
        totals: dict[str, dict[str, int]] = {}
        for outcomes in (
            *(worker.outcomes for worker in self._workers),
            self._ledger_clients.outcomes,
            self._objects.outcomes,
            self._objects.racers.outcomes,
        ):
            for (operation, outcome), count in outcomes.items():
                row = totals.setdefault(operation, {})
                row[outcome] = row.get(outcome, 0) + count
        return {operation: dict(sorted(row.items())) for operation, row in sorted(totals.items())}


def format_report(report: dict[str, Any]) -> str:
    """Format the report as text."""
    lines = [f"  {key:<22} {value}" for key, value in report.items()
             if not isinstance(value, (dict, list))]
    for section in ("faults", "disks", "resources", "greenlets", "operations"):
        lines.append(f"  {section}")
        for key, value in report.get(section, {}).items():
            text = ", ".join(f"{name} {count}" for name, count in value.items()) if isinstance(value, dict) else value
            lines.append(f"    {key:<20} {f'{text:.1f}' if isinstance(text, float) else text}")
    return "\n".join([*lines, *(f"  remark: {remark}" for remark in report["remarks"])])


def parse(argv: list[str] | None = None) -> argparse.Namespace:
    """Parse the command line."""
    parser = argparse.ArgumentParser(
        prog="python -m devtools.chaos", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--nodes", type=int, default=7, help="how many (7, of which 5 vote); at least 3")
    parser.add_argument("--minutes", type=float, default=3.0, help="of faults (3); healing comes on top")
    parser.add_argument("--seed", type=int, default=secrets.randbelow(10**6), help="of the plan and of the workload")
    parser.add_argument("--faults", default=",".join(ALL), metavar="LIST", help=f"of {','.join(ALL)}; default all")
    parser.add_argument("--parity", type=Redundancy.parse, metavar="K+M", help="store with this erasure code")
    parser.add_argument("--netns", action="store_const", const=True, dest="netns", help="fail without namespaces")
    parser.add_argument("--loopback", action="store_const", const=False, dest="netns", help="use no namespaces")
    parser.add_argument("--keep", type=Path, metavar="DIR", help="work in this new folder, and leave it there")
    parser.add_argument("--plan", action="store_true", help="only show the first 20 faults of each lane")
    args = parser.parse_args(argv)
    args.faults = [kind for kind in args.faults.split(",") if kind]
    if unknown := set(args.faults) - set(ALL):
        parser.error(f"no such fault: {', '.join(sorted(unknown))}")
    if args.nodes < 3:
        parser.error("with fewer than 3 nodes nothing can be lost that is not needed")
    if args.parity and args.nodes < args.parity.width:
        parser.error(f"--parity={args.parity} needs at least {args.parity.width} nodes")
    return args


def main() -> int:
    """Run the test, print its result and return the exit code."""
    args = parse()
    if args.plan:
        for name, track in tracks(args.seed, args.faults, args.nodes).items():
            for step in itertools.islice(track, 20):
                print(f"{name}: {step}, then {step.gap_s:.1f} s")
        return 0
    # A terminated run must also remove its namespaces and disks.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(130))
    if args.keep:
        args.keep.mkdir(parents=True)
    folder = (args.keep or Path(tempfile.mkdtemp(prefix="p2pfs-chaos-"))).resolve()
    rerun = f"python -m devtools.chaos --nodes={args.nodes} --seed={args.seed} --faults={','.join(args.faults)}"
    rerun += f" --parity={args.parity}" if args.parity else ""
    print(f"chaos for {args.minutes:g} minutes in {folder}\nagain: {rerun}", flush=True)
    chaos = Chaos(folder, args.seed, args.nodes, args.faults, args.netns, args.parity)
    chaos.run(60 * args.minutes)
    (folder / "report.json").write_text(json.dumps(chaos.report, indent=1))
    print(format_report(chaos.report))
    if chaos.violations:
        for invariant, evidence in chaos.violations:
            print(f"BROKEN: {invariant}\n  {evidence}")
        print(f"evidence: {folder} (chaos.log, node-*.log, report.json)\nagain: {rerun}")
        return 1
    print("every promise held")
    if not args.keep:
        shutil.rmtree(folder)
    return 0


if __name__ == "__main__":
    sys.exit(main())
