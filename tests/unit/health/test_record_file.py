"""Tests that damage to `capacity.jsonl` or `history.jsonl` costs only the damaged lines."""

from pathlib import Path

from p2pfs.disks.datadir import prepare_data_dir
from p2pfs.health.capacity_trend import DAILY_SAMPLES, HOURLY_SAMPLES, SpaceSample
from p2pfs.health.event_history import MAX_EVENTS, MAX_TEXT_CHARS, Event
from p2pfs.health.recorders import CAPACITY, HISTORY


def test_the_longest_history_is_read_whole(tmp_path: Path) -> None:
    samples = [SpaceSample(*[2**63 - 1] * 4)] * (DAILY_SAMPLES + HOURLY_SAMPLES)
    CAPACITY.save(tmp_path, samples)
    assert not list(tmp_path.iterdir()), "it may be an empty mount point"
    prepare_data_dir(tmp_path)
    CAPACITY.save(tmp_path, samples)
    assert CAPACITY.load(tmp_path) == samples
    HISTORY.save(tmp_path, events := [Event(2**63 - 1, "failure", "🖴" * MAX_TEXT_CHARS, False)] * MAX_EVENTS)
    assert HISTORY.load(tmp_path) == events


def test_a_flipped_bit_never_changes_a_sample(tmp_path: Path) -> None:
    samples = [SpaceSample(at, 20, 30, 1) for at in range(4)]
    prepare_data_dir(tmp_path)
    CAPACITY.save(tmp_path, samples)
    data = (tmp_path / CAPACITY.name).read_bytes()
    for place, byte in enumerate(data):
        read = CAPACITY.parse(data[:place] + bytes([byte ^ 1]) + data[place + 1 :])
        assert len(read) >= 2 and set(read) <= set(samples)


def test_an_unreadable_file_is_an_empty_history(tmp_path: Path) -> None:
    (tmp_path / CAPACITY.name).mkdir()
    assert CAPACITY.load(tmp_path) == []
