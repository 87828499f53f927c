"""Tests `Batcher`, which groups concurrent requests into batches."""

from collections.abc import Iterator

import pytest

from p2pfs import errors, green
from p2pfs.base.batcher import Batcher


@pytest.fixture
def group() -> Iterator[green.Group]:
    group = green.Group("test")
    yield group
    group.close()


class GatedDoubler:
    """A batch handler that doubles each number once the test releases it."""

    def __init__(self) -> None:
        self.batches: list[list[int]] = []
        self.gate = green.Event()

    def __call__(self, numbers: list[int]) -> list[int | errors.P2pfsError]:
        self.batches.append(numbers)
        assert self.gate.wait(30)
        return [errors.NotFound("three") if number == 3 else 2 * number for number in numbers]


def submit(group: green.Group, batcher: Batcher[int, int], *numbers: int) -> list[object]:
    """Submit all numbers concurrently. The returned list fills with results and error tokens."""
    results: list[object] = []

    def one(number: int) -> None:
        try:
            results.append(batcher.submit(number, 10))
        except errors.P2pfsError as error:
            results.append(error.token)

    for number in numbers:
        group.spawn("ask", one, number)
    green.sleep(0)
    return results


def test_waiting_requests_are_batched(group: green.Group) -> None:
    slow = GatedDoubler()
    batcher = Batcher(group, "doubled", slow, max_weight=3)
    results = submit(group, batcher, 1, 2, 3, 4, 5)
    slow.gate.set()
    assert group.join(30)
    assert slow.batches == [[1, 2, 3], [4, 5]]
    assert results == [2, 4, "NOT_FOUND", 8, 10]


def test_concurrent_batch_needs_minimum_size(group: green.Group) -> None:
    slow = GatedDoubler()
    batcher = Batcher(group, "doubled", slow, max_weight=10, concurrency=2, min_batch=3)
    results = submit(group, batcher, 1)
    submit(group, batcher, 2, 4)
    assert slow.batches == [[1]]
    submit(group, batcher, 5)
    green.sleep(0)  # let the batch that is now due start
    assert slow.batches == [[1], [2, 4, 5]]
    submit(group, batcher, 6)
    slow.gate.set()
    assert group.join(30)
    assert slow.batches[2:] == [[6]] and results == [2]


def test_a_full_batch_does_not_wait_for_the_minimum_size(group: green.Group) -> None:
    slow = GatedDoubler()
    batcher = Batcher(group, "doubled", slow, max_weight=10, concurrency=2, weigh=int, min_batch=8)
    for number in (1, 4, 6):
        submit(group, batcher, number)
    green.sleep(0)
    assert slow.batches == [[1], [4, 6]]


def test_burst_is_split_into_batches(group: green.Group) -> None:
    slow = GatedDoubler()
    results = submit(group, Batcher(group, "doubled", slow, max_weight=10, concurrency=4, min_batch=2), 1, 2, 4, 5, 6)
    slow.gate.set()
    assert group.join(30)
    assert slow.batches == [[1, 2], [4, 5], [6]]
    assert sorted(results) == [2, 4, 8, 10, 12]


def test_batches_run_concurrently(group: green.Group) -> None:
    slow = GatedDoubler()
    batcher = Batcher(group, "doubled", slow, max_weight=2, concurrency=2)
    submit(group, batcher, 1, 2, 4, 5, 6)
    green.sleep(0)
    assert slow.batches == [[1, 2], [4, 5]]
    slow.gate.set()
    assert group.join(30)
    assert slow.batches[2:] == [[6]]


def test_a_batch_is_limited_by_weight_and_the_heaviest_goes_alone(group: green.Group) -> None:
    slow = GatedDoubler()
    slow.gate.set()
    batcher = Batcher(group, "doubled", slow, max_weight=10, weigh=lambda number: number)
    submit(group, batcher, 4, 5, 2, 50, 1)
    assert group.join(30)
    assert slow.batches == [[4, 5], [2], [50], [1]]


def test_batch_error_reaches_all_callers(group: green.Group) -> None:
    def refuse(numbers: list[int]) -> list[int]:
        raise errors.Unreachable("gone")

    results = submit(group, Batcher(group, "doubled", refuse, max_weight=3), 1, 2)
    assert group.join(30)
    assert results == ["UNREACHABLE", "UNREACHABLE"]


def test_handler_crash_fails_callers(group: green.Group, caplog: pytest.LogCaptureFixture) -> None:
    results = submit(group, Batcher(group, "doubled", lambda numbers: [1 // 0], max_weight=3), 1, 2)
    assert group.join(30)
    assert results == ["INTERNAL", "INTERNAL"]
    assert "greenlet test/doubled failed" in caplog.text


def test_handler_crash_affects_only_its_batch(group: green.Group) -> None:
    def invert(numbers: list[int]) -> list[int]:
        return [6 // number for number in numbers]

    results = submit(group, Batcher(group, "inverted", invert, max_weight=1), 0, 3, 0, 2)
    assert group.join(30)
    assert results == ["INTERNAL", 2, "INTERNAL", 3]


def test_cancelled_request_is_withdrawn(group: green.Group) -> None:
    slow = GatedDoubler()
    batcher = Batcher(group, "doubled", slow, max_weight=1)
    submit(group, batcher, 1)
    waiting = group.spawn("waiting", batcher.submit, 7, 10)
    green.sleep(0)
    waiting.kill()
    with pytest.raises(errors.DeadlinePassed):
        batcher.submit(8, 0.01)
    slow.gate.set()
    assert group.join(30)
    assert slow.batches == [[1]]


def test_group_close_interrupts_callers() -> None:
    callers, workers = green.Group("askers"), green.Group("workers")
    results = submit(callers, Batcher(workers, "doubled", GatedDoubler(), max_weight=2), 1, 2, 4)
    green.sleep(0)
    workers.close()
    assert callers.join(30)
    assert results == ["INTERRUPTED"] * 3


def test_timeout_applies_only_without_progress(group: green.Group) -> None:
    pauses = iter([0.15, 0.15, 0.15, 0.15, 30.0])

    def answer(numbers: list[int]) -> list[int | errors.P2pfsError]:
        green.sleep(next(pauses))
        return list(numbers)

    batcher: Batcher[int, int] = Batcher(group, "slow", answer, max_weight=1)
    greenlets = [group.spawn("ask", batcher.submit, number, 0.3) for number in range(4)]
    green.wait(greenlets, timeout=10)
    assert [one.value for one in greenlets] == [0, 1, 2, 3]
    with pytest.raises(errors.DeadlinePassed, match=r"no answer within 0\.3 s"):
        batcher.submit(4, 0.3)


@pytest.mark.parametrize(("min_batch", "sizes"), [(16, [3, 4, 4, 1]), (1, [3, 1, 3, 1, 3, 1])])
def test_callers_of_slow_batches_do_not_take_turns(group: green.Group, monkeypatch, min_batch, sizes) -> None:
    def slow(numbers):
        batches.append(len(numbers))
        if len(batches) == 1:
            group.spawn("late", call)
        green.sleep(0.02)
        return numbers

    def call():
        for _ in range(3):
            batcher.submit(0, 10)
            green.sleep(0.001)

    monkeypatch.setattr("p2pfs.base.batcher.LINGER_SHARE", 25)
    monkeypatch.setattr("p2pfs.base.batcher.MAX_LINGER_S", 0.5)
    batches, batcher = [], Batcher(group, "slow", slow, 100, min_batch=min_batch)
    for _ in range(3):
        group.spawn("call", call)
    assert group.join(30)
    assert batches == sizes
