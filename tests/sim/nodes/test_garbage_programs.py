"""Random programs over three nodes, in which garbage collection never deletes live data.

After each step, everything acknowledged and not removed must read back from every running node. At the end, the disks
must hold exactly the replicas of the live blocks.
"""

import collections
import contextlib
import io
import logging
import random
from dataclasses import dataclass

import gevent
import pytest

from devtools.sim.cluster import DAY_S, HOUR_S, pass_time, until
from devtools.sim.loop import LOOP, in_background
from p2pfs import errors
from p2pfs.formats.ipld import dag
from p2pfs.formats.ipld.cid import CID
from p2pfs.formats.ipld.multihash import SHA2_256, multihash
from tests.sim.nodes.clusters import PausingSource, layout, leaves, names, read, start, state

FILES = {"leaf": "", "ab": "xab", "ac": "ayc", "bca": "bcaz"}
"""The leaves that each file begins with. Some are shared."""
FOLDERS = {"folder": ("leaf", "ab"), "other": ("ac", "ab", "bca")}


@dataclass
class Pin:
    cid: CID
    content: str
    removed_at: float | None = None


class Program:
    """One node may be down."""

    def __init__(self, folder, seed):
        self.cluster, self.rng, self.pins, self.down = start(folder, [0, 0, 0]), random.Random(seed), {}, None
        self.tiles = {it: leaves(1) for it in "abcxyz"}
        self.files = {name: b"".join(map(self.tiles.get, it)) + random.randbytes(1000) for name, it in FILES.items()}
        self.folder = folder / "content"
        for name, inside in {"": FILES, **FOLDERS}.items():
            (self.folder / name).mkdir()
            for file in inside:
                (self.folder / name / file).write_bytes(self.files[file])

    def steps(self):
        """Return those that are possible now."""
        steps = [self.store, self.store_while_all_collect, self.gc, self.audit, self.outlast_grace]
        if self.names(is_live=True):
            steps += [self.remove, self.remove, self.remove_by_mistake, self.remove_and_import]
        if self.names(is_live=False):
            steps += [self.restore, self.store_collectable_blocks]
        if self.down:
            return [*steps, self.lose_the_catalog, self.restart, self.restart]
        return [*steps, self.store_while_another_dies, self.kill, self.kill_while_all_collect, self.drain_for_a_while]

    def any(self):
        return self.rng.choice(self.cluster.running)

    def names(self, is_live):
        return [name for name, pin in self.pins.items() if (pin.removed_at is None) == is_live]

    def collect_everywhere(self):
        for machine in self.cluster.running:
            machine.ask("gc")

    # --- users ---------------------------------------------------------------------------------------

    def store(self, content=None, source=None, machine=None):
        content = content or self.rng.choice([*FILES, *FOLDERS])
        name = f"{content}-{self.rng.choice('xy')}"
        stored = (machine or self.any()).ask("store", source or self.folder / content, name=name)
        assert stored.replicas >= 2
        self.pins[name] = Pin(stored.cid, content)

    def store_in_two_halves(self, machine, meanwhile, content=None):
        def pause():
            until(lambda: blocks <= {it for _, it in layout(self.cluster)}, "the leaves are placed")
            meanwhile()

        content = content or self.rng.choice(["ab", "ac", "bca"])
        data, blocks = self.files[content], {multihash(SHA2_256, self.tiles[it]) for it in FILES[content]}
        self.store(content, PausingSource(data, len(data) - 1000, pause), machine)

    def store_while_all_collect(self):
        self.store_in_two_halves(self.any(), self.collect_everywhere)

    def store_while_another_dies(self):
        machine, victim = self.rng.sample(self.cluster.machines, 2)
        with contextlib.suppress(errors.TooFewNodes):
            self.store_in_two_halves(machine, lambda: self.kill(victim))

    def store_collectable_blocks(self):
        """They have been unreferenced for longer than the grace period, and are not sent if they are still there."""
        content = self.pins[self.rng.choice(self.names(is_live=False))].content
        self.outlast_grace()
        content = content if FILES.get(content) else FOLDERS.get(content, ["ab"])[-1]
        self.store_in_two_halves(self.any(), self.collect_everywhere, content)

    def remove(self, name=None):
        name = name or self.rng.choice(self.names(is_live=True))
        self.pins[name].removed_at = LOOP.time
        assert [it.name for it in self.any().ask("remove", name)] == [name]
        return name

    def restore(self, name=None):
        pin = self.pins[name := name or self.rng.choice(self.names(is_live=False))]
        try:
            self.any().ask("restore", name)
            pin.removed_at = None
        except (errors.NotFound, errors.Unavailable):
            assert LOOP.time - pin.removed_at > DAY_S

    def remove_by_mistake(self):
        name = self.remove()
        self.collect_everywhere()
        self.restore(name)

    def remove_and_import(self):
        name, archive = self.rng.choice(self.names(is_live=True)), io.BytesIO()
        self.any().ask("export_car", name, archive)
        self.remove(name)
        self.collect_everywhere()
        assert self.any().ask("import_car", io.BytesIO(archive.getvalue()), name=name).replicas >= 2
        self.pins[name].removed_at = None

    # --- operators and failures ----------------------------------------------------------------------

    def gc(self):
        collected = self.any().ask("gc", dry_run=(dry_run := self.rng.random() < 0.5))
        assert collected.dry_run == dry_run
        assert not (collected.held_up and collected.collected_blocks)

    def audit(self):
        self.any().ask("audit", wait=True)

    def outlast_grace(self):
        pass_time(DAY_S + HOUR_S)

    def kill(self, victim=None):
        self.down = victim or self.any()
        self.down.crash()

    def kill_while_all_collect(self):
        def collect(machine):
            with contextlib.suppress(errors.Unreachable, errors.Interrupted):
                machine.ask("gc")

        running = [in_background(lambda it=it: collect(it)) for it in self.cluster]
        gevent.sleep(self.rng.uniform(0, 0.02))
        self.kill()
        for wait in running:
            wait()

    def drain_for_a_while(self):
        (machine := self.any()).ask("drain")
        self.collect_everywhere()
        machine.ask("drain", cancel=True)
        self.await_members()

    def lose_the_catalog(self):
        for part in self.down.system.path.glob(self.rng.choice(["catalog.sqlite*", "catalog.*"])):
            part.unlink()

    def restart(self):
        """Until it has caught up, its clients would see stale pins."""
        self.down.start()
        self.down = None
        self.await_members()
        until(lambda: all(names(it) == {*self.names(is_live=True)} for it in self.cluster), "all know the pins")

    def await_members(self):
        until(lambda: all(state(it, other) == "alive" for it in self.cluster for other in self.cluster), "all are up")

    # --- checks --------------------------------------------------------------------------------------

    def live(self):
        return {pin.cid: pin.content for pin in self.pins.values() if pin.removed_at is None}

    def check_readable(self):
        for machine in self.cluster.running:
            for cid, content in self.live().items():
                files = {f"{cid}/{it}": it for it in FOLDERS.get(content, ())} or {cid: content}
                assert all(read(machine, ref) == self.files[it] for ref, it in files.items()), (machine, content)

    def check_disks(self):
        if self.down:
            self.restart()
        pass_time(HOUR_S)  # surplus copies go, which renews the others: their grace period begins only then
        self.outlast_grace()
        self.cluster.settle()
        blocks = (it for cid in self.live() for it in dag.walk(lambda it: drive.read(it.multihash), cid, 0))
        drive = self.cluster[0].system
        wanted = {it.cid.multihash: 2 if it.cid.is_leaf else 3 for it in blocks}
        until(lambda: collections.Counter(it for _, it in layout(self.cluster)) == wanted, "each block has its copies")


@pytest.mark.parametrize("seed", [0, 1, *(pytest.param(it, marks=pytest.mark.slow) for it in range(2, 42))])
@pytest.mark.trouble
def test_live_data_is_never_collected(folder, seed):
    program = Program(folder, seed)
    program.store("ab")
    for _ in range(16 if seed < 2 else 30):
        step = program.rng.choice(program.steps())
        logging.getLogger("sim").info("--- %s", step.__name__)
        step()
        program.check_readable()
    program.check_disks()
