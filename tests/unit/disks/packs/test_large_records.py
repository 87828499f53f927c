"""Blocks of every size in packs: holes, damage, compaction, and the counts of dead bytes."""

import os
import random
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from devtools.harness.cluster import wait_until
from p2pfs import errors
from p2pfs.disks.index.pack_locations import PackState
from p2pfs.disks.packs import appender, pack_folder
from p2pfs.disks.packs.compaction import MAX_SMALL_PACKS, worth_compacting
from p2pfs.disks.packs.pack_format import LARGE_BYTES
from p2pfs.protocol.wire import MAX_BLOCK
from tests.contract.deletion import delete
from tests.unit.disks.packs.large_disk import LARGE, SIZES, allocated_bytes, large_disk, overwrite, settle


@pytest.fixture
def disk(tmp_path):
    disk = large_disk(tmp_path)
    yield disk
    disk.store.abandon()


def test_a_removal_frees_its_space_without_copying(disk):
    blocks = [block for size in SIZES for block in disk.put(1, LARGE) + disk.put(1, size)]
    disk.restart()
    packs, before = disk.packs, allocated_bytes(disk)
    disk.delete(blocks[::2])
    assert disk.compact() == 0 and disk.packs == packs
    assert before - allocated_bytes(disk) >= len(SIZES) * LARGE_BYTES - 8192
    disk.check()


@pytest.mark.parametrize(("max_gib", "gathered"), [(30, [80]), (0.8, [80, 50]), (0.1, [80, 50, 30])])
def test_holes_are_gathered_as_far_as_new_packs_would_go_into_them(max_gib, gathered):
    gib, percents = 2**30, (20, 80, 30, 50)
    states = {bytes([it]): PackState(gib, gib - it * gib // 100, it * gib // 100) for it in percents}
    assert [it[0] for it in worth_compacting(states, False, max_gib * gib)] == gathered
    assert not worth_compacting(states, True, max_gib * gib)


def test_holes_that_are_not_urgent_are_gathered_once_the_clients_rest(disk, monkeypatch):
    def maintain(are_clients_busy):
        return sum(sum(disk.store.packs.maintain(False, are_clients_busy)) for _ in range(2))

    monkeypatch.setattr(appender, "PACK_BYTES", 8 * LARGE)
    blocks = disk.put(8, LARGE)
    disk.restart()
    disk.delete(blocks[:4])
    monkeypatch.setattr(pack_folder.PackFolder, "disk_bytes", lambda self: (2**30, 9 * LARGE))
    assert not maintain(True) and disk.store.packs.has_work()
    assert maintain(False)
    disk.check()


def test_a_hole_waits_for_the_sync_of_its_mark(disk, monkeypatch):
    calls = []
    disk.delete(disk.put(2, LARGE)[:1])
    monkeypatch.setattr(pack_folder, "sync_file", lambda path: calls.append("sync"))
    monkeypatch.setattr(pack_folder.linux, "punch_hole", lambda *args: calls.append("punch"))
    settle(disk)
    assert calls == ["sync", "punch"]


def test_a_read_that_a_hole_overtakes_returns_no_zeros(disk, monkeypatch):
    (block,), read = disk.put(1, LARGE), pack_folder.page_ranges.read

    def overtaken(fd, ranges, is_direct):
        read(fd, ranges[:1], is_direct)
        disk.delete([block])
        settle(disk)
        return read(fd, ranges[1:], is_direct)

    monkeypatch.setattr(pack_folder.page_ranges, "read", overtaken)
    with pytest.raises(errors.NotFound):
        disk.store.read_unchecked(block, memoryview(bytearray(MAX_BLOCK)))


@pytest.mark.parametrize("how", ["stop", "kill", "index"])
def test_a_restart_frees_the_preallocated_space(disk, how):
    disk.put(2, LARGE)
    os.utime(disk.packs[0], (0, 0))  # the node was idle for a while
    disk.store.index.flush()
    disk.restart(how)
    assert allocated_bytes(disk) < disk.pack_bytes + 65536


@pytest.mark.parametrize("seed", range(4))
def test_damage_costs_only_the_blocks_that_it_hits(disk, seed):
    rng = random.Random(seed)
    blocks, (pack,) = [block for size in rng.sample(SIZES, 8) for block in disk.put(2, size)], disk.packs
    spans = {it: range(r.offset - len(r.header), r.offset + r.size) for it in blocks for r in [disk.record(it)]}
    disk.delete(blocks[::5])
    disk.restart()
    intact = pack.read_bytes()
    for span in rng.sample([*spans.values()], 4):
        start = rng.choice([max(0, span.start - 1), span.start + 12, span.stop]) // 512 * 512
        overwrite(pack, start, rng.choice([bytes, rng.randbytes])(512))
    os.truncate(pack, len(intact) - rng.choice([0, 5000]))
    damaged = pack.read_bytes()
    hit = {it for it, at in spans.items() if damaged[at.start : at.stop] != intact[at.start : at.stop]}
    disk.restart("index")
    disk.scrub()
    assert disk.unreadable() == hit & disk.blocks.keys()
    disk.compact()
    assert disk.unreadable() == hit & disk.blocks.keys()


def test_packs_that_are_full_of_tiny_blocks_are_not_merged_for_ever(disk, monkeypatch):
    monkeypatch.setattr(appender, "PACK_RECORDS", 4)
    for _ in range(MAX_SMALL_PACKS + 2):
        disk.put(4, 100)
    disk.compact()
    assert disk.compact() == 0


def test_holes_that_are_punched_during_the_scrub_do_not_count_as_dead(disk):
    blocks = disk.put(12, LARGE)
    disk.restart()
    steps = disk.store.packs.verify(disk.store.packs.ids())
    next(steps)
    disk.delete(blocks[:3])
    settle(disk)
    list(steps)
    assert disk.store.index.packs.dead_bytes == 3 * (50 + LARGE - LARGE_BYTES)


def test_holes_that_the_index_has_missed_do_not_count_as_dead(disk):
    blocks = disk.put(4, LARGE)
    disk.restart()
    disk.delete(blocks[:2])
    disk.store.index.flush()
    settle(disk)
    disk.restart("kill")
    assert disk.store.index.packs.dead_bytes == 2 * (50 + LARGE - LARGE_BYTES)


def test_compaction_keeps_the_order_of_the_blocks(disk):
    blocks, (pack,) = disk.put(30, 200_000), disk.packs
    disk.delete(blocks[::3])
    disk.compact()
    assert not pack.exists() and sorted(disk.blocks, key=disk.store.index.place) == list(disk.blocks)
    disk.check()


@pytest.mark.parametrize("seed", range(3))
def test_random_histories(disk, seed, monkeypatch):
    monkeypatch.setattr(appender, "MAX_PACK_BYTES", 0)
    monkeypatch.setattr(appender, "PACK_BYTES", 2 * MAX_BLOCK)
    rng, removed = random.Random(seed), {}
    for _ in range(60):
        match rng.choice(["put"] * 3 + ["remove"] * 2 + ["again", "settle", "compact", "scrub", "flush", "restart"]):
            case "put":
                disk.put(rng.randint(1, 3), rng.choice(SIZES))
            case "remove":
                blocks = rng.sample([*disk.blocks], len(disk.blocks) // 3)
                removed |= {it: disk.blocks[it] for it in blocks}
                disk.delete(blocks)
            case "again" if removed:
                block, disk.blocks[block] = removed.popitem()
                disk.store.put(block, disk.blocks[block])
            case "settle":
                settle(disk)
            case "compact":  # and maybe leave it half done
                list(zip(range(rng.randint(1, 12)), disk.store.packs.maintain(rng.random() < 0.7), strict=False))
            case "scrub":
                assert not disk.scrub()
            case "flush":
                disk.store.index.flush()
            case "restart":
                disk.restart(rng.choice(["stop", "kill", "index"]))
        assert disk.store.index.among([*disk.blocks, *removed]) == set(disk.blocks)
    disk.check()
    settle(disk)
    states = dict(disk.store.index.packs.states)
    assert not disk.scrub()
    assert all(it.dead_bytes <= states[pack].dead_bytes for pack, it in disk.store.index.packs.states.items())
    for _ in range(3):
        disk.compact()
    assert not worth_compacting(disk.store.index.packs.states, is_nearly_full=True, max_hole_bytes=0)
    disk.check()


def test_writers_removers_compaction_and_the_scrub_at_once(disk, monkeypatch):
    monkeypatch.setattr(appender, "MAX_PACK_BYTES", 0)
    monkeypatch.setattr(appender, "PACK_BYTES", 2 * MAX_BLOCK)
    is_done = threading.Event()

    def churn(seed):
        rng, own, buffer = random.Random(seed), {}, memoryview(bytearray(MAX_BLOCK))
        for _ in range(25):
            new = disk.new(2, rng.choice(SIZES[:-1]))
            assert all(type(it) is int for it in disk.store.put_many([*new.items()]))
            own |= new
            assert all(disk.store.have([*own], renew=True))
            for block in rng.sample([*own], len(own) // 4):
                assert buffer[: disk.store.read_unchecked(block, buffer)] == own.pop(block)
                while not delete(disk.store, block):  # the scrub renews a block that it finds twice
                    assert disk.store.has(block)
        return own

    def repeat(work):
        while not is_done.wait(0.001):
            work()

    def scrub():
        assert not disk.scrub()

    with ThreadPoolExecutor(6) as pool:
        chores = [pool.submit(repeat, it) for it in (disk.compact, scrub)]
        try:
            for own in pool.map(churn, range(3), timeout=50):
                disk.blocks |= own
        finally:
            is_done.set()
    for it in chores:
        it.result()
    disk.check()
    disk.restart()
    disk.restart("index")
    assert disk.store.index.totals()[0] == len(disk.blocks)
    disk.check()


def test_writers_that_come_back_share_the_next_sync(disk, monkeypatch):
    def append(self, pack, size, writes):
        real(self, pack, size, writes := list(writes))
        groups.append(sum(len(it.ranges) for it in writes) // 2)
        return 5.0

    def write(blocks):
        for block, data in blocks.items():
            disk.store.put(block, data)

    groups, real = [], pack_folder.PackFolder.append
    monkeypatch.setattr(pack_folder.PackFolder, "append", append)
    monkeypatch.setattr(appender, "MAX_LINGER_S", 5.0)
    monkeypatch.setattr(appender, "MAX_GROUP_S", 60.0)
    disk.store.packs._appender._expected, disk.store.packs._appender._sync_s = 4, 5.0
    with ThreadPoolExecutor(4) as threads:
        list(threads.map(write, [disk.new(5) for _ in range(4)]))
    assert groups == [4] * 5


@pytest.mark.parametrize("size", [100, LARGE_BYTES])
def test_a_writer_that_arrives_during_a_write_shares_its_sync(disk, monkeypatch, size):
    def pwritev(*args):
        if not late:
            late.append(threads.submit(disk.store.put, *second))
            wait_until(lambda: writer._waiting, 30, "the second writer waits")
        return real(*args)

    disk.put(1)
    first, second = (blocks := disk.new(1, LARGE_BYTES) | disk.new(1, size)).items()
    writer, late, real, syncs = disk.store.packs._appender, [], os.pwritev, []
    writer._sync_s = appender.MIN_LINGER_S
    monkeypatch.setattr(appender, "MAX_GROUP_S", 60.0)
    monkeypatch.setattr(os, "pwritev", pwritev)
    monkeypatch.setattr(os, "fdatasync", lambda fd: syncs.append(os.fstat(fd).st_size))
    with ThreadPoolExecutor(1) as threads:
        disk.store.put(*first)
    assert late[0].result() and syncs == [disk.packs[-1].stat().st_size]
    monkeypatch.undo()
    disk.blocks |= blocks
    disk.check()


def test_only_reads_in_order_get_read_ahead(disk, monkeypatch):
    blocks, advised = disk.put(100, 100_000), []
    monkeypatch.setattr(os, "posix_fadvise", lambda fd, offset, length, advice: advised.append(offset))
    buffer = memoryview(bytearray(MAX_BLOCK))
    for block in blocks[::20]:
        disk.store.read(block, buffer)
    assert not advised
    for block in blocks:
        disk.store.read(block, buffer)
    assert advised == [number * pack_folder.READ_AHEAD_BYTES for number in range(12)]
