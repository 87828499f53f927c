"""A disk that is read-only after a crash, and one with unreadable inodes."""

import errno
import os

import pytest

from p2pfs.disks.layout import INCOMING
from p2pfs.disks.set import mounted_disk as disk_module
from p2pfs.formats.ipld.multihash import shard_of
from tests.unit.disks.blocks.old_log import write_log

pytestmark = pytest.mark.parametrize("start", ["files"], indirect=True)


def contents(folder):
    return {path: path.read_bytes() for path in folder.rglob("*") if path.is_file()}


def crash(machine, blocks):
    """Leave one block only in `incoming`, and two only in the log: one with a torn file, one without a file."""
    machine.store.close()
    (disk,), (waiting, torn, absent) = machine.paths, (machine.copies(block)[0].path for block in blocks)
    for usage in disk.glob("usage*"):
        usage.unlink()
    (disk / INCOMING).mkdir(exist_ok=True)
    (disk / INCOMING / ("0" * 64)).write_bytes(b"torn")
    waiting.rename(disk / INCOMING / waiting.name)
    write_log(disk, list(blocks.items())[1:])
    torn.write_bytes(b"")
    absent.unlink()


@pytest.mark.parametrize("restarts", [False, True])
def test_a_read_only_disk_serves_its_last_writes_and_is_recovered_later(start, monkeypatch, restarts):
    machine = start(1)
    crash(machine, blocks := machine.put(3))
    before = contents(machine.paths[0])
    with monkeypatch.context() as patch:
        patch.setattr(disk_module, "_is_read_only", lambda path: True)
        machine = start(1)
        assert machine.states() == ["read-only"] and machine.store.usage().blocks == 3
        assert all(block in machine.store.indexed(shard_of(block)) for block in blocks)
        machine.assert_readable(blocks)
        if restarts:
            machine.store.close()
        assert contents(machine.paths[0]) == before
    machine = start(1) if restarts else machine
    machine.check()
    assert machine.states() == ["ok"]
    assert {block: machine.copies(block)[0].path.read_bytes() for block in blocks} == blocks
    assert not contents(machine.data_dir / "temp") and not contents(machine.paths[0] / INCOMING)


@pytest.mark.parametrize("is_folder", [False, True])
def test_an_unreadable_inode_does_not_keep_the_index_incomplete(start, monkeypatch, is_folder):
    machine = start(1)
    bad, *good = machine.put(3)
    file, store = machine.copies(bad)[0].path, machine.disk(machine.paths[0]).store
    damaged = str(file.parent if is_folder else file)

    def failing(call):
        def checked(path, **kwargs):
            if str(path).startswith(damaged):
                raise OSError(errno.EIO, os.strerror(errno.EIO))
            return call(path, **kwargs)

        return checked

    store.index.set_complete(False)
    with monkeypatch.context() as patch:
        patch.setattr(os, "stat", failing(os.stat))
        patch.setattr(os, "scandir", failing(os.scandir))
        assert store.recount().blocks == 2
    assert store.index.is_complete and bad not in store.index and all(block in store.index for block in good)
    assert store.take_changed_shards(only_losses=True) == {shard_of(bad)} and file.exists()
