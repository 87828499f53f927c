"""Deleting on a full file system that needs space for every overwrite, and frees only whole extents."""

import contextlib
import os

import pytest

from devtools.harness import loop_disk
from p2pfs.catalog.catalog import Catalog
from p2pfs.ledger.storage.reserved_space import SLICE_BYTES, LedgerReserve
from tests.contract.deletion import delete
from tests.fault.small_disk import fill
from tests.unit.catalog.catalog_records import pin
from tests.unit.disks.packs.packed_disk import PackedDisk

pytestmark = pytest.mark.trouble


@pytest.fixture
def disk(tmp_path):
    try:
        with loop_disk.disk(tmp_path, "btrfs", 256 * 2**20) as mounted:
            disk = PackedDisk(mounted, index_path=str(tmp_path / "index.sqlite"))
            yield disk
            disk.store.abandon()
    except loop_disk.NoDisk as error:
        pytest.skip(str(error))


@pytest.mark.parametrize("batch", [50, 2000], ids=["small extents", "one extent"])
@pytest.mark.parametrize("step", [1, 3])
def test_removals_free_space(disk, batch, step):
    blocks = [block for _ in range(4000 // batch) for block in disk.put(batch, 8350)]
    disk.compact()
    fill(disk.folder)
    disk.delete(blocks[::step])
    assert not any(map(disk.store.has, blocks[::step])) and not disk.scrub()
    disk.compact()
    disk.check()
    assert len(disk.blocks) * 8400 <= disk.pack_bytes <= len(disk.blocks) * 8450, "a table takes 46 B for each record"
    loop_disk.used(disk.folder)
    disk.put(len(blocks[::step]) // 2, 8350)


def test_marks_follow_when_there_is_space(disk):
    blocks = disk.put(20_000, 462)
    disk.compact()
    fill(disk.folder)
    disk.delete(blocks[::100])  # too few for a compaction
    disk.compact()
    assert not disk.scrub() and not any(map(disk.store.has, blocks[::100]))
    os.unlink(disk.folder / "ballast")
    disk.compact()
    disk.check()


def test_pins_are_removed(disk):
    with contextlib.closing(Catalog(disk.folder / "catalog.sqlite")) as catalog:
        catalog.merge([pin(number) for number in range(2000)])
        fill(disk.folder)
        for number in range(100):
            catalog.merge([pin(number, stamp=100, removed=True)])
        assert catalog.counts() == (1900, 100)


def test_the_ledger_gets_its_reserve_a_slice_at_a_time(disk):
    (reserve := LedgerReserve(disk.folder / "ledger.sqlite")).refill()
    before = loop_disk.used(disk.folder)
    assert all(reserve.release() for _ in range(8))
    assert before - loop_disk.used(disk.folder) == pytest.approx(8 * SLICE_BYTES, rel=0.1)


def test_a_crash_only_undoes_removals(disk):
    blocks = disk.put(500, 8350)
    fill(disk.folder)
    assert all(delete(disk.store, it) for it in blocks[::2])
    disk.restart("kill")
    disk.scrub()
    assert disk.unreadable() <= set(blocks[::2])
