"""Tests the scrub schedule on a virtual clock, with restarts and wall clock jumps."""

import math
import random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from p2pfs.repair.scrub import scrub_schedule
from p2pfs.repair.scrub.scrub_schedule import CLOCK_ERROR_S, SPREAD_FRACTION, UNKNOWN, ScrubSchedule

SHARDS = 32
PERIOD_S = 100_000.0
CREATED = 1_700_000_000.0
DAY_S = 86_400.0


class ScrubSim:
    """A simulated node with a few shards and a wall clock. `now` is the true time."""

    def __init__(self, seed: int, shard_cost: int, max_rate: int) -> None:
        self.random = random.Random(seed)
        self.shard_cost = shard_cost
        self.max_rate = max_rate
        self.now = CREATED
        self.wall_error_s = 0.0
        self.verified = [CREATED] * SHARDS  # the true verification times
        self.saved = ((int(CREATED),) * SHARDS, int(CREATED))
        self.read_bytes = 0
        self.worst_s = 0.0
        self.schedule = ScrubSchedule(self.verified, PERIOD_S)

    @property
    def wall(self) -> float:
        return self.now + self.wall_error_s

    def save(self) -> None:
        self.saved = scrub_schedule.to_unix(self.schedule.start_times, self.wall, self.now), int(self.wall)

    def start(self) -> None:
        self.schedule = ScrubSchedule(scrub_schedule.from_unix(*self.saved, self.wall, self.now), PERIOD_S)

    def check_age(self) -> None:
        """Record the true age of the oldest verification, and check that the schedule does not underestimate it."""
        truth = self.now - min(self.verified)
        self.worst_s = max(self.worst_s, truth)
        reported = self.schedule.oldest_s(self.now)
        assert reported is None or reported >= truth - CLOCK_ERROR_S

    def run(self, seconds: float) -> None:
        """Scrub for `seconds`, then stop, even in the middle of a shard."""
        end = self.now + seconds
        while self.now < end:
            shard, at = self.schedule.upcoming(self.now, 0)[0]
            if at >= end:
                break
            late_s = max(0.0, self.now - at)
            self.now = max(self.now, at)
            began = self.now
            self.schedule.begin(shard, began)
            rate = self.schedule.rate(SHARDS * self.shard_cost, late_s, self.max_rate)
            assert rate <= self.max_rate
            self.now += self.shard_cost / rate
            self.check_age()
            if self.now <= end:
                self.schedule.verified(shard, began)
                self.verified[shard] = began
                self.read_bytes += self.shard_cost
                self.save()
        self.now = end
        self.check_age()

    def sleep(self, seconds: float) -> None:
        """Let time pass while the node is down."""
        self.now += seconds
        self.check_age()


def at_rate(share: float) -> tuple[int, int]:
    """Return a shard cost and a maximum rate at which a full scrub takes this fraction of the period."""
    max_rate = 8 * scrub_schedule.MIN_RATE
    return int(share * PERIOD_S * max_rate / SHARDS), max_rate


@pytest.mark.trouble
@given(st.integers(0, 2**32), st.floats(0.0001, 0.04))
def test_each_shard_is_verified_within_the_period_for_any_restarts_and_clock_steps(seed: int, share: float) -> None:
    sim = ScrubSim(seed, *at_rate(share))
    rng = sim.random
    for _ in range(60):
        # The node is down for less than a tenth of any period, and each run is long enough for at least one shard.
        sim.run(rng.uniform(0.05, 0.3) * PERIOD_S)
        if rng.random() < 0.5:  # the wall clock jumps while it runs; its monotonic clock does not
            sim.wall_error_s += rng.choice([-1, 1]) * rng.choice([0.5, 3600, 5 * DAY_S, 400 * DAY_S])
            sim.run(rng.uniform(0.05, 0.3) * PERIOD_S)
        is_killed = rng.random() < 0.5
        if not is_killed:
            sim.save()
        sim.sleep(rng.uniform(0, 0.005) * PERIOD_S)
        if rng.random() < 0.2:  # the wall clock is corrected, or made worse, while it is down
            sim.wall_error_s = max(sim.wall_error_s, rng.choice([0.0, DAY_S]))
        sim.start()
    assert sim.worst_s <= PERIOD_S


@pytest.mark.trouble
@given(st.integers(0, 2**32), st.floats(0.05, 0.08))
def test_after_downtime_it_catches_up_and_never_reads_faster_than_it_may(seed: int, downtime: float) -> None:
    sim = ScrubSim(seed, *at_rate(0.02))
    sim.run(2 * PERIOD_S)
    before, began = sim.read_bytes, sim.now
    sim.sleep(downtime * PERIOD_S)
    sim.start()
    sim.run(PERIOD_S)
    assert sim.worst_s <= PERIOD_S
    assert sim.read_bytes - before <= sim.max_rate * (sim.now - began)


def test_new_disk_is_scrubbed_evenly() -> None:
    schedule = ScrubSchedule([CREATED] * SHARDS, PERIOD_S)
    begun = []
    now = CREATED
    for _ in range(3 * SHARDS):
        shard, now = schedule.upcoming(now, 0)[0]
        begun.append((shard, now))
        schedule.begin(shard, now)
        schedule.verified(shard, now)
    gap_s = SPREAD_FRACTION * PERIOD_S / SHARDS
    for number, (shard, at) in enumerate(begun):
        assert shard == number % SHARDS
        assert at == pytest.approx(CREATED + (number + 1) * gap_s, abs=1)


def test_burst_is_spread_out_again() -> None:
    schedule = ScrubSchedule([CREATED + shard for shard in range(SHARDS)], PERIOD_S)
    now, gaps = CREATED + SHARDS, []
    for _ in range(2 * SHARDS):
        shard, at = schedule.upcoming(now, 0)[0]
        gaps.append(at - now)
        now = at
        schedule.begin(shard, now)
        schedule.verified(shard, now)
    assert max(gaps) < 1.05 * SPREAD_FRACTION * PERIOD_S / SHARDS
    assert min(gaps) > 0.9 * SPREAD_FRACTION * PERIOD_S / SHARDS


def test_a_shard_that_fails_lets_the_others_go_on_and_is_tried_again() -> None:
    schedule = ScrubSchedule([CREATED] * SHARDS, PERIOD_S)
    now, tried = CREATED, 0
    while now < CREATED + PERIOD_S:
        shard, at = schedule.upcoming(now, 0)[0]
        now = max(now, at)
        schedule.begin(shard, now)
        if shard == 0:
            tried += 1
        else:
            schedule.verified(shard, now)
    assert schedule.start_times[0] == CREATED
    assert min(schedule.start_times[1:]) > CREATED
    assert 10 < tried < 100
    assert schedule.oldest_s(now) == now - CREATED


def test_when_all_fail_it_waits_between_attempts() -> None:
    schedule = ScrubSchedule([UNKNOWN] * SHARDS, PERIOD_S)
    for shard in range(SHARDS):
        assert schedule.upcoming(CREATED + shard, 0)[0].at == UNKNOWN
        schedule.begin(schedule.upcoming(CREATED + shard, 0)[0].shard, CREATED + shard)
    assert schedule.upcoming(CREATED + SHARDS, 0)[0] == (0, CREATED + scrub_schedule.RETRY_FRACTION * PERIOD_S)


def test_unknown_shard_is_verified_first() -> None:
    schedule = ScrubSchedule([CREATED] * 5 + [UNKNOWN] + [CREATED] * 5, PERIOD_S)
    assert schedule.upcoming(CREATED, 0)[0] == (5, UNKNOWN)
    assert schedule.oldest_s(CREATED) is None
    assert schedule.rate(10**9, math.inf, 12345) == 12345


def test_period_change_applies_at_once() -> None:
    schedule = ScrubSchedule([CREATED] * SHARDS, PERIOD_S)
    schedule.period_s = PERIOD_S / 10
    assert schedule.upcoming(CREATED, 0)[0].at == pytest.approx(CREATED + SPREAD_FRACTION * PERIOD_S / 10 / SHARDS)


@given(st.lists(st.floats(0, 10**9) | st.none(), min_size=1), st.floats(10**9, 2 * 10**9), st.floats(0, 10**7))
def test_times_survive_a_restart_whatever_the_clocks_count_from(
    ages: list[float | None], wall: float, down_s: float
) -> None:
    saved = scrub_schedule.to_unix([UNKNOWN if age is None else -age for age in ages], wall, 0.0)
    again = scrub_schedule.from_unix(saved, int(wall), wall + down_s, 77.0)
    for age, after in zip(ages, again, strict=True):
        if age is None:
            assert after == UNKNOWN
        elif wall - age >= 1:
            assert age + down_s - 0.001 <= 77.0 - after <= age + down_s + 1.001


def test_saved_times_are_unknown_after_clock_went_back() -> None:
    saved = (1_700_000_000,) * SHARDS
    assert scrub_schedule.from_unix(saved, 1_700_000_500, 1_700_000_499.0, 5.0)[0] > UNKNOWN
    assert set(scrub_schedule.from_unix(saved, 1_700_000_500, 1_700_000_400.0, 5.0)) == {UNKNOWN}
    assert scrub_schedule.from_unix([1_700_000_900], 1_700_000_000, 1_700_000_100.0, 5.0) == (UNKNOWN,)


def test_a_short_period_is_planned_for_many_shards_at_once() -> None:
    schedule = ScrubSchedule([CREATED] * 4096, 60.0)
    assert len(schedule.upcoming(CREATED, 1.0)) == int(4096 / (SPREAD_FRACTION * 60))
    assert len(schedule.upcoming(CREATED + 60, 1.0)) == 4096
    assert len(ScrubSchedule([CREATED] * 4096, 30 * 86400.0).upcoming(CREATED, 1.0)) == 1
