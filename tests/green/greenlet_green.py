"""Tests the gevent wrapper: greenlet groups, shutdown, exceptions, native thread pools and races."""

import itertools
import logging
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import closing
from unittest import mock

import pytest

from p2pfs import errors, green, metrics


@pytest.fixture
def group() -> Iterator[green.Group]:
    group = green.Group("test")
    yield group
    group.close()
    assert len(group) == 0


@pytest.fixture
def pool() -> Iterator[green.NativePool]:
    pool = green.NativePool("test", 2)
    yield pool
    pool.close()


def test_process_is_patched() -> None:
    green.check_patched()


def test_greenlet_exception_is_logged_counted_and_reported(caplog: pytest.LogCaptureFixture) -> None:
    reported: list[str] = []
    before = metrics.GREENLET_FAILURES.value
    group = green.Group("test", lambda name, error: reported.append(f"{name}: {error}"))
    with caplog.at_level(logging.ERROR):
        group.spawn("broken", lambda: 1 // 0)
        assert group.join(30)
    assert "greenlet test/broken failed" in caplog.text
    assert reported == ["broken: division by zero"]
    assert metrics.GREENLET_FAILURES.value == before + 1


def test_a_loop_goes_on_after_an_error(group: green.Group) -> None:
    calls = 0
    done = green.Event()

    def step() -> float:
        nonlocal calls
        calls += 1
        if calls == 1:
            raise errors.NotFound("once")
        done.set()
        return 60.0

    group.loop("loop", step)
    assert done.wait(30)


def until(condition: Callable[[], object]) -> None:
    with green.deadline(30, "the condition"):
        while not condition():
            green.sleep(0.001)


@pytest.mark.parametrize("how", ["loop", "supervise"])
@pytest.mark.parametrize("error", [errors.Corrupt("bad page"), KeyError("bad page"), SystemExit("bad page")])
def test_a_worker_that_keeps_failing_is_reported_until_it_works_again(
    group: green.Group, monkeypatch: pytest.MonkeyPatch, how: str, error: BaseException
) -> None:
    monkeypatch.setattr(green, "BACKOFF_S", 0.001)
    reported: list[bool] = []

    def work() -> float:
        reported.append(bool(green.failing_workers()))
        if len(reported) <= green.FAILING_AFTER:
            raise error
        if how == "supervise":
            green.sleep(60)
        return 60.0

    getattr(group, how)("worker", work)
    until(lambda: len(reported) == 4)
    assert reported == [False, False, False, True]
    (worker,) = green.failing_workers()
    assert worker.name == "test/worker" and "bad page" in worker.error
    monkeypatch.setattr(green, "RECOVERY_S", 0.0)
    until(lambda: not green.failing_workers())


def test_intermittent_failures_are_reported_until_close(
    group: green.Group, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(green, "BACKOFF_S", 0.001)
    divisors = itertools.cycle([0, 1000])
    group.loop("worker", lambda: 1 / next(divisors))
    until(green.failing_workers)
    group.close()
    assert not green.failing_workers()


def test_a_supervised_worker_that_returns_is_done(group: green.Group) -> None:
    calls: list[int] = []
    group.supervise("worker", calls.append, 1)
    assert group.join(30) and calls == [1]


def test_closing_runs_the_finally_of_a_greenlet_that_had_not_begun(group: green.Group) -> None:
    freed: list[int] = []

    def work() -> None:
        try:
            green.sleep(60)
        finally:
            freed.append(1)

    group.spawn("late", work)
    group.close()
    assert freed == [1]


def test_native_jobs_run_beside_greenlets_and_raise_in_the_caller(pool: green.NativePool) -> None:
    assert pool.run(threading.get_ident) != threading.get_ident()
    with pytest.raises(errors.Corrupt, match="bad"):
        pool.run(_raise, errors.Corrupt("bad"))


def test_thread_start_failure_names_the_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    def start(thread: threading.Thread) -> None:
        raise RuntimeError("can't start new thread")

    monkeypatch.setattr(threading.Thread, "start", start)
    with pytest.raises(errors.Busy, match="can't start new thread, and disk needs 2; raise the limit"):
        green.NativePool("disk", 2)


def threads_of(name: str) -> int:
    return sum(thread.name.startswith(f"{name}-") for thread in threading.enumerate())


def meet(pool: green.NativePool, callers: int) -> None:
    """Run jobs that end only if each has a thread."""
    barrier = threading.Barrier(callers)
    green.run_all("meet", [lambda: pool.run(barrier.wait, 10)] * callers)


def test_a_pool_has_the_threads_that_its_callers_have_recently_needed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(green, "THREAD_IDLE_S", 0.01)
    with closing(green.NativePool("elastic", 50)) as pool, green.deadline(30, "the end of the threads"):
        assert threads_of("elastic") == 1
        for callers in (5, 20, 3):
            meet(pool, callers)
            while threads_of("elastic") > 1:
                pool.run(int)  # a trickle of jobs keeps only one


def test_a_pool_keeps_to_its_size_and_a_larger_one_serves_those_who_wait(group: green.Group) -> None:
    with closing(green.NativePool("small", 2)) as pool:
        met = group.spawn("meet", lambda: meet(pool, 4) or True)
        assert not group.join(0.01)
        assert threads_of("small") == 2
        pool.grow(4)
        assert met.get(timeout=30)


def test_a_pool_that_gets_no_more_threads_works_with_its_first(pool, monkeypatch, caplog) -> None:
    monkeypatch.setattr(threading.Thread, "start", mock.Mock(side_effect=RuntimeError("can't start new thread")))
    done: list[int] = []
    green.run_all("caller", [lambda: pool.run(done.append, 1)] * 5)
    assert len(done) == 5
    assert caplog.text.count("raise the limit of threads") == 1


def test_each_of_many_callers_gets_the_result_of_its_own_job(pool: green.NativePool, group: green.Group) -> None:
    results: dict[int, list[int]] = {}

    def caller(number: int) -> None:
        results[number] = [pool.run(lambda value: value * value, 1000 * number + turn) for turn in range(20)]

    for number in range(50):
        group.spawn("caller", caller, number)
    assert group.join(30)
    assert results == {number: [(1000 * number + turn) ** 2 for turn in range(20)] for number in range(50)}


def test_pool_close_finishes_queued_jobs(group: green.Group) -> None:
    pool = green.NativePool("test", 1)
    done: list[int] = []
    for number in range(5):
        group.spawn("caller", pool.run, done.append, number)
    green.sleep(0)
    pool.close()
    assert done == [0, 1, 2, 3, 4]
    assert not [thread for thread in threading.enumerate() if thread.name == "test-0"]


def _raise(error: Exception) -> None:
    raise error


def test_a_caller_that_is_killed_ends_only_after_its_native_job(group: green.Group, pool: green.NativePool) -> None:
    started, may_end = threading.Event(), threading.Event()
    order: list[str] = []

    def job() -> None:
        started.set()
        may_end.wait(30)
        order.append("job")

    def caller() -> None:
        try:
            pool.run(job)
        finally:
            order.append("caller")

    group.spawn("caller", caller)
    other = green.NativePool("other", 1)
    assert other.run(started.wait, 5)
    other.close()
    closer = green.Group("closer")
    closer.spawn("close", group.close)
    assert not closer.join(0.01)
    assert order == []
    may_end.set()
    assert closer.join(30)
    assert order == ["job", "caller"]


def runners(*fns: Callable[[], str]) -> Iterator[Callable[[], str]]:
    return iter(fns)


def slow() -> str:
    green.sleep(60)
    return "slow"


def missing() -> str:
    raise errors.NotFound("not here")


def test_race_returns_first_result(group: green.Group) -> None:
    assert green.race(group, "r", runners(lambda: "quick"), lambda: 60.0, 5) == "quick"


def test_race_moves_on_after_failure(group: green.Group) -> None:
    assert green.race(group, "r", runners(missing, missing, lambda: "third"), lambda: 60.0, 5) == "third"


def test_race_hedges_and_cancels_slow_runner(group: green.Group) -> None:
    assert green.race(group, "r", runners(slow, lambda: "hedge"), lambda: 0.01, 5) == "hedge"
    assert group.join(30)


def test_race_raises_last_error_or_deadline(group: green.Group) -> None:
    with pytest.raises(errors.NotFound):
        green.race(group, "r", runners(missing, missing), lambda: 60.0, 5)
    begin = time.monotonic()
    with pytest.raises(errors.DeadlinePassed):
        green.race(group, "r", runners(slow), lambda: 60.0, 0.05)
    assert time.monotonic() - begin < 5


def test_deadline_interrupts_wait_and_passes_other_errors() -> None:
    with pytest.raises(errors.DeadlinePassed, match="the nap"), green.deadline(0.01, "the nap"):
        green.sleep(60)
    with pytest.raises(KeyError), green.deadline(60, "nothing"):
        raise KeyError
