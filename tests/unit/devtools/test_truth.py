"""Tests the disk census that other tests use as ground truth. It must report every fault, and nothing else."""

import hashlib
import os
import shutil
from pathlib import Path

import blake3
import pytest

from devtools.harness.disk_census import DiskCensus, catalog, count_root
from p2pfs.catalog.catalog import Catalog
from p2pfs.catalog.pins import Pin
from p2pfs.formats.ipld.balanced import BalancedLayout, Block, DagLink
from p2pfs.formats.ipld.cid import CID, DAG_PB, RAW
from p2pfs.formats.ipld.import_profile import Profile
from p2pfs.formats.ipld.multihash import BLAKE3, SHA2_256, multihash

LEAVES = [bytes([number]) * 1000 for number in range(3)]


def write(data_dir: Path, name: str, data: bytes) -> Path:
    """Write a block file where a node would, without using p2pfs code."""
    path = data_dir / "blocks" / name[:3] / name
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(data)
    return path


def put(data_dir: Path, data: bytes) -> Path:
    """Write a block named by its SHA-256."""
    return write(data_dir, hashlib.sha256(data).hexdigest(), data)


def build_file(leaves: list[bytes]) -> tuple[CID, list[Block]]:
    """Build a file from these leaves, and return its root and branch blocks."""
    layout = BalancedLayout(Profile())
    for leaf in leaves:
        layout.add(DagLink(CID(RAW, multihash(SHA2_256, leaf)), len(leaf), len(leaf)))
    link, branches = layout.finish()
    return link.cid, branches


def test_valid_blocks_are_found_by_their_multihash(tmp_path: Path) -> None:
    put(tmp_path, b"one")
    write(tmp_path, blake3.blake3(b"two").hexdigest() + ".blake3", b"two")
    disk = DiskCensus().disk(tmp_path)
    assert set(disk.blocks) == {multihash(SHA2_256, b"one"), multihash(BLAKE3, b"two")}
    assert not disk.bad
    assert not disk.foreign
    assert not disk.leftovers


@pytest.mark.parametrize("data", [b"", b"on", b"onf", b"one "])
def test_a_partial_or_damaged_file_under_a_final_name_is_bad(tmp_path: Path, data: bytes) -> None:
    path = put(tmp_path, b"one")
    path.write_bytes(data)
    disk = DiskCensus().disk(tmp_path)
    assert disk.bad == [path]
    assert not disk.blocks


def test_non_block_files_are_foreign(tmp_path: Path) -> None:
    name = hashlib.sha256(b"one").hexdigest()
    wrong_folder = tmp_path / "blocks" / "000" / name
    wrong_folder.parent.mkdir(parents=True)
    wrong_folder.write_bytes(b"one")
    others = [write(tmp_path, "0a0" + "z" * 61, b""), write(tmp_path, name + ".temp", b"one")]
    assert sorted(DiskCensus().disk(tmp_path).foreign) == sorted([wrong_folder, *others])


def test_leftovers_and_quarantine(tmp_path: Path) -> None:
    for name in ("temp/3/17", "catalog.jsonl.temp", "quarantine/3fa.17"):
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_bytes(b"x")
    disk = DiskCensus().disk(tmp_path)
    assert {path.name for path in disk.leftovers} == {"17", "catalog.jsonl.temp"}
    assert disk.quarantined == 1


def test_a_file_that_changes_after_it_was_hashed_is_hashed_again(tmp_path: Path) -> None:
    truth, path = DiskCensus(), put(tmp_path, b"one")
    os.utime(path, (1, 1))
    assert not truth.disk(tmp_path).bad
    before = path.stat()
    path.write_bytes(b"onf")
    os.utime(path, ns=(before.st_atime_ns, before.st_mtime_ns))
    assert path.stat().st_mtime_ns == before.st_mtime_ns
    assert truth.disk(tmp_path).bad == [path]
    assert DiskCensus().disk(tmp_path, rehash=True).bad == [path]


def test_replicas_across_disks(tmp_path: Path) -> None:
    root, branches = build_file(LEAVES)
    a, b = tmp_path / "a", tmp_path / "b"
    for data in [*LEAVES, *(block.data for block in branches)]:
        put(a, data)
    shutil.copytree(a, b)
    truth = DiskCensus()
    census = count_root([truth.disk(a), truth.disk(b)], root)
    assert (census.blocks, census.fewest, census.lost) == (4, 2, [])
    assert census.bytes == sum(map(len, LEAVES)) + len(branches[0].data)
    assert census.below(2, 2) == 0

    put(b, LEAVES[1]).write_bytes(b"damaged")
    census = count_root([truth.disk(a), truth.disk(b)], root)
    assert census.fewest == 1
    assert census.leaves[multihash(SHA2_256, LEAVES[1])] == 1
    assert (census.below(2, 2), census.below(3, 2), census.below(1, 3)) == (1, 3, 1)

    put(a, LEAVES[1]).unlink()
    census = count_root([truth.disk(a), truth.disk(b)], root)
    assert (census.fewest, census.lost) == (0, [multihash(SHA2_256, LEAVES[1])])


def test_a_lost_branch_is_lost_and_a_lost_root_too(tmp_path: Path) -> None:
    root, _ = build_file(LEAVES)
    for data in LEAVES:
        put(tmp_path, data)
    assert root.codec == DAG_PB
    census = count_root([DiskCensus().disk(tmp_path)], root)
    assert (census.blocks, census.fewest, census.lost) == (1, 0, [root.multihash])
    leaf = CID(RAW, multihash(SHA2_256, LEAVES[0]))
    assert count_root([], leaf).lost == [leaf.multihash]
    census = count_root([DiskCensus().disk(tmp_path)], leaf)
    assert (census.blocks, census.bytes, census.fewest, census.lost) == (1, 1000, 1, [])


def test_the_catalog_is_read_without_touching_it(tmp_path: Path) -> None:
    cid = CID(RAW, multihash(SHA2_256, b"one"))
    db = Catalog(tmp_path / "catalog.sqlite")
    db.merge([Pin(cid, "kept", 3, None, 2, 1, 0, 5, "x"), Pin(cid, "gone", 3, None, 2, 1, 0, 6, "x", True)])
    files = {path.name: path.read_bytes() for path in tmp_path.iterdir()}
    assert "catalog.sqlite-wal" in files  # not checkpointed yet, as after a kill
    records = catalog(tmp_path)
    assert {key[1]: record.removed for key, record in records.items()} == {"kept": False, "gone": True}
    assert {path.name: path.read_bytes() for path in tmp_path.iterdir()} == files
    db.close()


@pytest.mark.parametrize("dropped", [0, 1])
def test_a_branch_is_read_from_another_disk_if_one_copy_has_gone(tmp_path: Path, dropped: int) -> None:
    root, (branch,) = build_file(LEAVES)
    folders = [tmp_path / "a", tmp_path / "b"]
    copies = [put(folder, branch.data) for folder in folders]
    disk = DiskCensus().disk(tmp_path, disks=folders)
    copies[dropped].unlink()
    assert len(count_root([disk], root).leaves) == len(LEAVES)
