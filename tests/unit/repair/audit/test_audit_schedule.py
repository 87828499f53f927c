"""Tests the audit schedule on a virtual clock: every change is covered, and passes pause in proportion to their cost.
"""

import itertools
from collections.abc import Callable

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from p2pfs.repair.audit.audit_schedule import (
    DEBOUNCE_S,
    MAX_RECENT_PAUSE_S,
    PAUSE_FACTOR,
    RECHECK_S,
    RETRY_S,
    UNPIN_DELAY_S,
    AuditSchedule,
    AuditWork,
)

HOUR_S = 3600.0


class AuditSim:
    """A simulated audit whose passes take a fixed time, with a clock that jumps to the next due pass."""

    def __init__(self, duration_s: float = 1.0) -> None:
        self.now = 0.0
        self.duration_s = duration_s
        self.schedule = AuditSchedule(0.0)
        self.done: list[tuple[float, AuditWork]] = []
        self.busy_s = 0.0
        self.has_discrepancies = False

    def work(self, during: Callable[[], None] | None = None) -> AuditWork:
        """Wait for the next pass and run it, calling `during` in the middle."""
        while (work := self.schedule.next(self.now)) is None:  # may loop twice if the sum is rounded down
            self.now += self.schedule.wait_s(self.now)
        self.done.append((self.now, work))
        self.schedule.begin(work, self.now)
        if during:
            during()
        self.now += self.duration_s
        self.busy_s += self.duration_s
        self.schedule.end(work, self.now, self.has_discrepancies, HOUR_S)
        return work

    def settle(self, within_s: float) -> None:
        """Run passes until they cover every change."""
        end = self.now + within_s
        while not self.schedule.is_current:
            self.work()
            assert self.now <= end, self.done


def settled() -> AuditSim:
    sim = AuditSim()
    assert sim.work() is AuditWork.WALK, "a node that starts knows nothing"
    assert sim.schedule.is_current
    return sim


def test_without_changes_there_is_a_walk_in_each_interval() -> None:
    sim = settled()
    assert [sim.work() for _ in range(3)] == [AuditWork.WALK] * 3
    assert sim.now >= 3 * HOUR_S


def test_counts_are_not_current_between_a_loss_and_its_comparison() -> None:
    schedule = AuditSchedule(0.0)
    schedule.begin(AuditWork.WALK, 1.0)
    schedule.end(AuditWork.WALK, 1.0, False, 3600.0)
    schedule.replicas_lost(5.0)
    for work in (AuditWork.RECENT, AuditWork.RECHECK, AuditWork.COMPARE):
        assert not schedule.is_current
        schedule.begin(work, 5.0)
        schedule.end(work, 5.0, False, 3600.0)
    assert schedule.is_current


def test_short_replicas_hasten_the_walk_once_removed_blocks_may_be_collected() -> None:
    schedule = AuditSchedule(0.0)
    schedule.begin(AuditWork.WALK, 0.0)
    schedule.end(AuditWork.WALK, 100.0, False, 3600.0)
    schedule.pins_removed(100.0)
    schedule.replicas_are_short(159.0, grace_s=60.0)
    assert schedule.next(160.0) is None
    schedule.replicas_are_short(160.0, grace_s=60.0)
    assert schedule.next(160.0) is AuditWork.WALK


def test_member_change_triggers_debounced_compare() -> None:
    sim = settled()
    sim.schedule.members_changed(sim.now, is_gc_blocked=False)
    begin = sim.now
    assert not sim.schedule.is_current
    assert sim.work() is AuditWork.COMPARE
    assert sim.done[-1][0] - begin == max(DEBOUNCE_S, sim.duration_s)
    assert sim.schedule.is_current


def test_member_change_triggers_walk_when_gc_is_blocked() -> None:
    sim = settled()
    sim.schedule.members_changed(sim.now, is_gc_blocked=True)
    assert AuditWork.WALK in [sim.work(), sim.work()]
    assert sim.now < 20


def test_new_pins_are_checked_or_walked() -> None:
    sim = settled()
    sim.schedule.pins_added(sim.now, are_tracked=True)
    assert sim.work() is AuditWork.RECENT
    assert sim.schedule.is_current
    sim.schedule.pins_added(sim.now, are_tracked=False)
    assert sim.work() is AuditWork.WALK


def test_removed_pins_call_for_a_walk() -> None:
    sim = settled()
    begin = sim.now
    sim.schedule.pins_removed(sim.now)
    assert sim.work() is AuditWork.WALK
    assert sim.done[-1][0] - begin == UNPIN_DELAY_S


def test_constant_unpins_keep_walks_rare() -> None:
    sim = AuditSim(duration_s=60.0)
    while sim.now < 10 * HOUR_S:
        sim.schedule.pins_removed(sim.now)
        sim.work()
    assert 0.05 < sim.busy_s / sim.now < 0.1


def test_change_during_pass_schedules_another() -> None:
    for change in (
        lambda it: it.schedule.members_changed(it.now, False),
        lambda it: it.schedule.pins_added(it.now, True),
    ):
        sim = settled()
        sim.schedule.members_changed(sim.now, False)
        sim.work(during=lambda change=change, sim=sim: change(sim))
        assert not sim.schedule.is_current
        sim.work()
        assert sim.schedule.is_current
        assert sim.now < 60


def test_compare_does_not_cover_pending_pins() -> None:
    sim = AuditSim(duration_s=0.001)
    sim.work()
    sim.schedule.pins_added(sim.now, True)
    sim.schedule.begin(AuditWork.COMPARE, sim.now)
    sim.schedule.end(AuditWork.COMPARE, sim.now, False, HOUR_S)
    assert not sim.schedule.is_current
    assert sim.work() is AuditWork.RECENT
    assert sim.schedule.is_current


def test_discrepancies_are_rechecked() -> None:
    sim = settled()
    sim.has_discrepancies = True
    sim.schedule.members_changed(sim.now, False)
    assert [sim.work() for _ in range(4)] == [
        AuditWork.COMPARE,
        AuditWork.RECHECK,
        AuditWork.RECHECK,
        AuditWork.RECHECK,
    ]
    gaps = [later - earlier for (earlier, _), (later, _) in zip(sim.done[1:], sim.done[2:], strict=False)]
    assert gaps == [sim.duration_s + RECHECK_S, *[sim.duration_s * (1 + PAUSE_FACTOR)] * 2]
    sim.has_discrepancies = False
    sim.work()
    assert sim.work() is AuditWork.WALK, "nothing is left, so nothing comes before the interval is over"


def test_failed_pass_is_retried() -> None:
    for work, then in (
        (AuditWork.WALK, AuditWork.WALK),
        (AuditWork.RECHECK, AuditWork.COMPARE),
        (AuditWork.RECENT, AuditWork.WALK),
    ):
        sim = settled()
        sim.now += 100
        sim.schedule.begin(work, sim.now)
        sim.schedule.fail(work)
        begin = sim.now
        assert sim.work() is then
        assert sim.done[-1][0] - begin == RETRY_S


def test_untracked_pins_need_a_walk() -> None:
    for forget in (
        lambda it: it.schedule.fail(AuditWork.RECENT),
        lambda it: it.schedule.pins_added(it.now, are_tracked=False),
    ):
        sim = settled()
        schedule = sim.schedule
        schedule.members_changed(sim.now, False)
        sim.now += 100
        schedule.pins_added(sim.now, are_tracked=True)
        schedule.begin(AuditWork.RECENT, sim.now)
        forget(sim)
        for work in (AuditWork.COMPARE, AuditWork.RECENT):
            schedule.pins_added(sim.now, are_tracked=True)
            schedule.begin(AuditWork.RECENT, sim.now)  # so that it is no longer due
            schedule.begin(work, sim.now)
            schedule.end(work, sim.now, False, HOUR_S)
            assert not schedule.is_current
            assert not schedule.covers_membership
        assert sim.work() is AuditWork.WALK
        assert schedule.is_current
        assert schedule.covers_membership


def test_failed_pin_check_during_walk_needs_another() -> None:
    sim = settled()
    sim.now += HOUR_S
    begin = sim.now

    def add_pins_and_fail() -> None:
        sim.schedule.pins_added(sim.now, are_tracked=True)
        sim.schedule.fail(AuditWork.RECENT)

    assert sim.work(during=add_pins_and_fail) is AuditWork.WALK
    assert not sim.schedule.is_current
    while sim.work() is not AuditWork.WALK:
        assert not sim.schedule.is_current
    assert sim.schedule.is_current
    assert sim.done[-1][0] <= begin + RETRY_S


def test_constant_pins_starve_no_other_pass() -> None:
    sim = settled()
    sim.has_discrepancies = True
    sim.schedule.members_changed(sim.now, False)
    for _ in range(50):
        sim.schedule.pins_added(sim.now, True)
        sim.work(during=lambda: sim.schedule.pins_added(sim.now, True))
    kinds = [work for _, work in sim.done]
    assert AuditWork.COMPARE in kinds
    assert kinds.count(AuditWork.RECHECK) > 5
    assert sim.schedule.covers_membership
    assert not sim.schedule.is_current


def test_membership_is_covered_after_propagation_delay() -> None:
    sim = AuditSim(duration_s=0.01)
    sim.work()
    sim.schedule.members_changed(sim.now, False)
    sim.schedule.pins_added(sim.now, True)
    changed_at = sim.now
    while not sim.schedule.covers_membership:
        sim.work(during=lambda: sim.schedule.pins_added(sim.now, True))
    assert sim.done[-1][0] > changed_at + 5.0


EVENT_KINDS = st.sampled_from(["members", "held", "pins", "many", "went", "work", "fail"])
EVENTS = st.lists(st.tuples(st.floats(0, 30), EVENT_KINDS), max_size=60)


@given(EVENTS, st.floats(0.001, 20))
@example([(4.155249006916366, "fail"), (0.00021603296649480282, "members")], 1.0)
@example([(1.0, "work"), (0.0, "pins"), (1.0, "work"), (0.0, "pins")], 2.0)
def test_any_events_are_covered_and_passes_pause(
    events: list[tuple[float, str]], takes_s: float
) -> None:
    sim = AuditSim(takes_s)
    schedule = sim.schedule
    for pause_s, event in events:
        sim.now += pause_s
        if event in ("members", "held"):
            schedule.members_changed(sim.now, event == "held")
        elif event in ("pins", "many"):
            schedule.pins_added(sim.now, event == "pins")
        elif event == "went":
            schedule.pins_removed(sim.now)
        elif (work := schedule.next(sim.now)) is not None:
            if event == "fail":
                schedule.begin(work, sim.now)
                schedule.fail(work)
            else:
                sim.work()
    sim.settle(within_s=10 * takes_s * (PAUSE_FACTOR + 1) + 3 * RETRY_S + UNPIN_DELAY_S)
    for kind in AuditWork:
        begins = [at for at, work in sim.done if work is kind]
        pause_s = min(takes_s * PAUSE_FACTOR, MAX_RECENT_PAUSE_S if kind is AuditWork.RECENT else HOUR_S)
        for earlier, later in itertools.pairwise(begins):
            assert later - earlier >= takes_s + pause_s - 1e-6, "each kind rests in proportion"


def test_new_pins_wait_only_briefly_after_a_long_check() -> None:
    sim = AuditSim(duration_s=20)
    sim.work()
    for _ in range(2):
        sim.schedule.pins_added(sim.now, True)
        assert sim.work() is AuditWork.RECENT
    assert sim.done[-1][0] - sim.done[-2][0] == 20 + MAX_RECENT_PAUSE_S


def test_recheck_skips_pause_after_walk() -> None:
    sim = AuditSim(duration_s=100)
    sim.has_discrepancies = True
    assert sim.work() is AuditWork.WALK
    sim.duration_s = 0.1
    begin = sim.now
    assert sim.work() is AuditWork.RECHECK
    assert sim.done[-1][0] - begin == RECHECK_S


@pytest.mark.parametrize(("walk_s", "is_hurried"), [(0.1, True), (2.0, False)])
def test_only_a_quick_walk_is_hurried_to_count_removals(walk_s: float, is_hurried: bool) -> None:
    schedule = AuditSchedule(0.0)
    schedule.begin(AuditWork.WALK, 0.0)
    assert not schedule.covers_removals
    schedule.end(AuditWork.WALK, walk_s, False, 3600.0)
    assert schedule.covers_removals
    schedule.pins_removed(100.0)
    assert not schedule.covers_removals and schedule.hurry_removals(100.0, 1.5) == is_hurried
    assert (schedule.next(100.0) is AuditWork.WALK) == is_hurried


def test_short_space_hurries_the_walk_after_a_conversion_but_not_after_removals() -> None:
    schedule = AuditSchedule(0.0)
    schedule.begin(AuditWork.WALK, 0.0)
    schedule.end(AuditWork.WALK, 60.0, False, 3600.0)
    schedule.pins_removed(300.0)
    schedule.space_is_short(300.0)
    assert schedule.next(300.0) is None
    schedule.replicas_replaced()
    assert schedule.next(300.0) is None
    schedule.space_is_short(300.0)
    assert schedule.next(300.0) is AuditWork.WALK
    schedule.begin(AuditWork.WALK, 300.0)
    schedule.end(AuditWork.WALK, 360.0, False, 3600.0)
    schedule.space_is_short(600.0)
    assert schedule.next(600.0) is None


def test_a_loss_during_a_long_comparison_does_not_wait_for_the_pause_after_it():
    schedule = AuditSchedule(0.0)
    schedule.begin(AuditWork.WALK, 0.0)
    schedule.end(AuditWork.WALK, 1.0, False, 1e9)
    for begin, is_hurried, wait_s in ((100.0, True, 3.0), (300.0, False, 300.0)):
        schedule.begin(AuditWork.COMPARE, begin)
        schedule.replicas_lost(begin + 1)
        if is_hurried:
            schedule.hurry(begin + 1)
        schedule.end(AuditWork.COMPARE, begin + 100, False, 1e9)
        assert schedule.wait_s(begin + 100) == wait_s
