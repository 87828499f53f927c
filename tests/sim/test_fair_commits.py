"""Writers of one row in several processes, on a virtual clock: all commit, at a cost that does not grow with them."""

import heapq
import itertools
import random
from collections import Counter
from collections.abc import Callable
from functools import partial

import greenlet
import pytest

from p2pfs import errors
from p2pfs.buckets.fair_commits import MAX_WAIT_S, Turns
from p2pfs.ledger.rows import CLAIMED, NEWCOMER, RowKey, Turn, Txn
from p2pfs.ledger.storage.writer import CLAIM_S, Claims

ROW = RowKey("object", "b", "k")


class World:
    """A leader with one row, and a scheduler for its writers."""

    def __init__(self) -> None:
        self.now_s, self.seq, self.attempts = 0.0, 1, 0
        self.outcomes: Counter[str] = Counter()
        self.longest_wait_s = 0.0
        self._claims, self._order, self._rng = Claims(), itertools.count(), random.Random(1)
        self._due: list[tuple[float, int, Callable[[], object]]] = []
        self._hub = greenlet.getcurrent()

    def later(self, delay_s: float, run: Callable[[], object]) -> None:
        heapq.heappush(self._due, (self.now_s + delay_s, next(self._order), run))

    def sleep(self, seconds: float) -> None:
        self.later(seconds, greenlet.getcurrent().switch)
        self._hub.switch()

    def run(self) -> None:
        while self._due:
            self.now_s, _, run = heapq.heappop(self._due)
            run()

    def process(self) -> Turns:
        return Turns(lambda: self.now_s, self.sleep, partial(Event, self), self._rng.random)

    def write(self, turns: Turns, trip_s: float, count: int = 1) -> None:
        """Start a writer whose requests to the leader take `trip_s`."""
        def plan() -> tuple[Txn, None]:
            seq = self.seq
            self.sleep(trip_s)
            return Txn(((ROW, "{}"),), ((ROW, seq),)), None

        def submit(change: Txn) -> int | RowKey:
            self.attempts += 1
            outcome = self._claims.decide(change, self.now_s, self._apply)
            self.sleep(trip_s)
            return outcome or self.seq

        def run() -> None:
            for _ in range(count):
                began_s = self.now_s
                try:
                    turns.commit(ROW, plan, submit)
                    self.outcomes["OK"] += 1
                except errors.Refused as error:
                    self.outcomes[error.token] += 1
                self.longest_wait_s = max(self.longest_wait_s, self.now_s - began_s)

        self.later(0, greenlet.greenlet(run, self._hub).switch)

    def _apply(self, change: Txn) -> RowKey | None:
        if any(seq != self.seq for _, seq in change.seen):
            return ROW
        self.seq += len(change.rows)
        return None


class Event:
    def __init__(self, world: World) -> None:
        self._world, self._is_set = world, False
        self._waiter: greenlet.greenlet | None = None

    def set(self) -> None:
        self._is_set = True
        self._world.later(0, self._wake)

    def wait(self, timeout: float) -> bool:
        self._waiter = greenlet.getcurrent()
        self._world.later(timeout, self._wake)
        self._world._hub.switch()
        return self._is_set

    def _wake(self) -> None:
        waiter, self._waiter = self._waiter, None
        if waiter is not None:
            waiter.switch()


@pytest.mark.parametrize("writers", [10, 100, 1000])
def test_the_cost_of_a_write_does_not_grow_with_the_writers(writers: int) -> None:
    world = World()
    processes = [(world.process(), trip_s) for trip_s in (0.001, 0.003, 0.004)]
    for turns, trip_s in itertools.islice(itertools.cycle(processes), writers):
        world.write(turns, trip_s, count=2)
    world.run()
    assert world.outcomes == {"OK": 2 * writers} and world.seq == 1 + 2 * writers
    assert world.attempts < 6 * 2 * writers


def test_a_distant_writer_is_not_starved_by_one_beside_the_leader() -> None:
    world = World()
    world.write(world.process(), 0.005, count=3000)
    world.write(world.process(), 0.1, count=10)
    world.run()
    assert world.outcomes == {"OK": 3010} and world.longest_wait_s < 1


def test_a_writer_whose_condition_fails_gives_up_its_claim() -> None:
    turns = World().process()
    plans = iter([Txn(((ROW, "{}"),), ((ROW, 0),))] * 2)
    submitted: list[Txn] = []

    def plan() -> tuple[Txn, None]:
        if (change := next(plans, None)) is None:
            raise errors.Refused("the condition failed")
        return change, None

    def submit(change: Txn) -> RowKey:
        submitted.append(change)
        return ROW

    with pytest.raises(errors.Refused):
        turns.commit(ROW, plan, submit)
    first, second, release = submitted
    assert first.turn == NEWCOMER and second.turn and release == Txn((), turn=Turn(second.turn.writer, 0))


def test_overload_is_refused_in_time_and_changes_nothing() -> None:
    world = World()
    turns = world.process()
    for _ in range(100):
        world.write(turns, 0.5)
    world.run()
    assert world.outcomes.keys() == {"OK", "BUSY"} and world.seq == 1 + world.outcomes["OK"]
    assert world.longest_wait_s < MAX_WAIT_S + 2


def test_a_claim_holds_up_only_younger_writers_of_its_rows_until_it_ends() -> None:
    claims, write = Claims(), Txn(((ROW, "{}"),), ((ROW, 1),), turn=NEWCOMER)

    def decide(change: Txn, now_s: float = 0.0) -> RowKey | None:
        return claims.decide(change, now_s, lambda _: None)

    def claim() -> None:
        assert claims.decide(write._replace(turn=Turn(7, 50)), 0.0, lambda _: ROW) == ROW
        assert decide(write) == CLAIMED

    claim()
    assert decide(write._replace(turn=None)) is decide(write._replace(turn=Turn(8, 60))) is None
    assert decide(write._replace(rows=((ROW._replace(key="other"), "{}"),))) is None
    assert decide(write, CLAIM_S) is None
    claim()
    assert decide(Txn((), turn=Turn(7, 0))) is decide(write) is None
