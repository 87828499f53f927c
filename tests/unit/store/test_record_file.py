"""Tests that damage to `capacity.jsonl` costs only the damaged samples."""

from __future__ import annotations

from pathlib import Path

from p2pfs.core.status.capacity_trend import DAILY_SAMPLES, HOURLY_SAMPLES, SpaceSample
from p2pfs.store.capacity_file import FILE, load_samples, parse_samples, save_samples
from p2pfs.store.datadir import prepare_data_dir


def test_the_longest_history_is_read_whole(tmp_path: Path) -> None:
    samples = [SpaceSample(*[2**63 - 1] * 4)] * (DAILY_SAMPLES + HOURLY_SAMPLES)
    save_samples(tmp_path, samples)
    assert not list(tmp_path.iterdir()), "it may be an empty mount point"
    prepare_data_dir(tmp_path)
    save_samples(tmp_path, samples)
    assert load_samples(tmp_path) == samples


def test_a_flipped_bit_never_changes_a_sample(tmp_path: Path) -> None:
    samples = [SpaceSample(at, 20, 30, 1) for at in range(4)]
    prepare_data_dir(tmp_path)
    save_samples(tmp_path, samples)
    data = (tmp_path / FILE).read_bytes()
    for place, byte in enumerate(data):
        read = parse_samples(data[:place] + bytes([byte ^ 1]) + data[place + 1 :])
        assert len(read) >= 2 and set(read) <= set(samples)


def test_an_unreadable_file_is_an_empty_history(tmp_path: Path) -> None:
    (tmp_path / FILE).mkdir()
    assert load_samples(tmp_path) == []
