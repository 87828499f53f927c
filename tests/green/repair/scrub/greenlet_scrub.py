"""Tests the scrub worker with real greenlets and a real disk: runs, interruptions, failures and a full disk."""

import dataclasses
import errno
import os
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from p2pfs import errors, green
from p2pfs.config.options import Config, RepairSection, StorageSection
from p2pfs.disks import datadir
from p2pfs.disks.blocks.disk_store import DiskStore
from p2pfs.disks.datadir import prepare_data_dir
from p2pfs.disks.local_store import LocalStore
from p2pfs.disks.set.disk_set import DiskSet
from p2pfs.disks.set.multi_store import MultiDiskStore
from p2pfs.formats.ipld.multihash import SHA2_256, Multihash, multihash
from p2pfs.repair.scrub import scrub, scrub_schedule
from p2pfs.repair.scrub.scrub import Scrub
from tests.unit.disks.set.machine import without_packs

DAY_S = 86_400.0
BLOCKS = [b"block %d" % number for number in range(40)]
NAMES = [multihash(SHA2_256, data) for data in BLOCKS]


@pytest.fixture
def local(tmp_path: Path) -> Iterator[LocalStore]:
    without_packs(tmp_path)  # these tests damage files
    prepare_data_dir(tmp_path)
    local = LocalStore(MultiDiskStore(DiskSet(str(tmp_path), DiskStore(tmp_path), "me")), 2, lambda block: None)
    for name, data in zip(NAMES, BLOCKS, strict=True):
        local.put(name, memoryview(data))
    yield local
    local.close()


class ScrubHarness:
    """A scrub that can be restarted, with a configuration that can be changed."""

    def __init__(self, local: LocalStore, folder: Path) -> None:
        self.local = local
        self.folder = folder
        self.config = Config(storage=StorageSection(scrub_period=30 * DAY_S), repair=RepairSection(rate=2**30))
        self.scrub = self.new()

    def new(self) -> Scrub:
        self.scrub = Scrub(self.local, self.folder, lambda: self.config)
        return self.scrub

    def set_rate(self, rate: int) -> None:
        self.config = dataclasses.replace(self.config, repair=RepairSection(rate=rate))

    def path(self, block: Multihash) -> Path:
        digest = block[2:].hex()
        return self.folder / "blocks" / digest[:3] / digest

    def damage(self, block: Multihash) -> None:
        self.path(block).unlink()
        self.path(block).write_bytes(b"rotten")

    def make_old(self) -> None:
        """Backdate the data directory's creation by ten days."""
        created = (self.folder / "format").stat().st_mtime - 10 * DAY_S
        os.utime(self.folder / "format", (created, created))


@pytest.fixture
def world(local: LocalStore, tmp_path: Path) -> Iterator[ScrubHarness]:
    world = ScrubHarness(local, tmp_path)
    yield world
    world.scrub.stop()


def fail_with(number: int, when: Callable[[str], bool]) -> Callable[[str], object]:
    real = os.scandir

    def fail(path: str) -> object:
        if when(path):
            raise OSError(number, os.strerror(number))
        return real(path)

    return fail


def test_run_verifies_all_blocks(world: ScrubHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("p2pfs.repair.scrub.scrub.HEAL_TIMEOUT_S", 0.0)  # nobody heals
    world.make_old()
    scrub = world.new()
    assert (scrub.oldest_s() or 0) > 9 * DAY_S
    scrub.start()
    run = scrub.run_now()
    assert scrub.run_now() is run, "a second one joins"
    assert scrub.state().is_running
    assert run.result().is_done is False
    assert run.finished.wait(30)
    result = run.result()
    assert (result.blocks, result.bytes, result.bad_blocks) == (40, sum(map(len, BLOCKS)), 0)
    assert result.is_done and run.progress().done == 4096
    assert (scrub.oldest_s() or 0) < DAY_S
    assert not scrub.state().is_running
    assert (world.new().oldest_s() or 0) < DAY_S, "it was saved before the run was over"


def test_replaced_blocks_count_as_healed(world: ScrubHarness) -> None:
    bad = NAMES[:3]
    reported: list[Multihash] = []

    def heal(block: Multihash) -> None:
        reported.append(block)
        if block != bad[2]:
            world.local.store.put(block, memoryview(BLOCKS[NAMES.index(block)]))

    world.local._on_corrupt = heal
    for block in bad:
        world.damage(block)
    world.scrub.start()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(scrub, "HEAL_TIMEOUT_S", 0.2)
        patch.setattr(scrub, "HEAL_POLL_S", 0.01)
        run = world.scrub.run_now()
        assert run.finished.wait(30)
    assert sorted(reported) == sorted(bad)
    assert (run.bad_blocks, run.healed_blocks) == (3, 2)
    assert world.local.have(bad) == [True, True, False]


def test_unreadable_shard_fails_run(
    world: ScrubHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    world.make_old()
    scrub = world.new()
    shard = world.path(NAMES[0]).parent
    monkeypatch.setattr(os, "scandir", fail_with(errno.EIO, lambda path: path == str(shard)))
    scrub.start()
    run = scrub.run_now()
    assert run.finished.wait(30)
    with pytest.raises(errors.NoSpace, match="1 of 4096 shards could not be verified"):
        run.result()
    assert run.done == 4096 and run.blocks == 39
    assert (scrub.oldest_s() or 0) > 9 * DAY_S


def test_unmovable_corrupt_replica_fails_run(
    world: ScrubHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    rename = os.rename

    def refuse(source: str, target: str) -> None:
        if "quarantine" in target:
            raise OSError(errno.EROFS, os.strerror(errno.EROFS))
        rename(source, target)

    world.make_old()
    scrub = world.new()
    world.damage(NAMES[0])
    scrub.start()
    with monkeypatch.context() as patch:
        patch.setattr(os, "rename", refuse)
        run = scrub.run_now()
        assert run.finished.wait(30)
    with pytest.raises(errors.Corrupt, match=r"1 of 4096 shards could not be verified.*could not be moved"):
        run.result()
    assert (run.blocks, run.bad_blocks, run.healed_blocks) == (39, 1, 0)
    assert (scrub.oldest_s() or 0) > 9 * DAY_S


@pytest.mark.trouble
def test_stop_ends_run_and_saves_progress(world: ScrubHarness) -> None:
    world.make_old()
    world.set_rate(64 * 1024)  # one block per second
    scrub = world.new()
    scrub.start()
    run = scrub.run_now()
    with green.deadline(30, "the first shard"):
        while not run.done:
            assert not run.finished.wait(0.05)
    scrub.stop()
    assert run.finished.is_set()
    with pytest.raises(errors.Interrupted):
        run.result()
    verified_at = scrub_schedule.load(world.folder).verified_at
    verified = [timestamp for timestamp in verified_at if timestamp > min(verified_at) + DAY_S]
    assert 0 < len(verified) < 4096
    assert verified_at[run.done - 1] in verified


def test_in_the_background_everything_is_verified_within_the_period(world: ScrubHarness) -> None:
    """A scrub that is far overdue reads at its maximum rate, without a request."""
    world.config = dataclasses.replace(world.config, storage=StorageSection(scrub_period=60.0))
    world.make_old()
    scrub = world.new()
    world.damage(NAMES[7])
    scrub.start()
    end = time.monotonic() + 120
    while (scrub.oldest_s() or 0) >= 60 and time.monotonic() < end:
        assert not scrub._group.join(0.05), "the worker lives"
    result = scrub.state()
    assert (result.oldest_s or 0) < 60
    assert result.blocks >= 39 and result.bad_blocks == 1


def test_a_run_takes_over_from_the_background_at_once(world: ScrubHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    """The run interrupts a shard, which stays unverified, and does not wait for the next background block."""
    monkeypatch.setattr(world.local.store, "in_disk_order", lambda shard: NAMES)
    monkeypatch.setattr(world.local.store, "occupied_shards", lambda is_listing: {0})
    world.make_old()
    world.set_rate(64 * 1024)  # one block per second, after the first 30
    world.config = dataclasses.replace(world.config, storage=StorageSection(scrub_period=DAY_S))
    scrub = world.new()
    scrub.start()
    in_background = 0
    with green.deadline(30, "the first ones are over"):
        while not in_background or in_background < scrub.state().blocks:
            in_background = scrub.state().blocks
            assert not scrub._group.join(0.3)
    assert 0 < in_background < len(NAMES)
    world.set_rate(2**30)
    run = scrub.run_now()
    assert run.finished.wait(30)
    assert run.blocks == len(NAMES)
    assert scrub.state().blocks - run.blocks <= in_background + 1


def test_full_disk_keeps_progress_in_memory_and_logs_once(
    world: ScrubHarness, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    def full(fd: int, data: bytes) -> None:
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    world.make_old()
    scrub = world.new()
    scrub.start()
    with monkeypatch.context() as patch:
        patch.setattr(datadir, "write_all", full)
        for _ in range(2):
            run = scrub.run_now()
            assert run.finished.wait(30) and run.result().is_done
        assert (scrub.oldest_s() or 0) < DAY_S
        assert not (world.folder / scrub_schedule.FILE).exists()
    assert caplog.text.count("cannot save the scrub progress") == 1
    scrub.stop()
    assert (world.new().oldest_s() or 0) < DAY_S, "at the stop there was room"


def test_a_shard_is_read_in_inode_order(world: ScrubHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    contents = {multihash(SHA2_256, data := b"%d" % number): data for number in range(40_000)}
    shard = [block for block in contents if world.path(block).parent.name == "000"]
    for block in shard:
        world.local.put(block, memoryview(contents[block]))
    read, verify = [], world.local.store.verify
    monkeypatch.setattr(world.local.store, "verify", lambda block, into: (read.append(block), verify(block, into))[1])
    world.scrub.start()
    assert world.scrub.run_now().finished.wait(60)
    assert len(shard) > 5
    assert [block for block in read if block in shard] == sorted(shard, key=lambda it: world.path(it).stat().st_ino)
