"""Tests that no step of the system clock makes a block look older than it is."""

import time
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from p2pfs.disks import age_clock
from p2pfs.disks.blocks.disk_store import DiskStore
from p2pfs.formats.ipld.multihash import SHA2_256, multihash

SECOND = 1_000_000_000
DAY = 24 * 3600 * SECOND
STEPS = st.lists(st.tuples(st.integers(0, 2 * DAY), st.integers(-2 * DAY, 2 * DAY)), max_size=6)


class FakeClocks:
    """Replaces the `time` module with a wall clock and a steady clock that advance only on request."""

    def __init__(self) -> None:
        self.wall = 1_800_000_000 * SECOND
        self.steady = self.wall - age_clock._BOOT_NS

    def time_ns(self) -> int:
        return self.wall

    CLOCK_BOOTTIME = 7

    def clock_gettime_ns(self, clock: int) -> int:
        assert clock == self.CLOCK_BOOTTIME
        return self.steady

    def pass_time(self, ns: int) -> None:
        self.wall += ns
        self.steady += ns


@given(STEPS, STEPS, st.integers(0, DAY))
def test_age_never_exceeds_elapsed_time(
    before: list[tuple[int, int]], after: list[tuple[int, int]], last: int
) -> None:
    clocks = FakeClocks()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(age_clock, "time", clocks)
        for passed, step in before:
            clocks.pass_time(passed)
            clocks.wall += step
        stamp, begin = age_clock.stamp_ns(), clocks.steady
        for passed, step in after:
            clocks.pass_time(passed)
            clocks.wall += step
        clocks.pass_time(last)
        assert age_clock.now_ns() - stamp <= clocks.steady - begin


@given(st.integers(0, DAY))
def test_age_equals_elapsed_time_without_steps(passed: int) -> None:
    clocks = FakeClocks()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(age_clock, "time", clocks)
        stamp = age_clock.stamp_ns()
        clocks.pass_time(passed)
        assert age_clock.now_ns() - stamp == passed


@pytest.mark.parametrize("how", ["put", "renewed"])
def test_block_written_under_slow_clock_stays_young(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, how: str
) -> None:
    store = DiskStore(tmp_path)
    data = memoryview(b"some bytes")
    block = multihash(SHA2_256, data)
    clocks = FakeClocks()
    clocks.wall = clocks.steady + age_clock._BOOT_NS - DAY
    if how == "renewed":
        store.put(block, data)
    with monkeypatch.context() as patch:
        patch.setattr(age_clock, "time", clocks)
        assert store.put(block, data) if how == "put" else store.has(block, renew=True)
        clocks.wall += DAY
        seen = store.stat_block(block)
        assert seen and abs(age_clock.now_ns() - seen.token) <= 2 * SECOND  # some file systems round to two seconds


def test_the_clocks_are_those_of_the_machine() -> None:
    assert abs(age_clock.stamp_ns() - time.time_ns()) < 60 * SECOND
    assert abs(age_clock.now_ns() - time.time_ns()) < 60 * SECOND


def test_cluster_time_bounds_stamps(monkeypatch: pytest.MonkeyPatch) -> None:
    clocks = FakeClocks()
    monkeypatch.setattr(age_clock, "_floors", age_clock._floors)
    for name, value in (("time", clocks), ("_earliest_boot_ns", 0), ("_latest_boot_ns", None)):
        monkeypatch.setattr(age_clock, name, value)
    age_clock.set_cluster_time(right := clocks.wall)
    clocks.wall += 40 * DAY
    assert right <= age_clock.stamp_ns() <= right + 60 * SECOND
    age_clock.set_cluster_time(None)
    assert age_clock.stamp_ns() == clocks.wall, "in doubt, blocks stay longer"
