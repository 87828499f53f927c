"""Tests that the live set's table loses no block: in memory, spilled to disk, or on a full disk."""

import errno
import os
import tempfile
import threading
from collections.abc import Iterable
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from p2pfs.disks.index import live_table
from p2pfs.disks.index.live_block import LiveBlock
from p2pfs.disks.index.live_table import PARTITIONS, LiveTable
from p2pfs.formats.ipld.multihash import BLAKE3, SHA2_256, multihash

RECORD_BYTES = 46
FEW_BLOCKS = [multihash(code, b"%d" % number) for number in range(6) for code in (SHA2_256, BLAKE3)]
LIVE_BLOCKS = st.lists(
    st.tuples(st.sampled_from(FEW_BLOCKS), st.integers(0, 4), st.integers(0, 3), st.booleans()).map(
        lambda fields: LiveBlock(*fields)
    ),
    max_size=40,
)


def make_blocks(count: int, copies: int = 1) -> list[LiveBlock]:
    return [LiveBlock(multihash(SHA2_256, b"%d" % number), copies, number, False) for number in range(count)]


def all_blocks(table: LiveTable) -> dict[bytes, LiveBlock]:
    return {block: live for number in range(PARTITIONS) for block, live in table.partition(number).items()}


def merged(entered: Iterable[LiveBlock]) -> dict[bytes, LiveBlock]:
    """Merge records as specified: the highest replica count and size, and a branch if any record says so."""
    by_block: dict[bytes, LiveBlock] = {}
    for live in entered:
        other = by_block.get(live.block, live)
        by_block[live.block] = LiveBlock(live.block, max(live.replicas, other.replicas), max(live.size, other.size),
                                 live.is_branch or other.is_branch)
    return by_block


def files_in(folder: Path) -> dict[str, int]:
    return {path.name: path.stat().st_size for path in folder.iterdir()} if folder.exists() else {}


def test_small_set_stays_in_memory(tmp_path: Path) -> None:
    table = LiveTable(tmp_path / "audit", memory_bytes=1000 * RECORD_BYTES)
    table.add(make_blocks(1000))
    assert not (tmp_path / "audit").exists()
    assert all_blocks(table) == merged(make_blocks(1000))


@pytest.mark.trouble
@settings(max_examples=60)
@given(LIVE_BLOCKS, st.sets(st.sampled_from(FEW_BLOCKS)))
def test_find_agrees_with_partition(entered: list[LiveBlock], wanted: set[bytes]) -> None:
    with tempfile.TemporaryDirectory() as folder:
        table = LiveTable(folder + "/audit", memory_bytes=10 * RECORD_BYTES)
        table.add(entered)
        for number in range(PARTITIONS):
            expected = {block: live for block, live in table.partition(number).items() if block in wanted}
            assert table.find(number, wanted) == expected


def test_partition_is_first_digest_byte(tmp_path: Path) -> None:
    table = LiveTable(tmp_path / "audit")
    table.add(make_blocks(2000))
    for number in range(PARTITIONS):
        assert {block[2] for block in table.partition(number)} <= {number}


def test_large_set_spills_and_close_removes_files(tmp_path: Path) -> None:
    folder = tmp_path / "audit"
    table = LiveTable(folder, memory_bytes=100 * RECORD_BYTES)
    table.add(make_blocks(1000))
    sizes = files_in(folder)
    assert all(name.startswith("bucket-") and len(name) == 9 for name in sizes)
    assert 900 * RECORD_BYTES <= sum(sizes.values()) <= 1000 * RECORD_BYTES
    assert all_blocks(table) == merged(make_blocks(1000)) == all_blocks(table), "reading changes nothing"
    table.add(make_blocks(1000, copies=3))
    assert all_blocks(table) == merged(make_blocks(1000, copies=3)), "what was added later counts too"
    table.close()
    assert not folder.exists() and not all_blocks(table)


@pytest.mark.trouble
@settings(max_examples=60)
@given(batches=st.lists(LIVE_BLOCKS, max_size=6), memory=st.integers(0, 30))
def test_duplicates_are_merged_wherever_they_are(
    tmp_path_factory: pytest.TempPathFactory, batches: list[list[LiveBlock]], memory: int
) -> None:
    table = LiveTable(tmp_path_factory.mktemp("inventory"), memory_bytes=memory * RECORD_BYTES)
    for batch in batches:
        table.add(batch)
    assert all_blocks(table) == merged(live for batch in batches for live in batch)
    table.close()


def test_a_full_disk_costs_memory_only(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    left = 200  # fail during the second spill, after the first has written its records

    def write_all(fd: int, data: memoryview) -> None:
        nonlocal left
        left -= 1
        if left <= 0:
            os.write(fd, data[: len(data) // 2])
            raise OSError(errno.ENOSPC, "No space left on device")
        os.write(fd, data)

    monkeypatch.setattr(live_table, "write_all", write_all)
    table = LiveTable(tmp_path / "audit", memory_bytes=300 * RECORD_BYTES)
    table.add(make_blocks(1000))
    table.add(make_blocks(2000))
    assert left == 0, "it does not try again and again"
    assert all_blocks(table) == merged(make_blocks(2000))
    table.close()
    assert not (tmp_path / "audit").exists()


def test_a_folder_that_cannot_be_made_costs_memory_only(tmp_path: Path) -> None:
    (tmp_path / "file").write_bytes(b"")
    table = LiveTable(tmp_path / "file" / "audit", memory_bytes=0)
    table.add(make_blocks(100))
    assert all_blocks(table) == merged(make_blocks(100))


def test_files_of_an_earlier_process_are_not_read(tmp_path: Path) -> None:
    LiveTable(tmp_path / "audit", memory_bytes=0).add(make_blocks(50))
    reopened = LiveTable(tmp_path / "audit", memory_bytes=0)
    assert not (tmp_path / "audit").exists()
    reopened.add(make_blocks(3))
    assert all_blocks(reopened) == merged(make_blocks(3))


def test_files_that_cannot_be_removed_are_not_read(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(path: str) -> None:
        raise OSError(errno.EROFS, "Read-only file system")

    table = LiveTable(tmp_path / "audit", memory_bytes=0)
    table.add(make_blocks(50))
    monkeypatch.setattr(os, "unlink", refuse)
    table.close()
    table.add(make_blocks(30, copies=2))
    assert all_blocks(table) == merged(make_blocks(30, copies=2))


def test_truncated_spill_file_raises(tmp_path: Path) -> None:
    table = LiveTable(tmp_path / "audit", memory_bytes=0)
    [live] = make_blocks(1)
    table.add([live, live])
    [name] = files_in(tmp_path / "audit")
    os.truncate(tmp_path / "audit" / name, RECORD_BYTES)
    with pytest.raises(OSError, match=name):
        table.partition(live.block[2])


def test_oversized_values_are_clamped(tmp_path: Path) -> None:
    block = FEW_BLOCKS[0]
    table = LiveTable(tmp_path / "audit")
    table.add([LiveBlock(block, 10**9, 2**53, True)])
    assert table.partition(block[2]) == {block: LiveBlock(block, 2**16 - 1, 2**32 - 1, True)}
    with pytest.raises(ValueError, match="names no stored block"):
        table.add([LiveBlock(multihash(0, b"inline"), 1, 6, False)])


def test_a_search_misses_no_record_that_another_thread_spills(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    table, (live,) = LiveTable(tmp_path, memory_bytes=RECORD_BYTES), make_blocks(1)
    table.add([live, live, live._replace(replicas=3)])  # the last one is still in memory
    adding, read = threading.Thread(target=table.add, args=([live],)), table._read

    def read_slowly(*args: int) -> bytes:
        adding.start()
        adding.join(0.05)
        return read(*args)

    monkeypatch.setattr(table, "_read", read_slowly)
    assert table.find(live.block[2], [live.block])[live.block].replicas == 3
    adding.join()
