"""Which replicas the disk manager moves, on real disks."""

import contextlib
from types import SimpleNamespace

import pytest

from p2pfs.config import Config
from p2pfs.core.ipld.multihash import shard_of
from p2pfs.node.repair.disk_manager import DiskManager
from p2pfs.store.disks.rebalance import Rebalancer
from tests.unit.store.disks.machine import Machine


@pytest.mark.parametrize(("has_parity", "is_indexed", "moves"), [
    (True, False, False), (True, True, True), (False, False, True),
])
def test_a_replica_stays_while_it_may_be_in_an_unknown_stripe(tmp_path, monkeypatch, has_parity, is_indexed, moves):
    machine = Machine(tmp_path, 2)
    with contextlib.closing(machine.store):
        (block,) = machine.put(1)
        (file,), token = machine.files(block), machine.store.stat_block(block).token
        machine.set_fill(monkeypatch, {machine.disk(file.parents[2]): (89, 11)})
        manager = DiskManager(
            SimpleNamespace(run=lambda call, *args: call(*args)), machine.disks, SimpleNamespace(is_draining=False),
            Config, SimpleNamespace(horizon=SimpleNamespace(known_stripes_ns=lambda: token * is_indexed)),
            SimpleNamespace(here=SimpleNamespace(has_parity=has_parity)),
        )
        manager._balance(Rebalancer(machine.disks, machine.store), [shard_of(block)])
        assert [it != file for it in machine.files(block)] == [moves]
