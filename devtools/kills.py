"""Sends SIGKILL at random moments of stores on three nodes, and checks that acknowledged data survives.

    python -m devtools.kills [--rounds=1000] [--seed=N] [--parity=K+M] [--keep=DIR] [--json=FILE]

Each round stores a file or directory through one of three nodes (2 replicas, quorum 2). At a random moment it kills up
to three nodes, the client, or both. It restarts the nodes and checks that:

- acknowledged CIDs read back intact (the latest and a sample each round, all of them every 50 rounds);
- the store just acknowledged has two replicas on disk;
- every block file matches its name;
- a restart leaves nothing in `temp`.

With --parity there are K+M nodes, at least three. A leaf then needs two replicas, or a stripe in its pin's map that
survives the loss of any node.

The seed fixes the content, the nodes and the relative time of the kill. How far the store has got by then depends on
the machine, so a replay repeats the choices but not the exact state.

Exit codes: 0 if nothing was lost; 1 otherwise, in which case the seed and evidence are printed and the folder is kept.
"""

import argparse
import hashlib
import json
import random
import secrets
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, NamedTuple

from devtools.harness.cluster import CLI, Cluster, Node
from devtools.harness.disk_census import MIN_AGE_NS, DiskCensus, catalog, count_root, count_stripes, maps_of
from p2pfs import Client, errors
from p2pfs.formats.ipld.cid import CID
from p2pfs.formats.redundancy import Redundancy

MIB = 1024 * 1024
READABLE_S = 60.0
"""After a restart, everything that was acknowledged can be read within this time."""
COMMAND_S = 90.0
SAMPLE = 3
"""The number of older CIDs that are read in each round."""
ALL_EVERY = 50


class Violation(Exception):
    """A guarantee was violated. The message says which one, with the evidence."""


class Acked(NamedTuple):
    """An acknowledged store."""

    cid: str
    digest: str
    """The `tree_digest` of its content."""
    is_directory: bool
    number: int
    """The round that stored it, or -1 if it was stored before the first."""


def tree_digest(path: Path) -> str:
    """A digest of a file's bytes, or of the names and bytes of a tree."""
    if not path.is_dir():
        with path.open("rb") as file:
            return hashlib.file_digest(file, "sha256").hexdigest()
    hasher = hashlib.sha256()
    for entry in sorted(path.rglob("*")):
        hasher.update(f"{entry.relative_to(path)}\0{'' if entry.is_dir() else tree_digest(entry)}\n".encode())
    return hasher.hexdigest()


def make_source(generator: random.Random, path: Path) -> int:
    """Create a file of 0 to 8 MiB or, one time in six, a directory of small files. Return the total size."""
    if generator.random() < 1 / 6:
        sizes = [generator.choice((0, 100, 5000, 70_000, 400_000)) for _ in range(generator.randint(1, 12))]
        for number, size in enumerate(sizes):
            folder = path / ("sub" if number % 3 == 2 else ".")
            folder.mkdir(parents=True, exist_ok=True)
            (folder / f"{number}.bin").write_bytes(generator.randbytes(size))
        return sum(sizes)
    # Choose small files as often as large ones, because their stores spend their time in different phases.
    size = generator.randint(0, generator.choice((100_000, 2 * MIB, 8 * MIB)))
    path.write_bytes(generator.randbytes(size))
    return size


class Kills:
    """All rounds of one run."""

    def __init__(self, folder: Path, seed: int, parity: Redundancy | None = None) -> None:
        self.folder = folder
        self.random = random.Random(seed)
        self.read_choices = random.Random(seed)
        """A separate generator, because what can be read depends on timing and must not affect other choices."""
        self.cluster = Cluster(
            folder, max(3, parity.width if parity else 0), cluster__replicas="2", cluster__write_quorum="2",
            repair__sync_interval="1s", cluster__parity=str(parity or "off"),
        )
        self.acked: list[Acked] = []
        self.census = DiskCensus()
        self.start_s = 0.2
        """The measured duration of a trivial command."""
        self.store_s = 0.2
        """The estimated time to store 1 MiB, excluding startup. It is measured first, then raised slightly when a store
        is interrupted and moved towards the actual time when one finishes.
        """
        self.figures = dict.fromkeys(
            ("rounds", "acknowledged", "not_acknowledged", "killed_nodes", "killed_clients", "reads", "retried_reads",
             "wrong_bytes", "partial_files", "unreadable", "leftovers", "stripes"), 0)

    def round(self, number: int) -> None:
        """Run one store with kills, and check the invariants. Raises Violation."""
        source = self.folder / "source" / f"{number}"
        source.parent.mkdir(exist_ok=True)
        size = make_source(self.random, source)
        digest = tree_digest(source)
        through = self.random.choice(self.cluster.nodes)
        victims = self.random.sample(self.cluster.nodes, self.random.choice((0, 1, 1, 2, 3)))
        is_client_killed = not victims or self.random.random() < 0.2
        cid = self._store(through, source, size, victims, is_client_killed, self.random.random())
        self.figures["rounds"] += 1
        if cid is not None:
            self.acked.append(Acked(cid, digest, source.is_dir(), number))
            self._check_copies(cid)  # before a restarted node can repair missing replicas
        self._restart(victims)
        self._check_disks()
        self._check_reads(number)
        shutil.rmtree(source) if source.is_dir() else source.unlink()

    def store_undisturbed(self, number: int) -> None:
        """Store 1 MiB that must survive all kills. Its duration calibrates the timing of later kills."""
        source = self.folder / f"undisturbed-{number}"
        source.write_bytes(self.random.randbytes(MIB))
        begin = time.monotonic()
        [stored] = self.cluster[number].json("-q", "store", str(source))
        self.store_s = max(0.02, time.monotonic() - begin - self.start_s)
        self.acked.append(Acked(str(stored["cid"]), tree_digest(source), False, -1))
        self.figures["acknowledged"] += 1

    def _store(
        self, through: Node, source: Path, size: int, victims: list[Node], is_client_killed: bool, moment: float
    ) -> str | None:
        """Kill the victims during a store, and return the CID if it was acknowledged."""
        begin = time.monotonic()
        client = subprocess.Popen(
            [sys.executable, str(CLI), f"--node={through.control}", "--json", "-q", "store", str(source)],
            stdout=subprocess.PIPE, stderr=subprocess.PIPE,
        )
        earliest_s, weight = 0.6 * self.start_s, 0.3 + size / MIB
        try:
            client.wait(earliest_s + moment * (self.start_s + self.store_s * weight - earliest_s))
        except subprocess.TimeoutExpired:
            self.store_s = min(1.0, 1.03 * self.store_s)
        else:
            took_s = max(0.0, time.monotonic() - begin - self.start_s) / weight
            self.store_s += (took_s - self.store_s) / 8
        for node in victims:
            node.kill()
        if is_client_killed:
            client.kill()
        self.figures["killed_nodes"] += len(victims)
        self.figures["killed_clients"] += is_client_killed
        try:
            output, messages = client.communicate(timeout=COMMAND_S)
        except subprocess.TimeoutExpired:
            client.kill()
            raise Violation(f"a store did not end within {COMMAND_S:g} s") from None
        text = messages.decode(errors="replace")
        if client.returncode in (1, 2) or "Traceback" in text or '"INTERNAL"' in text:
            raise Violation(f"a store ended with {client.returncode}: {text}")
        self.figures["acknowledged" if output else "not_acknowledged"] += 1
        return str(json.loads(output)["cid"]) if output else None

    def _restart(self, victims: list[Node]) -> None:
        started_ns = time.time_ns()
        try:
            with ThreadPoolExecutor(3) as pool:
                list(pool.map(Node.start, victims))
        except RuntimeError as error:
            raise Violation(f"a node does not start after a kill: {error}") from error
        for node in victims:
            # Files that other nodes have sent since the restart are newer.
            old = [path for path in self._disk(node).leftovers if age_ns(path) < started_ns - MIN_AGE_NS]
            if old:
                self.figures["leftovers"] += len(old)
                raise Violation(f"{node.name} started and left {old}")

    def _disk(self, node: Node, **how: bool) -> Any:
        return self.census.disk(node.data_dir, node.name, **how)

    def _check_copies(self, cid: str) -> None:
        # Freeze the nodes, or a replica that is moving could be missed on both disks.
        with self.cluster.frozen():
            disks = [self._disk(node) for node in self.cluster]
            root = count_root(disks, CID.parse(cid))
            pins = [pin for node in self.cluster for pin in catalog(node.data_dir).values() if pin.cid == root.cid]
            coded = count_stripes(disks, maps_of(pin.coding for pin in pins))
        self.figures["stripes"] += len(coded.stripes)
        if below := root.below(2, 2, coded.protected(nodes=1)) + sum(it < 2 for it in coded.map_blocks.values()):
            raise Violation(f"{cid} was acknowledged, and {below} of its blocks would not survive the loss of a node")

    def _check_disks(self, rehash: bool = False) -> None:
        disks = [self._disk(node, rehash=rehash) for node in self.cluster]
        wrong = [path for disk in disks for path in disk.bad + disk.foreign]
        if wrong:
            self.figures["partial_files"] += len(wrong)
            raise Violation(f"files under a final name that are not what it says: {wrong}")

    def _check_reads(self, number: int) -> None:
        if (number + 1) % ALL_EVERY == 0:
            to_read = list(self.acked)
        else:
            to_read = self.acked[-2:] + self.read_choices.sample(self.acked, min(SAMPLE, len(self.acked)))
        # Read each through one random node, so that all nodes are covered over time.
        through = {node.name: Client(str(node.control), timeout_s=20) for node in self.cluster}
        try:
            for acked in to_read:
                self._check_read(acked, through[self.read_choices.choice(self.cluster.nodes).name])
        finally:
            for client in through.values():
                client.close()

    def _check_read(self, acked: Acked, client: Client) -> None:
        end = time.monotonic() + READABLE_S
        self.figures["reads"] += 1
        while True:
            try:
                digest = self._read(acked, client)
                break
            except errors.P2pfsError as error:
                if isinstance(error, errors.InternalError) or time.monotonic() > end:
                    self.figures["unreadable"] += 1
                    raise Violation(f"{acked} cannot be read through {client.address}: {error!r}") from error
                self.figures["retried_reads"] += 1
                time.sleep(0.2)
        if digest != acked.digest:
            self.figures["wrong_bytes"] += 1
            raise Violation(f"{acked} came back as {digest} through {client.address}")

    def _read(self, acked: Acked, client: Client) -> str:
        if not acked.is_directory:
            hasher = hashlib.sha256()
            for piece in client.read(acked.cid):
                hasher.update(piece)
            return hasher.hexdigest()
        target = self.folder / "back"
        shutil.rmtree(target, ignore_errors=True)
        client.get(acked.cid, target)
        return tree_digest(target)

    def run(self, rounds: int, report_every: int) -> None:
        """Run all rounds and a final check of everything. Raises Violation."""
        with self.cluster:
            self.start_s = min(self._command_s() for _ in range(3))
            for number in range(3):
                self.store_undisturbed(number)
            begin = time.monotonic()
            for number in range(rounds):
                self.round(number)
                if (number + 1) % report_every == 0:
                    rate = 60 * (number + 1) / (time.monotonic() - begin)
                    acknowledged = self.figures["acknowledged"]
                    print(f"  {number + 1} rounds ({rate:.0f} a minute), {acknowledged} acknowledged", flush=True)
            self._check_reads(-1)
            self._check_disks(rehash=True)

    def _command_s(self) -> float:
        begin = time.monotonic()
        self.cluster[0].cli("peers")
        return time.monotonic() - begin


def age_ns(path: Path) -> int:
    """Return the file's mtime, or the current time if it no longer exists."""
    try:
        return path.stat().st_mtime_ns
    except FileNotFoundError:
        return time.time_ns()


def main() -> int:
    """Run the test and print the result."""
    parser = argparse.ArgumentParser(
        prog="python -m devtools.kills", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=1000, help="how many (1000; about 25 a minute)")
    parser.add_argument("--seed", type=int, default=secrets.randbelow(10**6), help="repeats the choices of a run")
    parser.add_argument("--parity", type=Redundancy.parse, metavar="K+M", help="store with this erasure code")
    parser.add_argument("--keep", type=Path, metavar="DIR", help="work in this new folder, and leave it there")
    parser.add_argument("--json", type=Path, metavar="FILE", help="write the figures as JSON, too")
    args = parser.parse_args()
    # Turn SIGTERM into an exception, so that the nodes are stopped too.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(130))
    if args.keep:
        args.keep.mkdir(parents=True)
    folder = (args.keep or Path(tempfile.mkdtemp(prefix="p2pfs-kills-"))).resolve()
    print(f"kills: {args.rounds} rounds, seed {args.seed}, in {folder}", flush=True)
    kills, problem, begin = Kills(folder, args.seed, args.parity), "", time.monotonic()
    try:
        kills.run(args.rounds, report_every=25)
    except Violation as violation:
        problem = str(violation)
    seconds = time.monotonic() - begin
    for what, count in kills.figures.items():
        print(f"  {what:<18} {count:>8}")
    print(f"  {'seconds':<18} {seconds:>8.0f}")
    if args.json:
        report = {"seed": args.seed, "seconds": seconds, "problem": problem, **kills.figures}
        args.json.write_text(json.dumps(report, indent=1))
    if problem:
        again = f"python -m devtools.kills --seed={args.seed}" + (f" --parity={args.parity}" if args.parity else "")
        print(f"BROKEN in round {kills.figures['rounds']}: {problem}\n"
              f"evidence: {folder} (node-*.log, node-*/); again: {again}")
        return 1
    if not args.keep:
        shutil.rmtree(folder)
    print("all that was acknowledged is there")
    return 0


if __name__ == "__main__":
    sys.exit(main())
