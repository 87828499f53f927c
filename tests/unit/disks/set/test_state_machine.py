"""Seeded sequences of what happens to disks. With two copies and one loss at a time, no acknowledged block is lost."""

import itertools
import os
import random
import shutil

import pytest

from tests.unit.disks.set.machine import Machine

STEPS = 25
ACTIONS = (
    "put", "put", "collect", "add", "pull", "give_back", "swap", "drain", "forget", "move_some", "restart", "lose_index"
)


class Model:
    def __init__(self, folder, seed):
        self.folder, self.rng = folder, random.Random(seed)
        self.machine = Machine(folder, 3, copies=2)
        self.blocks = {}
        self.pulled = {}
        """For each empty mount point, where its disk is."""
        self.numbers = itertools.count(3)

    def working(self):
        return [path for path in self.machine.paths if self.machine.disk(path).is_writable]

    def settle(self):
        self.machine.check()
        self.machine.store.recount()
        self.machine.rebalance(self.blocks)
        assert self.machine.rebalance(self.blocks) == 0, "one pass is enough"
        for block in self.blocks:
            assert len(self.machine.copies(block)) == 2

    def put(self):
        self.blocks |= self.machine.put(3, first=3 * next(self.numbers))

    def collect(self):
        if self.blocks:
            block = self.rng.choice(sorted(self.blocks))
            token, is_renewed = self.machine.store.stat_block(block).token, self.rng.random() < 0.5
            assert self.machine.store.has(block, renew=is_renewed)
            assert self.machine.store.discard(block, token) != is_renewed
            if not is_renewed:
                del self.blocks[block]

    def add(self):
        self.machine.paths.append(path := self.folder / f"disk{next(self.numbers)}")
        path.mkdir()
        self.machine.reload()

    def pull(self):
        if len(self.working()) > 2:
            self.settle()
            path = self.rng.choice(self.working())
            self.pulled[path] = self.machine.pull(path)
            self.machine.assert_readable(self.blocks)
            self.machine.check()

    def give_back(self):
        if self.pulled:
            path, aside = self.pulled.popitem()
            if self.rng.random() < 0.5:
                self.machine.paths.remove(path)
                self.machine.paths.append(aside)
                self.machine.reload()
            else:
                aside.rename(path)
                self.machine.check()

    def swap(self):
        first, second = self.rng.sample(self.working(), 2)
        aside = self.machine.pull(first)
        second.rename(first)
        aside.rename(second)
        self.machine.check()

    def drain(self):
        if len(self.working()) > 2:
            self.machine.disks.drain(str(self.rng.choice(self.working())))

    def forget(self):
        self.settle()
        for row in self.machine.disks.statuses():
            if row.state in ("drained", "missing"):
                self.machine.disks.forget(row.id)
                (path,) = [it for it in self.machine.paths if str(it) == row.path]
                self.pulled.pop(path, None)
                self.machine.paths.remove(path)
                self.machine.reload()

    def move_some(self):
        self.machine.rebalance([block for block in self.blocks if self.rng.random() < 0.5])

    def restart(self, lost=None):
        self.machine.check()
        self.machine.store.close()
        if lost:
            shutil.rmtree(self.machine.data_dir / lost)
        paths, self.machine = self.machine.paths, Machine(self.folder, 0, copies=2)
        self.machine.paths = paths
        self.machine.reload()

    def lose_index(self):
        self.restart("index")


@pytest.mark.trouble
@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.slow) for seed in range(1, 20))])
def test_no_acknowledged_block_is_lost(tmp_path, seed):
    model = Model(tmp_path, seed)
    try:
        for action in ["put", *model.rng.choices(ACTIONS, k=STEPS)]:
            print(action)
            getattr(model, action)()
            model.machine.assert_readable(model.blocks)
            assert not any(os.listdir(path) for path in model.pulled)
        model.settle()
    finally:
        model.machine.store.close()
