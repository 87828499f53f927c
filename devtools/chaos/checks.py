"""The checks during and after a chaos run: resource usage, self-healing, and the contents of the disks."""

import contextlib
import itertools
import json
import re
import shutil
import sqlite3
import statistics
import tempfile
import threading
import time
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any, NamedTuple

from devtools.chaos.objects import BUCKETS
from devtools.chaos.workload import Key
from devtools.chaos.world import ChaosCluster
from devtools.harness.block_copies import BlockCopy
from devtools.harness.cluster import Node, wait_until
from devtools.harness.disk_census import Disk, DiskCensus, MapCopies, catalog, count_root, count_stripes, maps_of
from devtools.harness.parity import pin_maps, replaced_maps
from p2pfs import Client, errors
from p2pfs.buckets.gateway_verbs import RowQuery
from p2pfs.formats.ipld.cid import CID
from p2pfs.formats.ipld.multihash import Multihash
from p2pfs.gateway.common.node_client import NodeClient as LedgerClient

MIB = 1024 * 1024
SAMPLE_S = 1.0
WARM_S = 15.0
"""Younger processes are not sampled, because they are still growing."""
HEAL_S = 120.0
"""Time limit for repairing damage, even while nodes go down and come back."""
END_S = 120.0
"""Time limit for the cluster to become healthy after the last fault."""
COLLECT_S = 90.0
"""Time limit for collecting all garbage after that: gc_grace plus a few audits."""
MEMORY_GROWTH = (1.3, 32 * MIB)
"""Allowed memory growth from the first third of the run to the last: a factor, plus a number of bytes."""
MAX_EXTRA_FDS = 40
"""Allowed growth in file descriptors, since connections to members open and close."""
MAX_EXTRA_GREENLETS = 10
"""Allowed growth in greenlets that serve no connection, since workers have a few short-lived ones."""
SETTLE_S = 15.0
MIN_SAMPLES = 60
PAGE_ROWS = 500

Fail = Callable[[str, str], None]


class Sample(NamedTuple):
    """One measurement of one process."""

    at_s: float
    memory: int
    descriptors: int


class ResourceMonitor:
    """Samples the memory and file descriptors of all nodes every second, in its own thread."""

    def __init__(self, world: ChaosCluster) -> None:
        self._world = world
        self._first_seen: dict[int, float] = {}
        self.samples: list[Sample] = []

    def run(self, stop: threading.Event) -> None:
        """Take samples until `stop` is set."""
        while not stop.wait(SAMPLE_S):
            for node in self._world.nodes:
                with contextlib.suppress(OSError):  # the node was just killed
                    self._sample(node)

    def _sample(self, node: Node) -> None:
        process, now = node.process, time.monotonic()
        if process is None or process.poll() is not None:
            return
        if now - self._first_seen.setdefault(process.pid, now) > WARM_S:
            self.samples.append(Sample(now, node.memory(), descriptors(node)))

    def check(self, fail: Fail) -> dict[str, float]:
        """Compare the first third of the samples with the last, and return the figures."""
        third = len(self.samples) // 3
        if len(self.samples) < MIN_SAMPLES:
            return {"samples": len(self.samples)}
        first, last = self.samples[:third], self.samples[-third:]
        memory = [statistics.median(sample.memory for sample in part) for part in (first, last)]
        files = [statistics.median(sample.descriptors for sample in part) for part in (first, last)]
        factor, slack = MEMORY_GROWTH
        if memory[1] > factor * memory[0] + slack:
            fail("memory is bounded",
                 f"median {memory[0] / MIB:.0f} MiB in the first third, {memory[1] / MIB:.0f} in the last")
        if files[1] > files[0] + MAX_EXTRA_FDS:
            fail("no descriptors leak", f"median {files[0]} in the first third of the run, {files[1]} in the last")
        return {"samples": len(self.samples), "memory_first_mib": memory[0] / MIB, "memory_last_mib": memory[1] / MIB,
                "memory_most_mib": max(sample.memory for sample in self.samples) / MIB,
                "descriptors_first": files[0], "descriptors_last": files[1]}


def descriptors(node: Node) -> int:
    """Return the number of the node's open file descriptors."""
    return len(list(Path(f"/proc/{node.process.pid}/fd").iterdir())) if node.process else 0


def greenlets(node: Node) -> int:
    """Count the greenlets that the node logs on SIGUSR1, except those of connections, which `descriptors` covers."""
    return len(re.findall(r'<(?:gevent\S*\.)?Greenlet (?!"connections/connection"|"reverse-dial/dial-)', node.dump()))


def settled_greenlets(node: Node, limit: int) -> int:
    """Count the greenlets, and again for a while if there are more than `limit`: a leak stays, running work ends."""
    deadline = time.monotonic() + SETTLE_S
    while (count := greenlets(node)) > limit and time.monotonic() < deadline:
        time.sleep(1)
    return count


class ClusterChecker:
    """Compares the expected state with the contents of the disks."""

    def __init__(
        self, world: ChaosCluster, keys: Callable[[], Iterable[Key]], fail: Fail, is_broken: Callable[[], bool]
    ) -> None:
        self._world = world
        self._is_broken = is_broken
        self._keys = keys
        self._fail = fail
        self._truth = DiskCensus()
        self._guard = threading.Lock()
        self.longest_heal_s = 0.0

    def scan_disk(self, node: Node) -> Disk:
        """Return the current contents of a node's disk."""
        with self._guard:
            return self._truth.disk(node.data_dir, node.name, disks=self._world.drives_of(node))

    def disks(self) -> list[Disk]:
        """Return the current contents of all disks."""
        return [self.scan_disk(node) for node in self._world.nodes]

    def _kept(self) -> list[Key]:
        return [key for key in list(self._keys()) if key.state == "kept"]

    def _objects(self, node: Node) -> dict[str, CID]:
        """Return the CIDs of all objects, versions and parts, by a readable name. Raises P2pfsError."""
        return {name: CID.parse(row["cid"]) for name, row in self._object_rows(node).items()}

    def _object_rows(self, node: Node) -> dict[str, dict[str, Any]]:
        objects: dict[str, dict[str, Any]] = {}
        with LedgerClient(str(node.control)) as client:
            for kind, bucket in itertools.product(("object", "version", "part"), BUCKETS):
                row_key = [kind, bucket, "", -(2**63)]
                while rows := client.ledger.rows(RowQuery(after=row_key, limit=PAGE_ROWS)).rows:
                    row_key = rows[-1][:4]
                    objects |= {str(row[:4]): json.loads(row[5]) for row in rows}
        return {name: row for name, row in objects.items() if "cid" in row}  # a delete marker has none

    def _maps(self, node: Node) -> set[CID]:
        """Return the stripe maps of all pins and objects. Raises P2pfsError."""
        if self._world.parity is None:
            return set()
        return pin_maps(node) | maps_of(row.get("coding") for row in self._object_rows(node).values())

    def _roots(self, node: Node) -> dict[str, CID]:
        """Return the CIDs of everything that must be retained. Raises P2pfsError."""
        return {key.name: CID.parse(key.cid) for key in self._kept()} | self._objects(node)

    # --- healing of damage ----------------------------------------------------------------------------

    def wait_healed(self, node: Node, damaged: list[BlockCopy]) -> None:
        """Wait until the damage to one node's disk is repaired, so that another disk may be damaged."""
        begin, scrubbed_at, left = time.monotonic(), 0.0, "its catalog"
        while time.monotonic() < begin + HEAL_S and not self._is_broken():
            if time.monotonic() > scrubbed_at + 10:
                # Scrub as an operator would; otherwise detection could take up to scrub_period.
                node.cli("--timeout=30s", "scrub", "--wait", check=False, timeout=60)
                scrubbed_at = time.monotonic()
            try:
                # This reads the node's ledger, which proves that its replica is current again.
                blocks = self._unhealed(damaged, self._roots(node).values(), self._maps(node))
            except errors.P2pfsError as error:
                left = f"its ledger ({error})"
            else:
                if not blocks and self._has_all_pins(node):
                    self.longest_heal_s = max(self.longest_heal_s, time.monotonic() - begin)
                    return
                left = f"{len(blocks)} of {len(damaged)} blocks" if blocks else "its catalog"
            time.sleep(0.5)
        if not self._is_broken():
            self._fail("damage heals by itself", f"{node.name}: {left} not within {HEAL_S:g} s")

    def _unhealed(self, damaged: list[BlockCopy], roots: Iterable[CID], maps: Iterable[CID]) -> set[Multihash]:
        """Return the damaged blocks that are still corrupt on disk, or are live and would be lost with one node."""
        disks = self.disks()
        coded = count_stripes(disks, maps)
        names = {path.name for path in damaged}
        bad = {path.name for disk in disks for path in disk.bad}
        good = {mh for disk in disks for mh in disk.blocks if sum(mh in other.blocks for other in disks) > 1}
        good |= coded.protected(nodes=1)
        corrupt = set(map(_multihash, names & bad))
        under_replicated = {mh for mh in map(_multihash, names) if mh not in good}
        live = _reachable_blocks(disks, roots) | coded.blocks if under_replicated else set()
        return corrupt | (under_replicated & live)

    def _has_all_pins(self, node: Node) -> bool:
        kept = self._kept()
        try:
            with Client(str(node.control), timeout_s=20) as client:
                known = {str(pin.cid) for pin in client.pins()}
        except errors.P2pfsError:
            return False
        # A key that was removed in the meantime need not be known.
        return all(key.cid in known or key.state != "kept" for key in kept)

    # --- the end ---------------------------------------------------------------------------------------

    def wait_healthy(self) -> float:
        """Wait until every node is healthy and its audit has caught up, and return the seconds taken."""
        begin = time.monotonic()
        try:
            wait_until(self._all_healthy, END_S, "every node says healthy")
        except TimeoutError:
            statuses = [f"{node.name}: {node.cli('status', check=False).stdout}" for node in self._world.nodes]
            self._fail("lost replicas come back by themselves", "\n".join([f"not healthy for {END_S:g} s", *statuses]))
        return time.monotonic() - begin

    def _all_healthy(self) -> bool:
        # A write is acknowledged at the quorum. Until the audits have seen it, `status` is healthy and says so.
        nodes = self._world.nodes
        try:
            for node in nodes:
                self._objects(node)  # brings its ledger up to date
                with Client(str(node.control), timeout_s=20) as client:
                    for disk in (it for it in client.disks(cluster=False) if it.failing):  # the damage was ours
                        client.accept_disk(disk.id)
        except errors.P2pfsError:
            return False
        return all(map(_is_settled, nodes))

    def check_disks(self) -> dict[str, int]:
        """Check that all retained content is fully replicated, and that no disk has a corrupt or foreign block file."""
        disks = self.disks()
        size = len(disks)
        for disk in disks:
            if disk.bad or disk.foreign:
                self._fail("no partial file under a final name", f"{disk.name}: {disk.bad + disk.foreign}")
        for name, drives in self._world.drives.items():
            if written := list(drives.mount_point.iterdir()):
                self._fail("nothing is written under an empty mount point", f"{name}: {written}")
        fewest, live = size, set[Multihash]()
        coded, parity = count_stripes(disks, self._maps(self._world.nodes[0])), self._world.parity
        # Until the next walk, a leaf may rely on the map that its pin had before it was stored again.
        replaced = count_stripes(disks, replaced_maps(self._world.nodes[0]))
        protected = self._check_stripes(coded, size) | replaced.protected(parity.parity if parity else 0)
        for name, cid in self._roots(self._world.nodes[0]).items():
            root = count_root(disks, cid)
            live |= {*root.branches, *root.leaves}
            fewest = min(fewest, root.fewest)
            if lost := set(root.lost) - coded.cut - replaced.cut:
                self._fail("nothing acknowledged is lost", f"{name} {cid}: {[mh.hex() for mh in lost]}")
            elif below := root.below(min(3, size, parity.replicas if parity else 3), size, protected):
                copies = f"leaves {sorted(root.leaves.values())}, branches {sorted(root.branches.values())}"
                self._fail("status tells the truth",
                           f"healthy, but {name} {cid} has {below} blocks with too few copies: {copies}")
        return {"kept_roots": len(self._kept()), "kept_blocks": len(live), "fewest_copies": fewest,
                "stripes": len(coded.stripes), "quarantined": sum(disk.quarantined for disk in disks)}

    def _check_stripes(self, coded: MapCopies, size: int) -> set[Multihash]:
        """Check that the maps are on all nodes, and that each stripe survives M of them. Return the stripes' blocks."""
        if rare := [mh.hex() for mh, copies in coded.map_blocks.items() if copies < size]:
            self._fail("status tells the truth", f"healthy, but some nodes lack the stripe maps {rare}")
        for stripe in coded.stripes:
            if stripe.nodes_survived < len(stripe.parity):
                places = {mh.hex(): [node for node, _ in copies] for mh, copies in stripe.places.items()}
                self._fail("status tells the truth",
                           f"healthy, but a stripe survives the loss of {stripe.nodes_survived} nodes: {places}")
        return coded.protected(nodes=1)

    def wait_collected(self) -> float:
        """Wait until no disk has an unreferenced block, and return the seconds taken."""
        begin = time.monotonic()
        try:
            wait_until(lambda: not self._garbage(), COLLECT_S, "all is collected that nothing wants")
        except TimeoutError:
            self._fail("what nothing wants is collected", f"not within {COLLECT_S:g} s: {self._garbage()[:20]}")
        return time.monotonic() - begin

    def _garbage(self) -> list[str]:
        disks, node = self.disks(), self._world.nodes[0]
        with Client(str(node.control), timeout_s=20) as client:
            live = _reachable_blocks(disks, [*(pin.cid for pin in client.pins()), *self._objects(node).values()])
        live |= count_stripes(disks, self._maps(node)).blocks
        disks = [disk for disk in disks if disk.name not in self._world.were_ahead]
        return [f"{disk.name} {path.name}" for disk in disks for mh, path in disk.blocks.items() if mh not in live]

    def check_catalogs(self) -> None:
        """With all nodes stopped, check that their catalogs are equal and have the expected records."""
        catalogs = {}
        for node in self._world.nodes:
            try:
                catalogs[node.name] = catalog(node.data_dir)
            except sqlite3.Error as error:
                self._fail("the catalog is whole", f"{node.name}: {error!r}")
        first, *others = catalogs.items()
        for name, records in others:
            if records != first[1]:
                differing = [str(record) for record in set(records.values()) ^ set(first[1].values())]
                self._fail("all catalogs are equal", f"{first[0]} and {name} differ in {differing[:10]}")
        live = {str(cid) for (cid, _), record in first[1].items() if not record.removed}
        for key in list(self._keys()):
            if key.state in ("kept", "removed") and (key.cid in live) != (key.state == "kept"):
                self._fail("acknowledged stores and removals hold", f"{key.name} {key.cid} is {key.state}, and "
                           f"{'' if key.cid in live else 'not '}pinned")

    def check_ledgers(self) -> None:
        """With all nodes stopped, check that their ledgers have the same digest and the same rows."""
        ledgers = {}
        for node in self._world.nodes:
            try:
                ledgers[node.name] = read_ledger(node.data_dir)
            except sqlite3.Error as error:
                self._fail("the ledger is intact", f"{node.name}: {error!r}")
        for (name, (digest, rows)), (other, (its_digest, its_rows)) in itertools.pairwise(ledgers.items()):
            if (digest, rows) != (its_digest, its_rows):
                self._fail("all ledgers are equal", f"{name} has the digest {digest} and {other} {its_digest}; "
                           f"rows that differ: {list(rows ^ its_rows)[:10]}")

    def check_stop(self) -> None:
        """Check that every node stops cleanly and leaves no temporary files."""
        for node in self._world.nodes:
            code = node.stop(30)
            left = self.scan_disk(node).leftovers
            if code or left:
                self._fail("a clean stop leaves nothing", f"{node.name} exited {code}, left {left}")


def _is_settled(node: Node) -> bool:
    result = node.cli("--timeout=20s", "--json", "status", check=False)
    if result.returncode:
        return False
    status = json.loads(result.stdout)
    return bool(status["audit"]["is_current"]) and not status["left_bytes"]


def read_ledger(data_dir: Path) -> tuple[str, set[tuple[object, ...]]]:
    """Return the digest and rows of a stopped node's ledger, read from a copy of its files. Raises sqlite3.Error."""
    with tempfile.TemporaryDirectory(prefix="p2pfs-chaos-") as folder:
        for path in data_dir.glob("ledger.sqlite*"):
            shutil.copy(path, folder)
        with contextlib.closing(sqlite3.connect(Path(folder) / "ledger.sqlite")) as db:
            if (verdict := db.execute("PRAGMA integrity_check").fetchone()[0]) != "ok":
                raise sqlite3.DatabaseError(verdict)
            (digest,) = db.execute("SELECT value FROM meta WHERE key = 'digest'").fetchone()
            return digest, set(db.execute("SELECT kind, bucket, key, version, seq, size, value FROM rows"))


def _reachable_blocks(disks: list[Disk], roots: Iterable[CID]) -> set[Multihash]:
    counted = [count_root(disks, cid) for cid in roots]
    return {mh for root in counted for mh in (*root.branches, *root.leaves)}


def _multihash(name: str) -> Multihash:
    prefix = b"\x1e\x20" if name.endswith(".blake3") else b"\x12\x20"
    return prefix + bytes.fromhex(name.removesuffix(".blake3"))


def check_logs(world: ChaosCluster, fail: Fail) -> None:
    """Check that no node logged a traceback."""
    for node in world.nodes:
        # Match the preceding line and all indented lines that follow.
        match = re.search(r".*\n +Traceback \(most recent call last\):.*(?:\n .*)*", node.log())
        if match:
            fail("no node trips over its own code", f"{node.name}: {match[0]}")
