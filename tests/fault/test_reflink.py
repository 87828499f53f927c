"""Tests reflinks: on a file system that supports them, neither `store` nor `get` duplicates a file's data."""

import contextlib
import os
import random
from collections.abc import Iterator
from pathlib import Path

import pytest

from devtools.harness import loop_disk as harness_disk
from devtools.harness.cluster import Cluster
from devtools.harness.loop_disk import used
from p2pfs.disks.blocks import io_jobs, reflink
from p2pfs.disks.blocks.disk_store import DiskStore
from p2pfs.disks.blocks.io_jobs import export_block, ingest_file_leaf
from p2pfs.formats.ipld.multihash import SHA2_256, multihash
from p2pfs.protocol.wire import MAX_BLOCK

MIB = 1024 * 1024
SIZE = 8 * MIB + 1000


@pytest.fixture(scope="module", params=["xfs", "btrfs"])
def disk(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    """A small private file system with reflink support."""
    try:
        with harness_disk.disk(tmp_path_factory.mktemp("image"), request.param, 400 * MIB) as mounted:
            yield mounted
    except harness_disk.NoDisk as reason:
        pytest.skip(str(reason))


@pytest.fixture
def store(disk: Path) -> Iterator[DiskStore]:
    (disk / "data").mkdir(exist_ok=True)
    with contextlib.closing(DiskStore(disk / "data")) as store:  # or its files would keep the disk from unmounting
        yield store


def test_store_and_get_use_no_extra_space(disk: Path, store: DiskStore) -> None:
    buffer, data = memoryview(bytearray(MAX_BLOCK)), random.Random(1).randbytes(SIZE)
    (disk / "file").write_bytes(data)
    before = used(disk)
    with open(disk / "file", "rb") as file:
        leaves = [
            ingest_file_leaf(file.fileno(), at, store, buffer[: min(MIB, SIZE - at)], SHA2_256, lambda block: True)
            for at in range(0, SIZE, MIB)
        ]
    assert [it.block for it in leaves] == [multihash(SHA2_256, data[at : at + MIB]) for at in range(0, SIZE, MIB)]
    assert all(it.is_local and it.token for it in leaves) and used(disk) - before < MIB
    (disk / "file").write_bytes(bytes(SIZE))  # changing the source file must not change the stored blocks
    with open(disk / "again", "wb") as again:
        again.truncate(SIZE)
        for number, it in enumerate(leaves):
            length = store.read(it.block, buffer)
            export_block(store, it.block, buffer[:length], again.fileno(), number * MIB)
    assert (disk / "again").read_bytes() == data
    assert used(disk) - before < SIZE + MIB, "the changed file has its own room, what was fetched has none"
    (disk / "again").write_bytes(bytes(SIZE))
    assert [store.read(it.block, buffer) for it in leaves][-1] == 1000


def test_concurrent_write_does_not_affect_clone(disk: Path, store: DiskStore, monkeypatch: pytest.MonkeyPatch) -> None:
    buffer, old = memoryview(bytearray(MIB)), random.Random(4).randbytes(MIB)
    path = disk / "changing"
    path.write_bytes(old)
    os.utime(path, ns=(0, 0))
    monkeypatch.setattr(reflink, "SAME_TIMESTAMP_NS", -10**18)
    real = io_jobs.read_range

    def read(fd: int, offset: int, view: memoryview) -> None:
        if os.readlink(f"/proc/self/fd/{fd}") == str(path):
            path.write_bytes(bytes(MIB))
        real(fd, offset, view)

    monkeypatch.setattr(io_jobs, "read_range", read)
    with open(path, "rb") as file:
        leaves = io_jobs.ingest_file_leaf(file.fileno(), 0, store, buffer, SHA2_256, lambda block: True)
    assert (
        leaves.block == multihash(SHA2_256, old) and store.read(leaves.block, memoryview(bytearray(MAX_BLOCK))) == MIB
    )


def test_clone_of_unowned_leaf_is_removed(disk: Path, store: DiskStore) -> None:
    buffer = memoryview(bytearray(MIB))
    (disk / "other").write_bytes(random.Random(2).randbytes(MIB))
    with open(disk / "other", "rb") as file:
        assert not ingest_file_leaf(file.fileno(), 0, store, buffer, SHA2_256, lambda block: False).is_local
    assert not [path for path in (disk / "data" / "temp").rglob("*") if path.is_file()]


def test_a_file_on_another_disk_is_copied(disk: Path, store: DiskStore, tmp_path: Path) -> None:
    buffer = memoryview(bytearray(MIB))
    (tmp_path / "file").write_bytes(random.Random(3).randbytes(MIB))
    with open(tmp_path / "file", "rb") as file:
        for _ in range(2):
            assert ingest_file_leaf(file.fileno(), 0, store, buffer, SHA2_256, lambda block: True).is_local


def test_reflinked_get_returns_file_or_reports_damage(disk: Path) -> None:
    (disk / "long").write_bytes(data := random.Random(7).randbytes(30 * MIB + 70_001))
    with Cluster(disk / "nodes", 1, storage__reserve_free="0") as (node,):
        node.cli("store", str(disk / "long"))
        node.cli("get", "long", str(disk / "whole"))
        assert (disk / "whole").read_bytes() == data
        (late,) = node.data_dir.glob(f"blocks/*/{multihash(SHA2_256, data[28 * MIB : 29 * MIB])[2:].hex()}")
        late.write_bytes(bytes(MIB))
        assert "damaged" in node.cli("get", "long", str(disk / "hurt"), check=False).stderr
        assert not (disk / "hurt").exists()
