"""`data_dir` alone is a set of one disk, until the node gets another."""

import pytest

from p2pfs import errors
from p2pfs.disks.blocks.disk_store import DiskStore
from p2pfs.disks.set.disk_queue import DiskQueue
from p2pfs.disks.set.disk_set import DiskSet
from p2pfs.disks.set.registry import LIST_FILE
from p2pfs.disks.set.stripe_disks import StripeDisks
from p2pfs.formats.ipld.multihash import shard_of


def test_a_sole_disk_takes_no_job_and_no_new_format(start, monkeypatch):
    monkeypatch.setattr(DiskQueue, "submit", lambda *_, **__: pytest.fail("a job was queued"))
    machine = start(0)
    version, store = (machine.data_dir / "format").read_text(), machine.store
    (block,) = blocks = machine.put(1)
    machine.disks.allow_packs()
    machine.reload()
    machine.assert_readable(blocks)
    assert store.has(block) and list(store.iterate(shard_of(block))) == [block] and store.free_bytes()
    assert StripeDisks(machine.disks).locate([block], renew=True) == [["data_dir"]]
    assert [it for shard in store.occupied_shards(True) for step in store.verify_packs(shard) for it in step.intact]
    assert (machine.data_dir / "format").read_text() == version and not (machine.data_dir / LIST_FILE).exists()


def test_the_error_of_a_sole_disk_is_not_taken_for_an_absent_block(start, monkeypatch):
    def fail(*_):
        raise errors.NoSpace("input/output error")

    machine = start(0)
    (block,) = machine.put(1)
    monkeypatch.setattr(DiskStore, "has", fail)
    with pytest.raises(errors.NoSpace):
        machine.store.has(block)


def test_data_dir_takes_the_writes_until_the_first_disk_is_open(start, tmp_path, monkeypatch):
    def open_all(disks, timeout_s, open_all=DiskSet._open_all):
        assert not machine.store.fault() and machine.store.free_bytes()
        blocks.update(machine.put(2))
        open_all(disks, timeout_s)

    machine, blocks = start(0), {}
    machine.paths = [tmp_path / "disk0"]
    machine.paths[0].mkdir()
    monkeypatch.setattr(DiskSet, "_open_all", open_all)
    machine.reload()
    blocks |= machine.put(1, first=2)
    assert [disk.store.usage().blocks for disk in machine.disks.disks] == [2, 1]
    machine.assert_readable(blocks)


def test_a_forgotten_disk_that_is_expected_again_is_missing(start):
    start(1)
    machine = start(0)
    id = machine.disks.forget(*machine.disks.registry.records).id
    machine = start(0)
    assert not machine.disks.is_used
    machine.disks.drain(id, cancel=True)
    assert machine.disks.is_used and "missing" in machine.states()
