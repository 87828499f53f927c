"""Tests the `clock` file. Losing or damaging it never makes a node trust a later time."""

import os
from pathlib import Path

from p2pfs.cluster.clock_file import FALLBACK, FILE, load_checkpoint, save_checkpoint
from p2pfs.cluster.cluster_time import Checkpoint
from p2pfs.disks.datadir import prepare_data_dir

SAVED = Checkpoint(1_800_000_000_000, 5000)


def test_damaged_file_falls_back_to_catalog_mtime(tmp_path: Path) -> None:
    prepare_data_dir(tmp_path)
    other = tmp_path / FALLBACK
    assert load_checkpoint(tmp_path) is None
    other.touch()
    os.utime(other, (7, 7))
    assert load_checkpoint(tmp_path) == Checkpoint(7000)
    save_checkpoint(tmp_path, SAVED)
    assert load_checkpoint(tmp_path) == SAVED
    good = (tmp_path / FILE).read_bytes()
    flipped = [(int.from_bytes(good, "big") ^ 1 << bit).to_bytes(len(good), "big") for bit in range(8 * len(good))]
    for bad in (*flipped, *(good[:end] for end in range(len(good))), bytes(4096)):
        (tmp_path / FILE).write_bytes(bad)
        assert load_checkpoint(tmp_path) == Checkpoint(SAVED.trusted_ms)


def test_nothing_is_written_into_an_empty_mount_point(tmp_path: Path) -> None:
    save_checkpoint(tmp_path, SAVED)
    assert not list(tmp_path.iterdir())
