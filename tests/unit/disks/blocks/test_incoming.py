"""What a start makes of the `incoming` that a crash of an earlier version has left."""

import errno
import os

import pytest

from p2pfs.disks.blocks.disk_store import DiskStore
from p2pfs.disks.layout import block_name
from p2pfs.disks.migrate import incoming
from p2pfs.formats.ipld.multihash import SHA2_256, multihash

BLOCKS = {multihash(SHA2_256, data): data for data in (b"waiting", b"torn", b"renamed")}
WAITING, TORN, RENAMED = BLOCKS


def open_store(folder):
    return DiskStore(folder / "disk", index_path=str(folder / "index.sqlite"))


@pytest.fixture
def crashed(tmp_path):
    (folder := tmp_path / "disk/incoming").mkdir(parents=True)
    store = open_store(tmp_path)
    assert store.put(RENAMED, memoryview(BLOCKS[RENAMED]))
    store.abandon()
    (folder / block_name(WAITING)).write_bytes(BLOCKS[WAITING])
    (folder / block_name(TORN)).write_bytes(BLOCKS[TORN][:-1])
    return tmp_path


def test_intact_files_are_kept_and_torn_ones_deleted(crashed):
    store = open_store(crashed)
    assert WAITING in store.index and [*filter(store.has, BLOCKS)] == [WAITING, RENAMED]
    assert not os.listdir(crashed / "disk/incoming")
    store.close()


@pytest.mark.parametrize("failure", [errno.EIO, errno.ENOSPC])
def test_a_file_that_cannot_be_recovered_does_not_keep_the_disk_closed(crashed, monkeypatch, failure):
    def fail(*args):
        raise OSError(failure, os.strerror(failure))

    with monkeypatch.context() as patch:
        patch.setattr(*((incoming, "open") if failure == errno.EIO else (os, "rename")), fail, raising=False)
        store = open_store(crashed)
    assert store.has(RENAMED) and WAITING not in store.index
    store.close()
    store = open_store(crashed)
    assert store.has(WAITING)
    store.close()
