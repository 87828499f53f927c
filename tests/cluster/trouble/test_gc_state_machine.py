"""A state machine over three real nodes, which checks that garbage collection never deletes live data.

It mixes stores (including of long-unreferenced blocks), gets, rm, restore, import, GC, audits, drains, kill -9
(including during GC), lost catalogs and restarts. After each step, everything acknowledged and not removed must read
back correctly from every running node. At the end, the disks must hold exactly the required replicas of every live
block, and nothing else.
"""

from __future__ import annotations

import contextlib
import hashlib
import os
import random
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from typing import ClassVar

import pytest
from hypothesis import HealthCheck, Phase, seed, settings
from hypothesis import strategies as st
from hypothesis.stateful import (
    RuleBasedStateMachine,
    initialize,
    invariant,
    precondition,
    rule,
    run_state_machine_as_test,
)

from devtools.harness import disk_census
from devtools.harness.cluster import Node, wait_until
from p2pfs import errors
from p2pfs.client.answers import Stored
from p2pfs.core.ipld.cid import CID
from tests.cluster.trouble.gc_fixtures import (
    FILES,
    FOLDERS,
    GRACE_S,
    REPLICAS,
    PausingSource,
    SharedCluster,
    client,
    contents,
    file_bytes,
    tile_bytes,
    write_content,
)

TIMEOUT_S = 60.0
"""Timeout for conditions that the cluster must reach on its own."""
SEED = "P2PFS_TEST_SEED"
"""Environment variable that sets the seed of the slow test, to reproduce a run."""


@dataclass
class ModelPin:
    """The model's state for a name that has been stored."""

    cid: CID
    content: str
    is_live: bool
    removed_at: float = 0.0
    """When its removal was requested, on the monotonic clock."""


CONTENT = st.sampled_from([*FILES, *FOLDERS])
ALIAS = st.sampled_from(["x", "y"])
NUMBER = st.integers(0, 11)
"""Selects a node or a pin, modulo their number."""


class GcMachine(RuleBasedStateMachine):
    """Models the pins by name on three nodes, of which one may be down."""

    bench: ClassVar[SharedCluster]

    @initialize()
    def begin(self) -> None:
        with self.guarded():
            self.cluster = self.bench.cluster()
            folder = self.bench.new_folder()
            self.salt = folder.name
            self.paths = write_content(folder, self.salt)
            self.pins: dict[str, ModelPin] = {}
            self.down: Node | None = None
            self.is_old = False
        self.store("ab", "x", 0)

    @contextlib.contextmanager
    def guarded(self) -> Iterator[None]:
        """Discard the cluster if the body fails, because its state is then unknown."""
        try:
            yield
        except BaseException:
            self.bench.close()
            self.is_broken = True
            raise

    is_broken = False

    def node(self, number: int) -> Node:
        running = self.cluster.running()
        return running[number % len(running)]

    def name_of(self, number: int, *, is_live: bool) -> str:
        names = sorted(name for name, pin in self.pins.items() if pin.is_live == is_live)
        return names[number % len(names)]

    def has_live(self) -> bool:
        return any(pin.is_live for pin in self.pins.values())

    def has_removed(self) -> bool:
        return any(not pin.is_live for pin in self.pins.values())

    # --- user operations -----------------------------------------------------------------------------

    @rule(content=CONTENT, alias=ALIAS, number=NUMBER)
    def store(self, content: str, alias: str, number: int) -> None:
        with self.guarded(), client(self.node(number)) as user:
            stored = user.store(self.paths[content], name=f"{self.salt}-{content}-{alias}")
            assert stored.replicas >= REPLICAS
            self.record(stored, content)

    @rule(content=st.sampled_from(["ab", "ac", "bca"]), alias=ALIAS, number=NUMBER)
    def store_while_all_collect(self, content: str, alias: str, number: int) -> None:
        """Run GC on all nodes after the tiles are stored, but before the store ends and creates its pin."""
        with self.guarded():
            stored = self.store_in_two_halves(content, alias, self.node(number), self.collect_everywhere)
            assert stored.replicas >= REPLICAS
            self.record(stored, content)

    @precondition(lambda self: self.down is None)
    @rule(content=st.sampled_from(["ab", "ac", "bca"]), alias=ALIAS, number=NUMBER, distance=st.integers(1, 2))
    def store_while_another_node_dies(self, content: str, alias: str, number: int, distance: int) -> None:
        """Kill another node once the tiles are stored. The store may fail, and then guarantees nothing."""
        victim = self.cluster[(number + distance) % 3]

        def meanwhile() -> None:
            self.down = victim
            victim.kill()

        with self.guarded(), contextlib.suppress(errors.TooFewNodes):
            self.record(self.store_in_two_halves(content, alias, self.cluster[number % 3], meanwhile), content)

    def store_in_two_halves(self, content: str, alias: str, node: Node, meanwhile: Callable[[], None]) -> Stored:
        """Send the tiles, call `meanwhile` once they are on disk, and then send the rest."""
        tiles = [hashlib.sha256(tile_bytes(self.salt, tile)).hexdigest() for tile in FILES[content]]

        def are_placed() -> bool:
            disks = [node.data_dir / "blocks" for node in self.cluster.running()]
            return all(any((disk / tile[:3] / tile).exists() for disk in disks) for tile in tiles)

        def pause() -> None:
            wait_until(are_placed, TIMEOUT_S, "the tiles are placed")
            meanwhile()

        with client(node) as user:
            source = PausingSource(file_bytes(self.salt, content), pause)
            return user.store(source, name=f"{self.salt}-{content}-{alias}")  # type: ignore[arg-type]

    @precondition(has_removed)
    @rule(pick=NUMBER, number=NUMBER)
    def store_collectable_blocks(self, pick: int, number: int) -> None:
        """Store blocks that have been unreferenced for longer than the grace period, and so need not be sent."""
        pin = self.pins[self.name_of(pick, is_live=False)]
        end = pin.removed_at + 1.1 * GRACE_S
        wait_until(lambda: time.monotonic() > end, TIMEOUT_S, "the grace is over")
        content = pin.content if FILES.get(pin.content) else FOLDERS.get(pin.content, ("ab",))[-1]
        self.store_while_all_collect(content=content, alias="x", number=number)

    def record(self, stored: Stored, content: str) -> None:
        self.pins[stored.name] = ModelPin(stored.cid, content, True)
        self.is_old = False

    def collect_everywhere(self) -> None:
        for node in self.cluster.running():
            with client(node) as user:
                user.gc()

    @precondition(has_live)
    @rule(pick=NUMBER, number=NUMBER)
    def get(self, pick: int, number: int) -> None:
        name, node = self.name_of(pick, is_live=True), self.node(number)
        with self.guarded(), client(node) as user:
            target = self.paths["leaf"].parent / "back" / str(time.monotonic_ns())
            target.parent.mkdir(exist_ok=True)
            user.get(name, target)
            assert contents(target) == contents(self.paths[self.pins[name].content])

    @precondition(has_live)
    @rule(pick=NUMBER, number=NUMBER)
    def rm(self, pick: int, number: int) -> None:
        name = self.name_of(pick, is_live=True)
        with self.guarded(), client(self.node(number)) as user:
            pin = self.pins[name]
            pin.removed_at = time.monotonic()
            pin.is_live = self.is_old = False
            assert [row.name for row in user.remove(name)] == [name]

    @precondition(has_removed)
    @rule(pick=NUMBER, number=NUMBER)
    def restore(self, pick: int, number: int) -> None:
        """A restore must succeed within the grace period. Later it may succeed, and the pin is then live again."""
        name = self.name_of(pick, is_live=False)
        with self.guarded(), client(self.node(number)) as user:
            pin = self.pins[name]
            try:
                user.restore(name)
                pin.is_live = True
            except errors.NotFound:
                assert time.monotonic() - pin.removed_at > GRACE_S, f"{name} was not kept for {GRACE_S:g} s"

    @precondition(has_live)
    @rule(pick=NUMBER, number=NUMBER, other=NUMBER)
    def rm_by_mistake(self, pick: int, number: int, other: int) -> None:
        """A removal can be undone on any node, even after all nodes have run GC."""
        name = self.name_of(pick, is_live=True)
        with self.guarded():
            begin = time.monotonic()
            with client(self.node(number)) as user:
                user.remove(name)
            self.collect_everywhere()
            with client(self.node(other)) as user:
                try:
                    user.restore(name)
                except errors.NotFound:
                    assert time.monotonic() - begin > GRACE_S, f"{name} was not kept for {GRACE_S:g} s"
                    self.pins[name].is_live = False
                    self.pins[name].removed_at = begin

    @precondition(has_live)
    @rule(pick=NUMBER, number=NUMBER, other=NUMBER)
    def rm_and_import(self, pick: int, number: int, other: int) -> None:
        """Export and remove a pin, run GC on all nodes, and import it over whatever blocks remain."""
        name = self.name_of(pick, is_live=True)
        archive = self.paths["leaf"].parent / f"{time.monotonic_ns()}.car"
        with self.guarded():
            with client(self.node(number)) as user:
                user.export_car(name, archive)
                user.remove(name)
            self.collect_everywhere()
            with client(self.node(other)) as user:
                assert user.import_car(archive, name=name).replicas >= REPLICAS
            self.is_old = False

    # --- operator actions and node failures ----------------------------------------------------------

    @rule(number=NUMBER, dry_run=st.booleans())
    def gc(self, number: int, dry_run: bool) -> None:
        with self.guarded(), client(self.node(number)) as user:
            collected = user.gc(dry_run=dry_run)
            assert collected.dry_run == dry_run
            if self.down is not None:
                assert collected.held_up, f"collected while {self.down.name} was away"
                assert collected.collected_blocks == 0

    @rule(number=NUMBER)
    def audit(self, number: int) -> None:
        with self.guarded(), client(self.node(number)) as user:
            user.audit(wait=True)

    @precondition(lambda self: not self.is_old)
    @rule()
    def outlast_grace(self) -> None:
        """Wait until all blocks stored so far are older than the grace period, unless they are renewed."""
        self.is_old = True
        end = time.monotonic() + GRACE_S
        wait_until(lambda: time.monotonic() > end, TIMEOUT_S, "the grace is over")

    @precondition(lambda self: self.down is None)
    @rule(number=NUMBER)
    def kill(self, number: int) -> None:
        with self.guarded():
            self.down = self.node(number)
            self.down.kill()

    @precondition(lambda self: self.down is None)
    @rule(number=NUMBER)
    def kill_while_all_collect(self, number: int) -> None:
        def collect(node: Node) -> None:
            with contextlib.suppress(errors.Unreachable, errors.Interrupted), client(node) as user:
                user.gc()

        with self.guarded(), ThreadPoolExecutor() as threads:
            running = [threads.submit(collect, node) for node in self.cluster]
            self.down = self.node(number)
            self.down.kill()
            for one in running:
                one.result()

    @precondition(lambda self: self.down is None)
    @rule(number=NUMBER)
    def drain_for_a_while(self, number: int) -> None:
        """Start a drain, run GC on all nodes while the blocks are moving, and cancel the drain."""
        with self.guarded(), client(self.node(number)) as user:
            user.drain()
            self.collect_everywhere()
            user.drain(cancel=True)
            incarnation = next(row.incarnation for row in user.peers() if row.self)
            for node in self.cluster:  # another drain may start only once all nodes know of the cancellation
                wait_until(lambda node=node: incarnation in self.incarnations(node), TIMEOUT_S, f"{node.name} knows")

    def incarnations(self, node: Node) -> list[int]:
        with client(node) as user:
            return [row.incarnation for row in user.peers()]

    @precondition(lambda self: self.down is not None)
    @rule(has_journal=st.booleans())
    def lose_the_catalog(self, has_journal: bool) -> None:
        """Delete the catalog of the node that is down."""
        assert self.down is not None
        for part in self.down.data_dir.glob("catalog.sqlite*" if has_journal else "catalog.*"):
            part.unlink()

    @precondition(lambda self: self.down is not None)
    @rule()
    def restart(self) -> None:
        """Restart the node, and wait until it has caught up: before that, its clients would see stale pins."""
        with self.guarded():
            assert self.down is not None
            self.down.start()
            self.down = None
            self.cluster.wait_alive()
            live = {name for name, pin in self.pins.items() if pin.is_live}
            for node in self.cluster:
                wait_until(lambda node=node: self.names(node) == live, TIMEOUT_S, f"{node.name} knows {live}")

    def names(self, node: Node) -> set[str]:
        with client(node) as user:
            return {row.name for row in user.pins() if row.name.startswith(f"{self.salt}-")}

    # --- invariants ----------------------------------------------------------------------------------

    @invariant()
    def pinned_content_is_readable(self) -> None:
        live = {pin.cid: pin.content for pin in self.pins.values() if pin.is_live}
        with self.guarded():
            for node in self.cluster.running():
                with client(node) as user:
                    for cid, content in live.items():
                        for path, data in contents(self.paths[content]).items():
                            ref = f"{cid}/{path}" if path else str(cid)
                            assert b"".join(user.read(ref)) == data, f"{content}/{path} from {node.name}"

    def teardown(self) -> None:
        if self.is_broken or not hasattr(self, "down"):
            return
        if self.down is not None:
            self.restart()
        with self.guarded():
            # This waits for anti-entropy between the catalogs, and for the grace period of the last removal.
            wait_until(self.is_settled, TIMEOUT_S, "each live block has its copies, and nothing else is on the disks")
            for node in self.cluster:
                with client(node) as user:
                    wait_until(lambda user=user: user.status().verdict == "healthy", TIMEOUT_S, "all say so")
            with client(self.cluster[0]) as user:
                for name, pin in self.pins.items():
                    if pin.is_live:
                        user.remove(name)

    def is_settled(self) -> bool:
        """Audit and collect on all nodes, then report whether the disks hold exactly the required replicas."""
        for node in self.cluster:
            with client(node) as user:
                user.audit(wait=True)
                user.gc()
        disks = [disk_census.DiskCensus().disk(node.data_dir) for node in self.cluster]
        roots = [disk_census.count_root(disks, pin.cid) for pin in self.pins.values() if pin.is_live]
        assert not any(disk.bad or disk.foreign for disk in disks)
        assert not any(root.lost for root in roots)
        is_replicated = all(
            set(root.leaves.values()) <= {REPLICAS} and set(root.branches.values()) <= {len(disks)} for root in roots
        )
        live_blocks = {block for root in roots for block in (*root.leaves, *root.branches)}
        return is_replicated and {block for disk in disks for block in disk.blocks} == live_blocks


@pytest.fixture
def bench(tmp_path: Path) -> Iterator[SharedCluster]:
    bench = GcMachine.bench = SharedCluster(tmp_path)
    yield bench
    bench.close()


COMMON = settings(
    database=None, phases=[Phase.generate], suppress_health_check=list(HealthCheck), print_blob=False
)
"""Shrinking is disabled, because runs with real nodes and clocks are not reproducible enough for it."""


FEW, FEW_SEED = 2, 1


@pytest.mark.usefixtures("bench")
def test_a_few_programs() -> None:
    few = settings(COMMON, max_examples=FEW, stateful_step_count=16)
    run_state_machine_as_test(seed(FEW_SEED)(GcMachine), settings=few)


@pytest.mark.slow
@pytest.mark.timeout(3600)  # a program takes about 50 s on two slow, busy cores
@pytest.mark.usefixtures("bench")
def test_many_programs() -> None:
    number = int(os.environ.get(SEED) or random.randrange(1 << 32))
    print(f"{SEED}={number}")
    many = settings(COMMON, max_examples=40, stateful_step_count=30)
    run_state_machine_as_test(seed(number)(GcMachine), settings=many)
