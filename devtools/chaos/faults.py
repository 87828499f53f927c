"""The faults that are injected into nodes, and their schedule, which the seed determines.

Two tracks run concurrently. The "trouble" track has transient faults: a node is killed, paused, partitioned, slowed,
filled up, given a wrong clock or deprived of its disk, and then recovers. The "damage" track destroys data on one node,
and waits for the cluster to heal before it continues, because at most `write_quorum - 1` disks may be damaged at once.
Damage that could lose acknowledged bucket changes when combined with a transient fault waits for all voters, and
excludes transient faults while it runs.
"""

import contextlib
import os
import random
import shutil
import signal
import threading
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import NamedTuple

from devtools.chaos import restores
from devtools.chaos.drives import DRIVES, erase, fill, has_drives
from devtools.chaos.fork import Forks
from devtools.chaos.world import RECOVER_S, ChaosCluster
from devtools.harness.block_copies import BlockCopy, block_copies
from devtools.harness.clocks import DAY_S
from devtools.harness.cluster import Node, wait_until
from devtools.harness.disk_census import Disk
from p2pfs import Client, errors
from p2pfs.ledger.raft.voter_selection import target_voter_count

DISK_TRANSIENT = ("disk-pull", "disk-full", "disk-hang", "disk-swap")
SINGLE_DISK = (*DISK_TRANSIENT, "disk-replace")
TRANSIENT = ("kill", "pause", "split", "oneway", "slow", "full", "clock", "jump", "readonly", "unmount")
DAMAGE = ("flip", "truncate", "vanish", "catalog", "wipe", "page", "restore", "rollback", "fork", "disk-replace")
ALL = (*TRANSIENT, *DISK_TRANSIENT, *DAMAGE)
NODE_EXCLUSIVE = (
    "kill", "pause", "full", "clock", "jump", "readonly", "unmount", "catalog", "wipe", "page", "restore", *SINGLE_DISK
)
"""Faults that must not overlap with each other on the same node."""
DETECT_S = 60.0
"""Time limit for members to learn of a failed disk."""
DISK_TIMEOUT_S = 4.0
"""The default of `[storage] disk_timeout`, which a hang must outlast."""
MAX_DAMAGED = 12
"""Maximum number of blocks that one fault damages."""
JUMP_S = 40 * DAY_S
PAGE_BYTES = 4096
BALLAST_BYTES = 64 << 20
"""A disk is shrunk to this much free space before it is filled, since writing gigabytes would outlast the fault."""


class FaultStep(NamedTuple):
    """One scheduled fault."""

    kind: str
    nodes: tuple[int, ...]
    """Indexes of the affected nodes."""
    hold_s: float
    gap_s: float
    """Pause before the next fault of the track."""
    roll: float
    """A random number from 0 to 1, for any other choice that the fault needs."""

    @property
    def is_damage(self) -> bool:
        """Whether the fault destroys data. Other faults are transient."""
        return self.kind in DAMAGE

    @property
    def is_exclusive(self) -> bool:
        """Whether the fault needs all voters, and no concurrent transient fault."""
        return self.kind in ("rollback", "fork") or (self.kind == "restore" and len(self.nodes) > 1)

    def __str__(self) -> str:
        return f"{self.kind} {','.join(chr(ord('a') + number) for number in self.nodes)} for {self.hold_s:.1f} s"


def plan(seed: int, track: Sequence[str], size: int) -> Iterator[FaultStep]:
    """Yield the endless schedule of one track for `size` nodes. It depends only on the arguments."""
    rng = random.Random(f"{seed}/{'/'.join(track)}/{size}")
    minority = max(1, (target_voter_count(size) - 1) // 2)
    max_nodes = {"kill": size, "pause": 2, "split": max(1, size // 2), "slow": size, "restore": minority}
    kinds: list[str] = []
    while track:
        kinds = kinds or rng.sample(track, len(track))  # in rounds, so that a short run covers many kinds
        kind = kinds.pop()
        limit = max_nodes.get(kind, 1)
        # Usually one node, since simultaneous failures are rarer in practice too.
        count = rng.choice((1, 1, 1, min(2, limit), limit))
        candidates = [number for number in range(size) if kind not in SINGLE_DISK or has_drives(number)]
        nodes = tuple(sorted(rng.sample(candidates, count)))
        yield FaultStep(kind, nodes, rng.uniform(1, 4) if rng.random() < 0.6 else rng.uniform(4, 12),
                   rng.uniform(5, 8), rng.random())


def tracks(seed: int, kinds: Sequence[str], size: int) -> dict[str, Iterator[FaultStep]]:
    """Return the schedules of both tracks, restricted to the given kinds of faults."""
    return {"trouble": plan(seed, [kind for kind in TRANSIENT + DISK_TRANSIENT if kind in kinds], size),
            "damage": plan(seed, [kind for kind in DAMAGE if kind in kinds], size)}


class Faults:
    """Injects faults and reverts the transient ones. `stop` is set when the run is over."""

    def __init__(self, world: ChaosCluster, stop: threading.Event, scan_disk: Callable[[Node], Disk]) -> None:
        self._world = world
        self._stop = stop
        self._scan_disk = scan_disk
        self._injectors: dict[str, Callable[[list[Node], FaultStep], None]] = {
            "kill": self._kill, "pause": self._pause, "split": self._split, "oneway": self._one_way,
            "slow": self._slow, "full": self._full, "clock": self._clock, "readonly": self._disk, "unmount": self._disk,
            "flip": self._blocks, "truncate": self._blocks, "vanish": self._blocks, "catalog": self._catalog,
            "wipe": self._wipe, "jump": self._jump, "page": self._page, "restore": self._restore,
            "rollback": self._rollback, "fork": self._fork, "disk-pull": self._pull_disk, "disk-full": self._fill_disk,
            "disk-hang": self._hang_disk, "disk-swap": self._swap_disks, "disk-replace": self._replace_disk,
        }
        self._transient_lock = threading.Lock()
        self.forks = Forks(world)
        self.damaged: list[BlockCopy] = []
        """Block files damaged since the caller last cleared this list."""

    def supported(self, kinds: Sequence[str]) -> list[str]:
        """Return the kinds of faults that this machine supports, and add a remark for each of the others."""
        world = self._world
        missing = {}
        if not world.has_netns:
            missing = dict.fromkeys(("split", "oneway", "slow"), "network namespaces")
        elif not world.has_slow_links:
            missing = {"slow": "/dev/net/tun and policy routing"}
        if not world.has_disks:
            missing |= dict.fromkeys(("readonly", "unmount", "disk-full"), "disks of their own")
        if not all(drives.can_hang for drives in world.drives.values()):
            missing["disk-hang"] = "ext4 on a loop device"
        if not world.has_clocks:
            missing |= dict.fromkeys(("clock", "jump"), "libfaketime")
        for kind in kinds:
            if kind in missing:
                world.remarks.append(f"{kind} is left out: it needs {missing[kind]}")
        return [kind for kind in kinds if kind not in missing]

    def inject(self, step: FaultStep) -> bool:
        """Run one fault to its end: a transient fault is reverted, damage remains. Returns False if the run is over."""
        nodes = [self._world.nodes[number] for number in step.nodes]
        with self._transient_lock if step.is_exclusive or not step.is_damage else contextlib.nullcontext():
            if self._stop.is_set():
                return False
            if step.is_exclusive:
                voters = self._world.await_voters()
                nodes = [voters[(step.nodes[0] + number) % len(voters)] for number in range(len(nodes))]
            with self._world.locking(nodes if step.kind in NODE_EXCLUSIVE else []), self._world.faulting(nodes):
                self._injectors[step.kind](nodes, step)
            if step.is_exclusive:
                self._world.await_voters()
        return True

    def _hold(self, step: FaultStep) -> None:
        self._stop.wait(step.hold_s)

    # --- transient faults ----------------------------------------------------------------------------

    def _kill(self, nodes: list[Node], step: FaultStep) -> None:
        for node in nodes:
            node.kill()
        self._hold(step)
        for node in nodes:
            node.start()

    def _pause(self, nodes: list[Node], step: FaultStep) -> None:
        for node in nodes:
            node.signal(signal.SIGSTOP)
        self._hold(step)
        for node in nodes:
            node.signal(signal.SIGCONT)

    def _split(self, nodes: list[Node], step: FaultStep) -> None:
        others = [node for node in self._world.nodes if node not in nodes]
        pairs = [(a, b) for a in nodes for b in others]
        with contextlib.ExitStack() as stack:
            for a, b in [*pairs, *((b, a) for a, b in pairs)]:
                stack.enter_context(self._world.cut(a, b))
            self._hold(step)

    def _one_way(self, nodes: list[Node], step: FaultStep) -> None:
        """Drop what these nodes send, to all other nodes or to one. They still receive."""
        others = [node for node in self._world.nodes if node not in nodes]
        with contextlib.ExitStack() as stack:
            for node in nodes:
                for other in others if step.roll < 0.5 else others[:1]:
                    stack.enter_context(self._world.cut(node, other))
            self._hold(step)

    def _slow(self, nodes: list[Node], step: FaultStep) -> None:
        with contextlib.ExitStack() as stack:
            for node in nodes:
                stack.enter_context(self._world.slow(node, 0.005 + 0.15 * step.roll, 0.08 * step.roll))
            self._hold(step)

    def _full(self, nodes: list[Node], step: FaultStep) -> None:
        """Fill the disk, or set max_size so that it is exceeded: half of the time, and always without private disks."""
        for node in nodes:
            if self._world.has_disks and step.roll < 0.5:
                self._world.resize_disk(node, shutil.disk_usage(node.data_dir).used + BALLAST_BYTES)
                fill(node.data_dir / "ballast")
            else:
                self._world.set_max_size(node, 1)
                node.signal(signal.SIGHUP)
        self._hold(step)
        for node in nodes:
            (node.data_dir / "ballast").unlink(missing_ok=True)
            if self._world.has_disks:
                self._world.resize_disk(node)
            self._world.set_max_size(node, 0)
            node.signal(signal.SIGHUP)

    def _clock(self, nodes: list[Node], step: FaultStep) -> None:
        """Shift the clock by up to two hours in either direction."""
        self._shift(nodes[0], (2 * step.roll - 1) * 7200, step)

    def _jump(self, nodes: list[Node], step: FaultStep) -> None:
        """Jump past all retention and lifecycle periods, or as far back. A voter first becomes the leader, which
        applies the lifecycle rules.
        """
        nodes[0].cli("--timeout=20s", "ledger", "transfer-leader", nodes[0].name, check=False)
        self._shift(nodes[0], JUMP_S if step.roll < 0.6 else -JUMP_S, step._replace(hold_s=step.hold_s + 4))

    def _shift(self, node: Node, ahead_s: float, step: FaultStep) -> None:
        clock = self._world.clocks[node.name]
        if ahead_s > 0:
            self._world.were_ahead.add(node.name)
        clock.shift(ahead_s)
        self._hold(step)
        clock.shift(0)

    def _disk(self, nodes: list[Node], step: FaultStep) -> None:
        """Make the file system read-only or unmount it under the running node, until another node reports the failure.
        """
        with contextlib.ExitStack() as stack:
            for node in nodes:
                stack.enter_context(self._world.failing_disk(node, step.kind == "unmount"))
            observer = next(node for node in self._world.nodes if node not in nodes)
            names = {node.name for node in nodes}
            wait_until(lambda: names <= diskless(observer), DETECT_S, f"{observer.name} hears of the disks of {names}")
            self._hold(step)

    # --- single disks ----------------------------------------------------------------------------------

    def _pull_disk(self, nodes: list[Node], step: FaultStep) -> None:
        """Take a disk away and bring it back. Half of the time, the node restarts without it."""
        (node,), drives, rng = nodes, self._world.drives[nodes[0].name], random.Random(step.roll)
        with drives.pulled(rng.choice(drives.paths)):
            if rng.random() < 0.5:
                node.kill()
                node.start()
            self._hold(step)

    def _fill_disk(self, nodes: list[Node], step: FaultStep) -> None:
        drives = self._world.drives[nodes[0].name]
        with drives.full(drives.drives[int(step.roll * (DRIVES - 1))]):
            self._hold(step)

    def _hang_disk(self, nodes: list[Node], step: FaultStep) -> None:
        with self._world.drives[nodes[0].name].hanging():
            self._hold(step._replace(hold_s=step.hold_s + DISK_TIMEOUT_S))

    def _swap_disks(self, nodes: list[Node], step: FaultStep) -> None:
        drives = self._world.drives[nodes[0].name]
        drives.swap(*random.Random(step.roll).sample(drives.paths, 2))

    def _replace_disk(self, nodes: list[Node], step: FaultStep) -> None:
        """Lose a disk for good, and put a blank one in its place as an operator would."""
        (node,), drives = nodes, self._world.drives[nodes[0].name]
        path = drives.paths[int(step.roll * DRIVES)]
        id = wait_until(lambda: disk_id(node, path, "ok"), DETECT_S, f"{path} works")
        with drives.pulled(path) as drive:
            wait_until(lambda: disk_id(node, path, "missing"), DETECT_S, f"{path} is missing")
            self.damaged += block_copies(drive)
            erase(drive)
            self._hold(step)
            node.cli("disk", "forget", id)
        node.signal(signal.SIGHUP)
        wait_until(lambda: disk_id(node, path, "ok"), DETECT_S, f"{path} is a new disk")

    # --- damage --------------------------------------------------------------------------------------

    def _blocks(self, nodes: list[Node], step: FaultStep) -> None:
        rng = random.Random(step.roll)
        for node in nodes:
            copies = sorted(self._scan_disk(node).blocks.values())
            for copy in rng.sample(copies, min(len(copies), rng.randint(1, MAX_DAMAGED))):
                with contextlib.suppress(FileNotFoundError):  # garbage-collected in the meantime
                    damage(copy, step.kind, rng)
                    is_cut = step.kind == "truncate"
                    self.damaged += [it for it in copies if it.path == copy.path] if is_cut else [copy]

    def _catalog(self, nodes: list[Node], step: FaultStep) -> None:
        for node in nodes:
            node.kill()
            path = node.data_dir / "catalog.sqlite"
            if step.roll < 0.3:
                path.unlink()
            else:
                with path.open("r+b") as file:
                    for page in range(0, path.stat().st_size, 4096):
                        file.seek(page)
                        file.write(random.Random(step.roll).randbytes(200))
            node.start()

    def _wipe(self, nodes: list[Node], step: FaultStep) -> None:
        """Delete the node's blocks and catalog, as if it got a new disk but kept its identity."""
        for node in nodes:
            node.kill()
            self.damaged += self._scan_disk(node).blocks.values()
            for folder in (node.data_dir, *self._world.drives_of(node)):
                shutil.rmtree(folder / "blocks")
                shutil.rmtree(folder / "packs", ignore_errors=True)
                for path in (*folder.glob("catalog*"), *folder.glob("usage*")):
                    path.unlink()
            node.start()

    def _page(self, nodes: list[Node], step: FaultStep) -> None:
        """Overwrite a page of the ledger with zeros or noise, while the node is running or stopped."""
        (node,), rng = nodes, random.Random(step.roll)
        is_down, path = rng.random() < 0.5, node.data_dir / "ledger.sqlite"
        if is_down:
            node.stop()  # stop cleanly, or the write-ahead log would replace most pages
        with contextlib.suppress(FileNotFoundError), path.open("r+b") as file:  # the file may be being replaced
            file.seek(PAGE_BYTES * rng.randrange(max(1, path.stat().st_size // PAGE_BYTES)))
            file.write(rng.choice((bytes(PAGE_BYTES), rng.randbytes(PAGE_BYTES))))
        if is_down:
            node.start()
        self._hold(step)
        node.cli("--timeout=60s", "scrub", "--wait", check=False)  # or detection may take a day

    def _restore(self, nodes: list[Node], step: FaultStep) -> None:
        """Restore data directories from a copy made just before, or during the node's previous fault of this kind."""
        copies = {node: self._world.folder / "copies" / node.name for node in nodes}
        for node, copy in copies.items():
            if step.roll < 0.5 or not copy.exists():
                restores.snapshot(node, copy)
        self._hold(step)
        for node in nodes:
            node.kill()
        self.damaged += self._scan_disk(nodes[0]).blocks.values()
        for node, copy in copies.items():
            restores.restore(node, copy, exclude=() if node is nodes[0] else restores.CONTENT)
        for node in nodes:
            node.start()

    def _rollback(self, nodes: list[Node], step: FaultStep) -> None:
        """Roll back a voter's ledger without its knowledge. The others have a leader, so nothing may be lost."""
        (node,), copy = nodes, self._world.folder / "copies" / "ledger"
        restores.snapshot(node, copy, restores.LEDGER)
        self._hold(step)
        node.kill()
        restores.roll_back_ledger(node, copy)
        for other in self._world.cluster.running():
            wait_until(partial(self._world.is_current, other), RECOVER_S, f"{other.name} goes on without {node.name}")
        node.start()

    def _fork(self, nodes: list[Node], step: FaultStep) -> None:
        with self._world.faulting(self._world.nodes):
            self.forks.inject(nodes[0], self._world.await_voters())


def diskless(observer: Node) -> set[str]:
    """Return the names of the members whose disks have failed, according to `observer`."""
    try:
        with Client(str(observer.control)) as client:
            return {peer.name for peer in client.peers() if peer.state == "no-disk"}
    except errors.P2pfsError:  # the damage track may be restarting it
        return set()


def disk_id(node: Node, path: Path, state: str) -> str:
    """Return the id of the node's disk at this path if it is in this state, and otherwise an empty string."""
    with contextlib.suppress(errors.P2pfsError), Client(str(node.control)) as client:
        return next((it.id for it in client.disks(cluster=False) if (it.path, it.state) == (str(path), state)), "")
    return ""


def damage(copy: BlockCopy, kind: str, rng: random.Random) -> None:
    """Corrupt or delete a block without the node's knowledge. Raises FileNotFoundError."""
    if len(copy.read()) < copy.size:  # its pack was cut meanwhile
        return
    if kind == "vanish":
        copy.unlink()
    elif kind == "truncate":
        copy.path.chmod(0o600)
        os.truncate(copy.path, copy.offset + rng.choice((0, copy.size // 2)))
    elif copy.size:
        copy.flip_bit(rng.randrange(copy.size))
