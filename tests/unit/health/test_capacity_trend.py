"""Tests the history of the cluster's space, and that the forecast claims no more than it knows."""

import functools
from collections.abc import Callable

import pytest

from p2pfs.health import capacity_trend
from p2pfs.health.capacity_trend import DAY_S, HOUR_S, MOVING, Forecast, SpaceSample, timeline, with_sample

START = 20_000 * DAY_S


def hourly(days: int, used: Callable[[int], int], layout: Callable[[int], int] = lambda _: 1) -> list[SpaceSample]:
    return [SpaceSample(START + hour * HOUR_S, used(hour), 24_000, layout(hour)) for hour in range(24 * days + 1)]


def forecast(samples: list[SpaceSample]) -> Forecast:
    return capacity_trend.forecast(timeline(samples, samples[-1].at), samples[-1])


def test_even_growth_is_extrapolated() -> None:
    assert forecast(hourly(10, lambda hour: 10 * hour)) == Forecast("growing", 7 * DAY_S, 240, 90 * DAY_S)


@pytest.mark.parametrize(("hourly_inodes", "days_left"), [(0, None), (1000, None), (10**9 // 480, 10)])
def test_inodes_count_if_they_run_out_first(hourly_inodes, days_left):
    samples = [it._replace(used_inodes=hour * hourly_inodes) for hour, it in enumerate(hourly(10, lambda it: 10 * it))]
    assert ((left_s := forecast(samples).no_inodes_in_s) and left_s // DAY_S) == days_left


@pytest.mark.parametrize(("days", "used", "state"), [
    (1, lambda hour: 100 * hour, "learning"),
    (9, lambda hour: 500, "steady"),
    (9, lambda hour: 500 - hour, "steady"),
    (9, lambda hour: 100 * min(hour, 24), "steady"),  # the first import
    (20, lambda hour: hour % (7 * 24), "steady"),  # backups that are pruned weekly
    (1, lambda hour: 24_000, "full"),
])
def test_no_date_without_evidence(days: int, used: Callable[[int], int], state: str) -> None:
    result = forecast(hourly(days, used))
    assert (result.state, result.full_in_s) == (state, None)


@pytest.mark.parametrize("days", range(5, 12))
@pytest.mark.parametrize(("start", "hours"), [(0, 1), (0, 60), (40, 10)])
def test_the_first_import_is_no_growth(days: int, start: int, hours: int) -> None:
    samples = hourly(days, lambda hour: hour + 12_000 * min(hours, max(0, hour - start)) // hours)
    assert forecast(samples).bytes_per_day == 24


@pytest.mark.parametrize("days", range(8, 24))
@pytest.mark.parametrize("period_days", [1, 7])
def test_regular_backups_are_no_import(days: int, period_days: int) -> None:
    samples = hourly(days, lambda hour: 100 * period_days * ((hour - 3) // (24 * period_days) + 1))
    assert forecast(samples).bytes_per_day == 100


def test_copies_onto_a_new_disk_are_no_growth() -> None:
    samples = hourly(
        7, lambda hour: hour + 100 * min(20, max(0, hour - 50)),
        lambda hour: 1 if hour <= 50 else MOVING if hour < 70 else 2,
    )
    assert forecast(samples).bytes_per_day == 24


def test_a_gap_keeps_the_rate_but_old_history_gives_none() -> None:
    samples = hourly(7, lambda hour: hour)
    assert forecast(samples[:30] + samples[100:]).bytes_per_day == 24
    later = samples[-1]._replace(at=START + 100 * DAY_S)
    assert forecast([*samples, later]).state == capacity_trend.forecast(samples, later).state == "learning"


@pytest.mark.parametrize("wrong_s", [5, START + 9000 * DAY_S])
def test_a_wrong_clock_costs_no_history(wrong_s: int) -> None:
    *before, last = samples = hourly(5, lambda hour: hour)
    assert timeline(with_sample(with_sample(before, last._replace(at=wrong_s)), last), last.at) == samples


def test_the_history_is_bounded_and_covers_a_year() -> None:
    samples = hourly(800, lambda hour: hour)
    kept = functools.reduce(with_sample, samples[-100:], samples[:-100])
    assert len(kept) == 558 and kept[-192:] == samples[-192:] and kept[-1].at - kept[0].at > 366 * DAY_S
