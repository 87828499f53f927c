"""Group commit: the order of its system calls, failed syncs, and what a start makes of `incoming`."""

import contextlib
import errno
import itertools
import os
import signal
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import pytest

from devtools.harness import loop_disk
from devtools.harness.cluster import wait_until
from p2pfs import errors
from p2pfs.disks.blocks import direct_io, group_commit
from p2pfs.disks.blocks.disk_store import DiskStore
from p2pfs.disks.layout import block_name
from p2pfs.formats.ipld.multihash import SHA2_256, multihash

BLOCKS = {multihash(SHA2_256, data): data for data in (b"block %d" % number for number in range(9))}
FIRST, *OTHERS = BLOCKS


def open_store(folder):
    (folder / "disk").mkdir(exist_ok=True)
    store = DiskStore(folder / "disk", index_path=str(folder / "index.sqlite"))
    if store._writer.group_commit is None:
        pytest.skip("this file system has no group commit")
    return store


def put(store, block):
    return store.put(block, memoryview(BLOCKS[block]))


class Writers:
    """A store whose syncs of `incoming` wait for a permit, with a log of the system calls."""

    def __init__(self, folder, has_journal, monkeypatch, pool):
        monkeypatch.setattr(group_commit, "has_journal", lambda path: has_journal)
        monkeypatch.setattr(group_commit, "has_atomic_renames", lambda path: True)
        self.store, self.pool, self.synced = open_store(folder), pool, set()
        self.calls, self.permits, self.error = [], threading.Semaphore(0), None
        self._covered, rename = [], os.rename
        monkeypatch.setattr(os, "rename", lambda *paths: (rename(*paths), self.calls.append("rename")))
        monkeypatch.setattr(*((os, "fsync") if has_journal else (group_commit, "sync_file_system_of")), self._sync)

    def _sync(self, fd):
        folder, _, name = os.readlink(f"/proc/self/fd/{fd}").partition("/incoming")
        is_covered = name[1:] in self._covered  # as by the journal commit of another file
        self._covered = os.listdir(f"{folder}/incoming")
        self.synced.update([name[1:]] if name else self._covered)
        if is_covered:
            self.calls.append("covered")
            return
        self.calls.append("sync")
        assert self.permits.acquire(timeout=60)
        if self.error:
            raise self.error

    def start_group(self):
        """Let writers gather during the sync of a first block. Return them when their own sync has begun."""
        first = self.pool.submit(put, self.store, FIRST)
        wait_until(lambda: "sync" in self.calls, 60, "the first sync")
        others = [self.pool.submit(put, self.store, block) for block in OTHERS]
        wait_until(lambda: len(self.store._writer.group_commit._group.files) == len(OTHERS), 60, "all wait")
        self.permits.release()
        first.result(60)
        wait_until(lambda: self.calls.count("sync") == 2, 60, "the second sync")
        return others


@pytest.fixture(params=[True, False], ids=["journal", "syncfs"])
def writers(request, tmp_path, monkeypatch):
    with ThreadPoolExecutor(len(BLOCKS)) as pool:
        writers = Writers(tmp_path, request.param, monkeypatch, pool)
        yield writers
        writers.permits.release(len(BLOCKS))
    writers.store.abandon()


def test_writers_share_a_sync_and_none_is_answered_before_it(writers):
    others = writers.start_group()
    assert not any(it.done() for it in others) and not any(map(writers.store.has, OTHERS))
    assert writers.calls == ["sync", "rename", "sync"] or writers.calls == ["sync", "sync", "rename"]
    writers.calls.clear()
    writers.permits.release()
    assert all(it.result(60) for it in others) and all(map(writers.store.has, BLOCKS))
    assert writers.synced == {*map(block_name, BLOCKS)} and "sync" not in writers.calls
    assert writers.calls[-len(OTHERS) :] == ["rename"] * len(OTHERS)


def test_a_failed_sync_fails_every_writer_of_its_group_only(writers, tmp_path):
    others = writers.start_group()
    writers.error = OSError(errno.EIO, os.strerror(errno.EIO))
    writers.permits.release()
    assert all(isinstance(it.exception(60), errors.NoSpace) for it in others)
    assert [*filter(writers.store.has, BLOCKS)] == [FIRST] and not os.listdir(tmp_path / "disk/incoming")
    assert writers.store.usage().blocks == 1
    writers.error = None
    writers.permits.release()
    assert put(writers.store, OTHERS[0])


def test_without_a_journal_a_block_is_acknowledged_only_after_its_rename_is_synced(tmp_path, monkeypatch):
    with contextlib.ExitStack() as stack:
        try:
            disk = stack.enter_context(loop_disk.disk(tmp_path, "ext2", 16 << 20))
        except loop_disk.NoDisk as error:
            pytest.skip(str(error))
        store, synced, failing = open_store(disk), set(), []
        stack.callback(store.close)

        def sync(fd):
            synced.update(names := {path.name for path in disk.glob("disk/blocks/*/*")})
            if names & {*failing}:
                raise OSError(errno.EIO, os.strerror(errno.EIO))

        monkeypatch.setattr(group_commit, "sync_file_system_of", sync)
        assert put(store, FIRST) and block_name(FIRST) in synced
        failing.append(block_name(OTHERS[0]))
        with pytest.raises(errors.NoSpace):
            put(store, OTHERS[0])
        assert not store.has(OTHERS[0])


KILLED_BEFORE_RENAME = """
import os, sys
from p2pfs.formats.ipld.multihash import SHA2_256, multihash
from p2pfs.disks.blocks.disk_store import DiskStore
store = DiskStore(sys.argv[1] + "/disk", index_path=sys.argv[1] + "/index.sqlite")
os.rename = lambda *paths: os.kill(os.getpid(), 9)
store.put(multihash(SHA2_256, b"block 0"), memoryview(b"block 0"))
"""


def test_a_start_after_a_kill_keeps_intact_files_and_deletes_torn_ones(tmp_path):
    open_store(tmp_path).close()
    killed = subprocess.run([sys.executable, "-c", KILLED_BEFORE_RENAME, tmp_path], check=False, timeout=60)
    incoming = tmp_path / "disk/incoming"
    assert killed.returncode == -signal.SIGKILL and os.listdir(incoming) == [block_name(FIRST)]
    (incoming / block_name(OTHERS[0])).write_bytes(BLOCKS[OTHERS[0]][:-1])
    store = open_store(tmp_path)
    assert FIRST in store.index and [*filter(store.has, BLOCKS)] == [FIRST] and not os.listdir(incoming)
    store.close()


@pytest.mark.parametrize("failure", [errno.EIO, errno.ENOSPC])
def test_a_file_that_cannot_be_recovered_does_not_keep_the_disk_closed(tmp_path, monkeypatch, failure):
    def fail(*args):
        raise OSError(failure, os.strerror(failure))

    store, name = open_store(tmp_path), block_name(FIRST)
    assert put(store, FIRST) and put(store, OTHERS[0])
    store.abandon()
    (tmp_path / "disk/blocks" / name[:3] / name).rename(tmp_path / "disk/incoming" / name)
    with monkeypatch.context() as patch:
        patch.setattr(*((group_commit, "open") if failure == errno.EIO else (os, "rename")), fail, raising=False)
        store = open_store(tmp_path)
    assert store.has(OTHERS[0]) and FIRST not in store.index
    store.close()
    store = open_store(tmp_path)
    assert store.has(FIRST)
    store.close()


@pytest.mark.parametrize(("sync_s", "is_direct"), [(0.001, True), (0.02, False)])
def test_only_a_disk_with_quick_syncs_gets_direct_writes(tmp_path, monkeypatch, sync_s, is_direct):
    store, written, clock = open_store(tmp_path), [], itertools.count(step=sync_s)
    monkeypatch.setattr(group_commit, "time", SimpleNamespace(monotonic=lambda: next(clock)))
    for block in OTHERS:
        put(store, block)
    monkeypatch.setattr(direct_io, "write", lambda fd, data: written.append(bytes(data)) or 0)
    put(store, FIRST)
    assert written == [BLOCKS[FIRST]] * is_direct
    store.abandon()
