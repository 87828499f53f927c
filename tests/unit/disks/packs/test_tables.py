"""The tables of contents of packs, and the index that is rebuilt from them."""

import os

import pytest

from p2pfs.disks.datadir import Packing
from p2pfs.disks.index.pack_locations import Place, record_bytes
from p2pfs.disks.packs import appender, pack_check, pack_format, pack_store, pack_table
from p2pfs.disks.packs.pack_folder import PackFolder, shard_of_pack
from p2pfs.disks.packs.records import Records
from p2pfs.formats.ipld.multihash import DIGEST_SIZES, multihash
from tests.unit.disks.packs.large_disk import LARGE, allocated_bytes, large_disk, overwrite, settle


@pytest.fixture
def disk(tmp_path):
    disk = large_disk(tmp_path)
    yield disk
    disk.store.abandon()


@pytest.fixture
def scans(monkeypatch):
    """The packs that were read in order."""
    packs, windows = [], PackFolder.windows
    monkeypatch.setattr(PackFolder, "windows", lambda self, *a, **k: packs.append(a[0]) or windows(self, *a, **k))
    return packs


def table_of(disk):
    (pack,) = disk.store.packs.ids()
    return disk.store.packs.removals.contents(pack)


def list_its_shard(disk, pack):
    disk.store.iterate(shard_of_pack(bytes.fromhex(pack.stem)))


def drop_index_once(monkeypatch, after):
    """Lose the index in the middle of the adoptions, as when an entry fails its checksum."""
    adopt, calls = Records.adopt, []

    def failing(self, *args, **options):
        calls.append(args)
        if len(calls) == after + 1:
            self.index._drop()
            self.index.create_if_dropped()
        adopt(self, *args, **options)

    monkeypatch.setattr(Records, "adopt", failing)


def test_a_lost_index_is_rebuilt_from_the_tables(disk, scans):
    blocks = disk.put(3, LARGE) + disk.put(5)
    disk.delete(blocks[::4])
    settle(disk)  # while the pack is open
    disk.restart()
    disk.delete(blocks[1::4])
    settle(disk)
    states = dict(disk.store.index.packs.states)
    disk.restart()
    disk.restart("index")
    assert not scans and disk.store.index.among(blocks) == set(disk.blocks)
    assert disk.store.index.packs.states == states
    disk.check()


@pytest.mark.parametrize("count", [20, 500])
def test_a_removal_decodes_only_its_own_entry(disk, monkeypatch, count):
    blocks = disk.put(count, 10)
    disk.restart()
    disk.delete(removed := [blocks[0], blocks[7], blocks[-1]])
    decoded = []
    monkeypatch.setattr(pack_table, "Place", lambda *fields: decoded.append(fields) or Place(*fields))
    settle(disk)
    assert len(decoded) == len(removed)
    assert [block for block, _ in table_of(disk).removed()] == removed


def test_a_table_takes_hashes_of_all_lengths():
    names = [multihash(code, b"\n%d" % it) for it, code in enumerate([*DIGEST_SIZES] * 2)]
    entries = [(name, Place(bytes(6), 256 * it, 10)) for it, name in enumerate(names)]
    data = bytes(4000) + pack_table.encode(bytes(6), 4000, entries, ())
    table = pack_table.parse(bytes(6), len(data), lambda offset: data[offset:])
    assert table.entries() == entries
    assert table._replace(marks=table.with_marks([300, 768, 1280, 4000])).removed() == [entries[3], entries[5]]


def test_a_stop_during_a_collection_does_not_delay_the_start(disk, scans, monkeypatch):
    blocks = disk.put(8, LARGE)
    disk.restart()
    full_bytes = allocated_bytes(disk)
    disk.delete(blocks[:1])
    monkeypatch.setattr(pack_store, "CLOSE_S", -1.0)
    disk.store.close()
    disk.open()
    assert not scans and table_of(disk) is None
    disk.check()
    assert not disk.scrub() and table_of(disk) and allocated_bytes(disk) < full_bytes - LARGE // 2
    disk.check()


def test_a_table_that_lacks_a_mark_is_not_used(disk):
    blocks = disk.put(3, LARGE)
    disk.restart()
    disk.delete(blocks[:1])
    disk.store.abandon()
    (disk.folder / "index" / "disk.sqlite").unlink()
    disk.open()
    assert disk.store.index.among(blocks) == set(disk.blocks)


def test_a_listing_finds_what_the_index_hides(disk):
    (block, *_), (pack,) = disk.put(3), disk.packs
    disk.restart()
    disk.store.index.repoint(block, disk.store.index.place(block), None)
    list_its_shard(disk, pack)
    assert not disk.unreadable()


def test_the_scrub_leaves_a_table_in_use(disk, monkeypatch):
    monkeypatch.setattr(pack_check, "SPARE_BYTES", -8192)  # as if it took more space than it should
    disk.put(10, LARGE)
    disk.restart()
    assert not disk.scrub() and table_of(disk)


def test_the_scrub_does_not_look_up_the_live_blocks_again_for_the_table(disk, monkeypatch):
    blocks = disk.put(2, LARGE) + disk.put(10)
    disk.delete(blocks[-1:])
    disk.restart()
    asked, among = [], disk.store.index.among
    monkeypatch.setattr(disk.store.index, "among", lambda it: asked.extend(it) or among(it))
    assert not disk.scrub() and table_of(disk) and asked == blocks[-1:]


def test_a_lost_mark_does_not_make_up_for_a_damaged_header(disk):
    blocks = disk.put(10)
    revived, damaged = disk.record(blocks[0]), disk.record(blocks[5])
    disk.delete(blocks[:1])
    disk.restart()
    revived.overwrite(bytes(4), pack_format.MARK_AT - len(revived.header))
    damaged.overwrite(b"x", -len(damaged.header))
    assert disk.scrub() == {blocks[5]} and table_of(disk) is None


def test_a_removal_during_the_scrub_does_not_make_up_for_a_damaged_header(disk):
    blocks = disk.put(10)
    disk.restart()
    record = disk.record(blocks[5])
    record.overwrite(b"x", -len(record.header))
    for step in disk.store.packs.verify(disk.store.packs.ids()):
        if step.corrupt:
            disk.delete(blocks[:1])
    assert table_of(disk) is None


def test_a_table_is_not_used_if_a_record_is_lost_after_the_scrub_has_read_it(disk):
    blocks = disk.put(10)
    disk.restart()
    record = disk.record(blocks[5])
    for step in disk.store.packs.verify(disk.store.packs.ids()):
        if blocks[5] in step.intact:
            record.overwrite(b"x", -len(record.header))
            assert disk.unreadable()
    assert table_of(disk) is None


def test_a_removal_during_the_scrub_does_not_make_up_for_a_zeroed_record(disk):
    blocks, (pack,) = disk.put(10), disk.packs
    disk.restart()
    place = disk.store.index.place(blocks[5])
    overwrite(pack, place.offset, bytes(record_bytes(blocks[5], place.size)))
    disk.scrub()
    disk.store.packs.resolve_doubts()
    for step in disk.store.packs.verify([place.pack]):
        if blocks[0] in step.intact:
            disk.delete(blocks[:1])
    assert table_of(disk) is None


def test_an_index_that_is_lost_again_while_tables_are_read_hides_nothing(disk, monkeypatch):
    disk.put(10)
    disk.restart()
    drop_index_once(monkeypatch, after=5)
    disk.restart("index")
    disk.check()


def test_an_index_that_is_lost_while_the_last_appends_are_read_hides_nothing(disk, monkeypatch):
    disk.put(5)
    disk.store.index.flush()
    disk.put(5)
    drop_index_once(monkeypatch, after=1)
    disk.store.index._disconnect()
    disk.open()
    assert not disk.unreadable()


def test_a_record_that_has_lost_its_mark_and_is_stored_again_stays(disk):
    blocks = disk.put(10)
    record, data = disk.record(blocks[0]), disk.blocks[blocks[0]]
    disk.delete(blocks[:1])
    disk.restart()
    record.overwrite(bytes(4), pack_format.MARK_AT - len(record.header))
    disk.scrub()
    disk.store.put(blocks[0], data)
    disk.blocks[blocks[0]] = data
    disk.restart()
    disk.restart("index")
    assert not disk.unreadable()


def test_a_pack_with_a_damaged_header_is_not_read_at_every_listing(disk, scans):
    (block, *_), (pack,) = disk.put(10), disk.packs
    disk.restart()
    record = disk.record(block)
    record.overwrite(b"x", -len(record.header))
    assert disk.scrub() == {block}
    disk.store.packs.resolve_doubts()
    scans.clear()
    list_its_shard(disk, pack)
    assert not scans


def test_damage_to_a_table_costs_nothing(disk):
    blocks, (pack,) = disk.put(1, LARGE) + disk.put(2), disk.packs
    disk.delete(blocks[1:2])
    disk.restart()
    table, intact = table_of(disk), pack.read_bytes()
    for offset in [*range(table.place.offset, table.end, 13), table.marks_at + pack_table.MARK_BYTES, table.end - 1]:
        overwrite(pack, offset, bytes([intact[offset] ^ 16]))
        disk.store.abandon()
        (disk.folder / "index" / "disk.sqlite").unlink()
        disk.open()
        assert disk.store.index.among(blocks) == set(disk.blocks) and not disk.unreadable(), offset
        overwrite(pack, offset, intact[offset : offset + 1])


def test_no_part_of_a_table_passes_for_one(disk):
    disk.put(3)
    disk.restart()
    table, data = table_of(disk), disk.packs[0].read_bytes()
    for end in range(len(data) + 1):
        found = pack_table.parse(table.place.pack, end, lambda offset, end=end: data[offset:end])
        assert found == (table if end == len(data) else None)


def test_a_table_of_the_size_of_a_large_block_gets_no_hole(disk):
    disk.put(6000, 10)
    disk.restart()
    assert table_of(disk).place.size >= pack_format.LARGE_BYTES
    assert not disk.scrub() and len(table_of(disk).live()) == 6000


def test_a_disk_that_is_not_upgraded_gets_only_small_records_without_padding(disk, monkeypatch):
    monkeypatch.setattr(appender, "PACK_BYTES", 8192)
    disk.store.packs.packing = Packing.SMALL
    small = [block for _ in range(3) for block in disk.put(10)]
    large = disk.put(1, LARGE) + disk.put(1, 65537)
    disk.store.close()
    assert disk.pack_bytes == len(small) * 1050
    assert all(os.path.getsize(disk.record(it).path) == len(disk.blocks[it]) for it in large)
