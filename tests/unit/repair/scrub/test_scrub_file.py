"""Tests the scrub state file. Damage to it only causes extra work, and never marks a shard as verified."""

import os
import random
from pathlib import Path

import pytest

from p2pfs import errors
from p2pfs.disks import datadir
from p2pfs.disks.datadir import prepare_data_dir
from p2pfs.repair.scrub import scrub_schedule

CREATED = 1_700_000_000
VERIFIED_AT = tuple(CREATED + 1000 + shard for shard in range(4096))


@pytest.fixture
def data_dir(tmp_path: Path) -> Path:
    prepare_data_dir(tmp_path)
    os.utime(tmp_path / "format", (CREATED, CREATED))
    return tmp_path


def test_save_load_round_trip(data_dir: Path) -> None:
    scrub_schedule.save(data_dir, VERIFIED_AT, CREATED + 9000)
    assert scrub_schedule.load(data_dir) == (VERIFIED_AT, CREATED + 9000, "")
    scrub_schedule.save(data_dir, (0,) * 4096, CREATED + 9001)
    assert scrub_schedule.load(data_dir) == ((0,) * 4096, CREATED + 9001, "")


def test_without_the_file_each_shard_is_as_old_as_the_data_directory(data_dir: Path) -> None:
    assert scrub_schedule.load(data_dir) == ((CREATED,) * 4096, CREATED, "")


def test_without_a_data_directory_nothing_is_known(tmp_path: Path) -> None:
    assert scrub_schedule.load(tmp_path / "none") == ((0,) * 4096, 0, "")


@pytest.mark.trouble
def test_each_kind_of_damage_is_noticed(data_dir: Path) -> None:
    scrub_schedule.save(data_dir, VERIFIED_AT, CREATED + 9000)
    path = data_dir / scrub_schedule.FILE
    good = path.read_bytes()
    rng = random.Random(1)
    damaged = [good[:length] for length in (0, 1, 14, 40, len(good) // 2, len(good) - 1)]
    damaged += [good + b"\n", bytes(len(good)), os.urandom(1000)]
    for position in [*range(60), *rng.sample(range(60, len(good)), 200), *range(len(good) - 25, len(good))]:
        flipped = bytearray(good)
        flipped[position] ^= 1 << rng.randrange(8)
        damaged.append(bytes(flipped))
    for data in damaged:
        path.write_bytes(data)
        state = scrub_schedule.load(data_dir)
        assert state[:2] == ((CREATED,) * 4096, CREATED)
        assert str(path) in state.problem


def test_directory_at_path_is_reported(data_dir: Path) -> None:
    (data_dir / scrub_schedule.FILE).mkdir()
    state = scrub_schedule.load(data_dir)
    assert state[:2] == ((CREATED,) * 4096, CREATED)
    assert state.problem


def test_newer_format_is_rejected(data_dir: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with monkeypatch.context() as patch:
        patch.setattr(scrub_schedule, "_HEADER", b"p2pfs scrub 2")
        scrub_schedule.save(data_dir, VERIFIED_AT, CREATED)
    assert "p2pfs scrub 2" in scrub_schedule.load(data_dir).problem


def test_on_a_full_disk_the_old_file_stays(data_dir: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    scrub_schedule.save(data_dir, VERIFIED_AT, CREATED + 9000)

    def full(fd: int, data: bytes) -> None:
        os.write(fd, data[:100])
        raise OSError(28, "No space left on device")

    with monkeypatch.context() as patch:
        patch.setattr(datadir, "write_all", full)
        with pytest.raises(errors.NoSpace):
            scrub_schedule.save(data_dir, (0,) * 4096, CREATED + 9001)
    assert scrub_schedule.load(data_dir) == (VERIFIED_AT, CREATED + 9000, "")
    assert sorted(path.name for path in data_dir.iterdir()) == ["format", "lock", "scrub"]
