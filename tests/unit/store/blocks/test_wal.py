"""Tests that the write-ahead log keeps small blocks durable, whatever a power loss does to their own files."""

from __future__ import annotations

import errno
import itertools
import os
from pathlib import Path
from typing import Any

import pytest

from p2pfs.core.ipld.multihash import SHA2_256, multihash
from p2pfs.core.protocol.wire import MAX_BLOCK
from p2pfs.store.blocks import blockfile, crash_recovery, shard_folders, wal
from p2pfs.store.blocks.disk_store import DiskStore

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
    assert None not in DiskStore(tmp_path).put_many(BLOCKS)
    lose_power(tmp_path)
    reopened = DiskStore(tmp_path)
    for block, data in BLOCKS:
        assert BUFFER[: reopened.read(block, BUFFER)] == data
    assert reopened.quarantined() == 0 and reopened.recount().blocks == len(BLOCKS)
    assert not os.listdir(tmp_path / "recent"), "their files were synced"


def test_unreadable_files_come_back_from_the_log(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The cause is a bad sector, or a kernel that refuses to read what it failed to write."""
    DiskStore(tmp_path).put_many(BLOCKS)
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
    (log,) = (tmp_path / "recent").iterdir()
    os.truncate(log, log.stat().st_size - 1)
    lose_power(tmp_path)
    assert sum(DiskStore(tmp_path).has(block) for block, _ in BLOCKS) >= len(BLOCKS) - 1


@pytest.mark.parametrize("tail", [bytes(4096), b"\x02\0\0\0\1abc", b"\x02\0\0\0\0\0\0"], ids=len)
def test_garbage_at_end_of_log_is_ignored(tmp_path: Path, tail: bytes) -> None:
    DiskStore(tmp_path).put_many(BLOCKS)
    (log,) = (tmp_path / "recent").iterdir()
    log.write_bytes(log.read_bytes() + tail)
    lose_power(tmp_path)
    reopened = DiskStore(tmp_path)
    assert [bytes(BUFFER[: reopened.read(block, BUFFER)]) for block, _ in BLOCKS] == DATA


def test_a_clean_stop_leaves_no_log(tmp_path: Path) -> None:
    store = DiskStore(tmp_path)
    store.put_many(BLOCKS)
    store.delete(BLOCKS[0][0])
    store.close()
    assert not os.listdir(tmp_path / "recent")
    assert not DiskStore(tmp_path).has(BLOCKS[0][0])


def test_full_log_is_deleted_after_sync(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(wal, "MAX_BYTES", 1)
    logs, folder = wal.WriteAheadLog(str(tmp_path / "recent"), str(tmp_path)), tmp_path / "recent"
    with logs.logged(BLOCKS) as is_durable:
        assert is_durable
        with logs.logged(BLOCKS) as is_durable:
            assert is_durable
            assert logs._retiring is not None
            logs._retiring.join(0.1)
            assert sorted(os.listdir(folder)) == ["1", "2"], "the files of the first are not written yet"
            with logs.logged(BLOCKS) as is_durable:
                assert not is_durable, "a third log would be one too many"
    logs._retiring.join()
    assert os.listdir(folder) == ["2"]
    logs.close()
    assert not os.listdir(folder)


@pytest.mark.parametrize(("max_age_s", "replayed"), [(3600, len(BLOCKS)), (0, 2)])
def test_an_old_log_is_not_left_for_the_next_start(tmp_path, monkeypatch, max_age_s, replayed):
    monkeypatch.setattr(wal, "MAX_AGE_S", max_age_s)
    (store := DiskStore(tmp_path)).put_many(BLOCKS[2:])
    store.check_index()
    store.put_many(BLOCKS[:2])
    if store._wal._retiring:
        store._wal._retiring.join()
    assert len(list(store._wal.replay())) == replayed


def test_without_a_log_each_file_is_synced(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    store = DiskStore(tmp_path)
    synced: list[str] = []
    real = blockfile.NewFile.sync

    def sync(file: blockfile.NewFile) -> None:
        synced.append(file.path)
        real(file)

    def refuse(*_: Any) -> None:
        raise OSError("no room")

    monkeypatch.setattr(wal, "_WalFile", refuse)
    monkeypatch.setattr(blockfile.NewFile, "sync", sync)
    assert None not in store.put_many(BLOCKS)
    assert len(synced) == len(BLOCKS)


@pytest.mark.trouble
@pytest.mark.parametrize("step", ["write", "fdatasync", "rename"])
@pytest.mark.parametrize("call", [1, 2, 9])
def test_a_crash_in_a_batch_leaves_whole_blocks_only(tmp_path: Path, step: str, call: int) -> None:
    real: Any = getattr(os, step)
    calls = itertools.count(1)

    def die(*args: Any) -> Any:
        if next(calls) == call:
            if step == "write":
                real(args[0], args[1][:100])
            os._exit(9)
        return real(*args)

    store = DiskStore(tmp_path)
    if not (child := os.fork()):
        setattr(os, step, die)
        store.put_many(BLOCKS)
        os._exit(0)
    code = os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
    assert code == (0 if step == "fdatasync" and call > 1 else 9), "the log alone is synced"
    lose_power(tmp_path)
    reopened = DiskStore(tmp_path)
    present = [reopened.read(block, BUFFER) for block, _ in BLOCKS if reopened.has(block)]
    # Records that were written but not yet synced may survive too.
    assert len(present) == (0 if (step, call) == ("write", 1) else len(BLOCKS))
    assert reopened.quarantined() == 0 and reopened.recount().blocks == len(present)


def test_where_syncfs_does_nothing_no_log_is_written(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """This simulates FUSE. tests/fault/test_fuse.py uses a real mount."""
    synced: list[str] = []
    monkeypatch.setattr(shard_folders, "has_full_sync", lambda path: False)
    monkeypatch.setattr(blockfile, "sync_file", synced.append)
    assert None not in DiskStore(tmp_path).put_many(BLOCKS)
    assert not os.listdir(tmp_path / "recent")
    assert sorted(synced) == sorted(map(str, tmp_path.glob("blocks/*/*")))
    monkeypatch.setattr(shard_folders, "sync_folder", synced.append)
    DiskStore(tmp_path)
    assert set(map(str, tmp_path.glob("blocks/*"))) <= set(synced), "after an unclean stop"
