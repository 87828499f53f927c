"""Tests that the rate limit for background work is never exceeded, and can be fully used."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from p2pfs.base.rate_limit import RateLimit


def run_jobs(limiter: RateLimit, now: float, sizes: list[int]) -> list[tuple[float, int]]:
    """Return the (start time, size) of each job of a worker that runs them in sequence."""
    starts = []
    for size in sizes:
        now += limiter.reserve(now, size)
        starts.append((now, size))
    return starts


def test_burst_then_rate() -> None:
    limiter = RateLimit(100, 50)
    assert [limiter.reserve(7.0, 25) for _ in range(4)] == [0.0, 0.0, 0.0, 0.25]
    assert limiter.reserve(1000.0, 25) == 0.0


def test_oversized_reservation_delays_the_next() -> None:
    limiter = RateLimit(100, 0)
    assert limiter.reserve(0.0, 1000) == 0.0
    assert limiter.reserve(0.0, 1) == pytest.approx(10.0)


def test_set_rate_applies_to_next_reservation() -> None:
    limiter = RateLimit(100, 0)
    limiter.reserve(0.0, 1000)
    limiter.set_rate(1000)
    assert limiter.reserve(0.0, 1) == pytest.approx(1.0)


def test_clock_going_back_gives_no_credit() -> None:
    limiter = RateLimit(100, 0)
    limiter.reserve(10.0, 1000)
    limiter.reserve(0.0, 1)
    assert limiter.reserve(10.0, 1) == pytest.approx(10.01)


@pytest.mark.parametrize("rate", [0, -1])
def test_invalid_parameters_are_rejected(rate: int) -> None:
    with pytest.raises(ValueError, match="at least 1 byte"):
        RateLimit(rate, 0)
    with pytest.raises(ValueError, match="at least 1 byte"):
        RateLimit(1, 0).set_rate(rate)
    with pytest.raises(ValueError, match="burst"):
        RateLimit(1, -1)


SIZES = st.lists(st.integers(1, 3000), min_size=1, max_size=30)


@given(rate=st.integers(1, 1000), burst=st.integers(0, 2000), now=st.floats(0, 1e6), sizes=SIZES)
def test_rate_is_never_exceeded(
    rate: int, burst: int, now: float, sizes: list[int]
) -> None:
    done = run_jobs(RateLimit(rate, burst), now, sizes)
    for first in range(len(done)):
        for last in range(first, len(done)):
            elapsed = done[last][0] - done[first][0]
            amount = sum(size for _, size in done[first:last])
            assert amount <= rate * elapsed + burst + done[first][1] + 1e-3


@given(rate=st.integers(1, 1000), burst=st.integers(0, 2000), sizes=SIZES)
def test_busy_worker_gets_full_rate(rate: int, burst: int, sizes: list[int]) -> None:
    done = run_jobs(RateLimit(rate, burst), 0.0, sizes)
    assert done[-1][0] <= sum(sizes[:-1]) / rate + 1e-6


@given(rate=st.integers(1, 1000), burst=st.integers(0, 2000),
       steps=st.lists(st.tuples(st.floats(-5, 50), st.integers(1, 3000)), max_size=30))
def test_waits_are_finite_even_when_the_clock_does_not_go_forward(
    rate: int, burst: int, steps: list[tuple[float, int]]
) -> None:
    limiter, now, taken = RateLimit(rate, burst), 0.0, 0
    for step, size in steps:
        now += step
        assert 0.0 <= limiter.reserve(now, size) <= taken / rate
        taken += size
