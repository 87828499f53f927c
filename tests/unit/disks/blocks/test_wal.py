"""The write-ahead log of an older version is replayed, whatever a power loss has done to the files of its blocks."""

import errno
import os
from pathlib import Path
from typing import Any

import pytest

from p2pfs.disks.blocks import blockfile, crash_recovery
from p2pfs.disks.blocks.disk_store import DiskStore
from p2pfs.formats.ipld.multihash import SHA2_256, multihash
from p2pfs.protocol.wire import MAX_BLOCK
from tests.unit.disks.blocks.old_log import write_log

BUFFER = memoryview(bytearray(MAX_BLOCK))
DATA = [memoryview(b"small %d" % number * 9) for number in range(12)]
BLOCKS = [(multihash(SHA2_256, data), data) for data in DATA]


def lose_power(folder: Path) -> None:
    """Simulate a power loss: each block file is deleted, emptied or zeroed."""
    files = sorted(path for path in (folder / "blocks").rglob("*") if path.is_file())
    for number, path in enumerate(files):
        size = path.stat().st_size
        path.unlink()
        if number % 3:
            path.write_bytes(b"" if number % 3 == 1 else bytes(size))


def test_blocks_come_back_from_the_log(tmp_path: Path) -> None:
    DiskStore(tmp_path).put_many(BLOCKS)
    write_log(tmp_path, BLOCKS)
    lose_power(tmp_path)
    reopened = DiskStore(tmp_path)
    for block, data in BLOCKS:
        assert BUFFER[: reopened.read(block, BUFFER)] == data
    assert reopened.quarantined() == 0 and reopened.recount().blocks == len(BLOCKS)
    assert not os.listdir(tmp_path / "recent"), "their files were synced"


def test_unreadable_files_come_back_from_the_log(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The cause is a bad sector, or a kernel that refuses to read what it failed to write."""
    DiskStore(tmp_path).put_many(BLOCKS)
    write_log(tmp_path, BLOCKS)
    for path in tmp_path.glob("blocks/*/*"):
        path.write_bytes(b"stands for unreadable")

    def refuse(*args: Any) -> None:
        raise OSError(errno.EIO, os.strerror(errno.EIO))

    monkeypatch.setattr(crash_recovery, "open", refuse, raising=False)
    reopened = DiskStore(tmp_path)
    assert [bytes(BUFFER[: reopened.read(block, BUFFER)]) for block, _ in BLOCKS] == DATA
    assert not os.listdir(tmp_path / "recent")


def test_a_torn_end_of_a_log_is_left_out(tmp_path: Path) -> None:
    DiskStore(tmp_path).put_many(BLOCKS)
    write_log(tmp_path, BLOCKS)
    (log,) = (tmp_path / "recent").iterdir()
    os.truncate(log, log.stat().st_size - 1)
    lose_power(tmp_path)
    assert sum(DiskStore(tmp_path).has(block) for block, _ in BLOCKS) >= len(BLOCKS) - 1


@pytest.mark.parametrize("tail", [bytes(4096), b"\x02\0\0\0\1abc", b"\x02\0\0\0\0\0\0"], ids=len)
def test_garbage_at_end_of_log_is_ignored(tmp_path: Path, tail: bytes) -> None:
    DiskStore(tmp_path).put_many(BLOCKS)
    write_log(tmp_path, BLOCKS)
    (log,) = (tmp_path / "recent").iterdir()
    log.write_bytes(log.read_bytes() + tail)
    lose_power(tmp_path)
    reopened = DiskStore(tmp_path)
    assert [bytes(BUFFER[: reopened.read(block, BUFFER)]) for block, _ in BLOCKS] == DATA


def test_where_syncfs_does_nothing_files_are_synced_under_their_names(tmp_path, monkeypatch):
    """This simulates FUSE. tests/fault/test_fuse.py uses a real mount."""
    synced: list[str] = []
    monkeypatch.setattr(blockfile, "has_full_sync", lambda path: False)
    monkeypatch.setattr(blockfile, "sync_file", synced.append)
    assert None not in DiskStore(tmp_path).put_many(BLOCKS)
    assert sorted(synced) == sorted(map(str, tmp_path.glob("blocks/*/*")))
    monkeypatch.setattr(blockfile, "sync_folder", synced.append)
    DiskStore(tmp_path)
    assert set(map(str, tmp_path.glob("blocks/*"))) <= set(synced), "after an unclean stop"
