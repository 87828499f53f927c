"""Packs under crashes and damage. tests/contract has their ordinary behaviour."""

import errno
import os
import shutil
import threading

import pytest

from p2pfs import errors
from p2pfs.disks.blocks import disk_store
from p2pfs.disks.blocks.io_jobs import read_small
from p2pfs.disks.datadir import Packing
from p2pfs.disks.index import block_index
from p2pfs.disks.packs import appender, pack_check, pack_folder
from p2pfs.formats.ipld.multihash import SHA2_256, multihash, shard_of
from tests.contract.deletion import delete
from tests.unit.disks.packs.packed_disk import BUFFER


def trace(monkeypatch, *names):
    calls = []
    for name in names:
        real = getattr(os, name)
        monkeypatch.setattr(os, name, lambda *args, name=name, real=real: calls.append(name) or real(*args))
    return calls


def fail(*args):
    raise OSError(errno.EIO, os.strerror(errno.EIO))


def fail_reads(patch, is_bad):
    pread, preadv = os.pread, os.preadv
    patch.setattr(os, "pread", lambda fd, size, at: fail() if is_bad(fd, size, at) else pread(fd, size, at))
    patch.setattr(os, "preadv", lambda fd, to, at: fail() if is_bad(fd, len(to[0]), at) else preadv(fd, to, at))


def test_a_batch_takes_one_sync_and_a_read_one_seek(disk, monkeypatch):
    disk.put(1)
    calls = trace(monkeypatch, "fsync", "fdatasync", "pwrite", "pread", "readv", "rename")
    disk.store.read(disk.put(50)[7], BUFFER)
    assert calls == ["pwrite", "fdatasync", "pread"]
    assert disk.pack_bytes == 51 * 1050 and not os.listdir(disk.folder / "blocks")


def test_reading_a_batch_takes_one_query(disk):
    blocks, queries = disk.put(128), []
    disk.store.index.flush()
    disk.store.index._recent.clear()
    disk.store.index._db.set_trace_callback(queries.append)
    assert read_small(disk.store, blocks, BUFFER) == list(disk.blocks.values())
    assert len(queries) == 1


def test_renewing_a_batch_shares_reads_and_finds_a_lost_record(disk, monkeypatch):
    blocks = disk.put(128)
    tokens = [disk.store.stat_block(it).token for it in blocks]
    calls = trace(monkeypatch, "pread")
    assert all(disk.store.have(blocks, renew=True)) and len(calls) == 16, "a window of these tests has eight"
    assert not any(map(disk.store.discard, blocks, tokens))
    os.truncate(disk.packs[0], disk.pack_bytes - 1)
    assert disk.store.have(blocks, renew=True).count(False) == 1


def test_a_batch_of_absent_blocks_takes_two_queries(disk):
    disk.put(128)
    disk.restart()
    absent, queries = [multihash(SHA2_256, b"%d" % it) for it in range(128)], []
    disk.store.index._db.set_trace_callback(queries.append)
    assert {type(it) for it in read_small(disk.store, absent, BUFFER)} == {errors.NotFound}
    assert len(queries) == 2


def test_only_small_blocks_are_packed_and_packs_are_limited(disk, monkeypatch):
    monkeypatch.setattr(appender, "PACK_BYTES", 100_000)
    for size in (65536, 65537, 65536, 0):
        disk.put(1, size)
    assert len(disk.packs) == 2 and [it.stat().st_size for it in disk.folder.glob("blocks/*/*")] == [65537]
    disk.check()


@pytest.mark.parametrize("listed", [0, 4096])
@pytest.mark.parametrize("how", ["stop", "kill", "index"])
def test_puts_and_removals_survive(disk, monkeypatch, how, listed):
    monkeypatch.setattr(disk_store, "MAX_LISTED_BLOCKS", listed)
    old = disk.put(20)
    disk.restart()
    disk.delete(old[:5] + disk.put(20)[:5])
    token = disk.store.stat_block(old[9]).token
    disk.restart(how)
    disk.check()
    assert disk.store.index.packs.dead_bytes == 10 * 1050
    assert disk.store.discard(old[9], token) == (how == "stop"), "otherwise a renewal may have been lost"


def test_a_start_reads_only_the_packs_that_the_index_lacks(disk, monkeypatch):
    disk.put(100)
    disk.restart()
    disk.put(1)
    disk.store.index._disconnect()
    calls = trace(monkeypatch, "fdatasync", "pread", "preadv")
    disk.open()
    assert calls == ["fdatasync", "preadv"], "what it finds there counts as durable"


@pytest.mark.parametrize("tail", [b"\xf7pk1", bytes(5000), b"\xf7pk1" * 5000], ids=len)
def test_a_torn_tail_costs_nothing(disk, tail):
    disk.put(10)
    with disk.packs[0].open("ab") as file:
        file.write(tail)
    disk.put(10)
    disk.restart("index")
    disk.check()


@pytest.mark.parametrize("how", ["read", "scrub", "index"])
@pytest.mark.parametrize("at", [-50, -45, -39, -36, -35, -34, -33, -1, 0, 999])
def test_a_flipped_bit_costs_at_most_its_block(disk, at, how):
    block = disk.put(20)[7]
    record = disk.record(block)
    record.overwrite(bytes([record.path.read_bytes()[record.offset + at] ^ 4]), at)
    lost = set() if at == -45 else {block}  # a damaged mark is no removal
    if how == "index":
        disk.restart(how)
    elif how == "scrub":
        assert disk.scrub() == lost and not disk.scrub()
    assert disk.unreadable() == lost and disk.store.has(block) != bool(lost)
    assert disk.store.quarantined() == (at >= 0 and how != "index")
    disk.store.put(block, disk.blocks[block])
    disk.restart("index")
    assert not disk.unreadable()


def test_a_put_replaces_a_corrupt_record(disk):
    (block,) = disk.put(1)
    disk.record(block).flip_bit()
    assert disk.store.put(block, disk.blocks[block])
    disk.check()


def test_a_stored_pack_is_not_taken_for_records(disk):
    inner = disk.put(3)
    data = disk.packs[0].read_bytes()
    disk.delete(inner)
    disk.store.put(outer := multihash(SHA2_256, data), memoryview(data))
    disk.record(outer).overwrite(b"\0", -50)
    disk.restart("index")
    assert disk.store.usage().blocks == 0


def test_a_bad_sector_costs_its_blocks_until_it_can_be_read_again(disk, monkeypatch):
    blocks = disk.put(30)
    disk.delete(blocks[20:])
    monkeypatch.setattr(pack_check, "MIN_RETRY_S", 0)
    with monkeypatch.context() as patch:
        fail_reads(patch, lambda fd, size, at: 4096 - size < at < 8192)
        assert disk.scrub() == set(blocks[3:8]) == disk.unreadable()
        disk.compact()
        assert disk.pack_bytes == 30 * 1050
    disk.compact()
    disk.check()


@pytest.mark.parametrize("left", [None, 5])
@pytest.mark.parametrize("notice", ["listing", "start"])
def test_a_lost_or_shortened_pack_is_reported_and_found_again(disk, left, notice):
    blocks = disk.put(20)
    data = (pack := disk.packs[0]).read_bytes()
    os.truncate(pack, left * 1050 + 70) if left else pack.unlink()
    list(disk.store.iterate(shard_of(blocks[-1]))) if notice == "listing" else disk.restart()
    assert disk.store.take_changed_shards(only_losses=True) == set(map(shard_of, blocks[left:]))
    assert disk.store.usage().blocks == (left or 0)
    disk.put(2)
    pack.write_bytes(data)
    disk.store.recount()
    disk.check()


def test_a_failed_sync_acknowledges_nothing(disk, monkeypatch):
    disk.put(3)
    with monkeypatch.context() as patch:
        patch.setattr(os, "fdatasync", fail)
        assert all(isinstance(it, errors.NoSpace) for it in disk.store.put_many(list(disk.new(3).items())))
    disk.put(3)
    disk.check()
    assert len(disk.packs) == 2


@pytest.mark.parametrize("is_batch", [False, True])
@pytest.mark.parametrize("at", [0, 1, 20, 33, 37, 45, 52])
def test_a_damaged_index_entry_hides_no_block(disk, at, is_batch):
    block = disk.put(300, 10)[0]
    disk.store.close()
    data = bytearray((path := disk.folder / "index/data_dir.sqlite").read_bytes())
    row = data[(start := data.index(block[2:])) : start + 60]
    path.write_bytes(data.replace(row, row[:at] + bytes([row[at] ^ 0x80]) + row[at + 1 :]))
    disk.open()
    if is_batch:
        assert read_small(disk.store, [block, multihash(SHA2_256, b"absent")], BUFFER)[0] == disk.blocks[block]
    assert not disk.unreadable() and disk.store.index.drops == 1


def test_a_damaged_key_hides_no_block_that_was_absent_before(disk):
    disk.put(300, 10)
    ((block, content),), index = disk.new(1, 10).items(), disk.store.index
    assert isinstance(read_small(disk.store, [block], BUFFER)[0], errors.NotFound)
    disk.store.put_many([(block, content)])
    index.flush()
    index._db.execute("PRAGMA wal_checkpoint(TRUNCATE)")
    data = bytearray((path := disk.folder / "index/data_dir.sqlite").read_bytes())
    data[data.rindex(block_index.key_of(block)) + 20] ^= 0x80
    path.write_bytes(data)
    index._db.execute("PRAGMA shrink_memory")  # as other work would empty both caches
    index._recent.clear()
    assert read_small(disk.store, [block], BUFFER) == [content]


def test_a_key_that_has_turned_into_text_hides_no_block(disk):
    block = disk.put(300, 10)[0]
    disk.store.close()
    data = bytearray((path := disk.folder / "index/data_dir.sqlite").read_bytes())
    data[data.rindex(block_index.key_of(block)) - 4] ^= 1  # its type, in the row's header
    path.write_bytes(data)
    disk.open()
    assert not disk.unreadable() and disk.store.index.drops == 1


def test_reads_and_writes_go_on_while_the_index_cannot_be_written(disk, monkeypatch):
    monkeypatch.setattr(block_index, "MAX_PENDING", 10)
    disk.store.index._db.execute("PRAGMA max_page_count = 1")
    disk.put(1500, 10)
    assert not disk.unreadable() and not disk.store.index.drops and disk.store.index._pending
    disk.store.abandon()
    shutil.rmtree(disk.folder / "index")
    (disk.folder / "index").touch()
    disk.open()
    assert not disk.unreadable()


@pytest.mark.parametrize("has_own_index", [False, True])
def test_files_are_packed_with_their_leases(disk, has_own_index):
    disk.options = {"index_path": str(disk.folder / "other.sqlite")} if has_own_index else {}
    disk.restart()
    disk.store.packs.packing = Packing.NONE
    blocks, large = disk.put(100), disk.put(1, 70_000)
    assert disk.store.has(blocks[0], renew=True)
    leases = list(map(disk.store.stat_block, blocks))
    disk.restart()
    sum(disk.store.packer.steps())
    disk.restart()
    disk.pack_files()
    disk.check()
    assert list(disk.folder.glob("blocks/*/*")) == [disk.record(large[0]).path]
    assert list(map(disk.store.stat_block, blocks)) == leases
    disk.restart()
    assert not disk.store.index.unpacked_shards


def test_a_rollback_does_not_take_a_file_that_the_index_lacked(disk):
    disk.store.packs.packing = Packing.NONE
    (block,) = disk.put(1)
    disk.store.packs.packing = Packing.ALL
    disk.store.index.remove(block)
    token = disk.store.put(block, disk.blocks[block])
    disk.pack_files()
    assert not disk.store.discard(block, token)
    assert not disk.unreadable() and disk.record(block).header


def test_a_pack_with_a_lasting_bad_sector_goes_to_the_quarantine(disk, monkeypatch):
    blocks, inode = disk.put(30), disk.packs[0].stat().st_ino
    monkeypatch.setattr(pack_check, "MAX_RETRY_S", 0)
    fail_reads(monkeypatch, lambda fd, size, at: at < 4096 and os.fstat(fd).st_ino == inode)
    disk.scrub(), disk.compact()
    assert disk.unreadable() == set(blocks[:4]) and disk.store.quarantined() == 1 and not disk.store.index.packs.doubted


def test_a_removal_during_a_scrub_hides_no_damage(disk):
    blocks = disk.put(30)
    disk.record(blocks[20]).flip_bit()
    next(steps := disk.store.packs.verify(disk.store.packs.ids()))
    disk.delete(blocks[:1])
    assert [block for it in steps for block in it.corrupt] == [blocks[20]]


@pytest.mark.parametrize("call", ["fdatasync", "pwrite"])
def test_a_disk_that_can_only_be_read_is_indexed(disk, monkeypatch, call):
    disk.put(5)
    shutil.copy(disk.packs[0], disk.packs[0].with_stem("0" * 12))
    monkeypatch.setattr(os, call, fail)
    disk.restart("index")
    assert not disk.unreadable()


def test_a_damaged_key_hides_no_other_shards(disk):
    first = min(disk.put(30))
    disk.store.close()
    path = disk.folder / "index/data_dir.sqlite"
    path.write_bytes(path.read_bytes().replace(first[2:], bytes([first[2] ^ 0x80]) + first[3:]))
    disk.open()
    disk.store.occupied_shards()
    assert all(map(disk.store.has, sorted(disk.blocks)[5:]))


def test_a_file_that_cannot_be_deleted_stops_no_other_and_misses_no_renewal(disk, monkeypatch):
    disk.store.packs.packing = Packing.NONE
    block = disk.put(100)[0]
    with monkeypatch.context() as patch:
        patch.setattr(os, "unlink", fail)
        disk.pack_files()
    token = disk.store.stat_block(block).token
    assert disk.store.has(block, renew=True) and disk.pack_bytes == 100 * 1050
    disk.packs[0].unlink()
    assert not disk.store.discard(block, token) and not disk.unreadable()


@pytest.mark.trouble
def test_threads_lose_nothing_while_packs_are_compacted_and_the_index_is_lost(disk):
    def write(blocks):
        for number, (block, data) in enumerate(blocks.items()):
            disk.store.put(block, data)
            assert disk.store.has(block, renew=True)
            if number % 2:
                # If the index is lost between the two steps of `delete`, the block counts as renewed, and stays.
                assert any(delete(disk.store, block) for _ in range(10))
            else:
                kept[block] = data

    def run(call, *args):
        try:
            call(*args)
        except BaseException as error:  # noqa: BLE001  the test reports it
            failures.append(error)

    def repeat(call):
        while any(it.is_alive() for it in writers):
            call()

    def read():
        assert not disk.unreadable()
        if disk.rng.random() < 0.02:
            with disk.store.index._lock:
                disk.store.index._drop()

    def compact():
        disk.store.packs._retry_at = {}
        disk.compact()

    disk.put(50)
    kept, failures = {}, []
    writers = [threading.Thread(target=run, args=(write, disk.new(150))) for _ in range(3)]
    threads = writers + [threading.Thread(target=run, args=(repeat, it)) for it in (compact, disk.scrub, read)]
    for step in (threading.Thread.start, threading.Thread.join):
        any(map(step, threads))
    disk.blocks |= kept
    assert not failures and not disk.unreadable()
    disk.restart("index")
    assert not disk.unreadable() and not disk.store.quarantined()


@pytest.mark.parametrize(("owner", "step"), [(appender.Appender, "append"), (pack_folder, "make_folder")])
def test_a_write_that_meets_an_unmount_fails_and_leaves_the_mount_point_empty(disk, monkeypatch, owner, step):
    def unmount_first(*args):
        disk.folder.rename(shelf)
        disk.folder.mkdir()
        real(*args)

    real, shelf = getattr(owner, step), disk.folder.with_name(f"{disk.folder.name}-shelf")
    monkeypatch.setattr(owner, step, unmount_first)
    (outcome,) = disk.store.put_many(list(disk.new(1).items()))
    assert isinstance(outcome, errors.NoSpace) and not os.listdir(disk.folder)
    shelf.rename(disk.folder)
    monkeypatch.undo()
    disk.put(1)
    disk.check()
