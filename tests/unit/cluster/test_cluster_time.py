"""The rules for confirming the cluster time, under virtual clocks."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from p2pfs.cluster.cluster_time import MAX_SKEW_MS, Checkpoint, ClusterTime, majority_time

HOUR = 3_600_000
DAY = 24 * HOUR
START = 20_000 * DAY


class FakeNode:
    """Node a. Each clock is given as its offset from the true time."""

    def __init__(self, members: int) -> None:
        self.members, self.true, self.uptime, self.ahead = members, START, 0, 0
        self.time = ClusterTime("a", Checkpoint(START))

    def poll(self, own: int = 0, after: int = 1000, **peers: int) -> int | None:
        """Run one polling round, and return the confirmed time's offset from the true time, or None."""
        self.true, self.uptime, self.ahead = self.true + after, self.uptime + after, own
        offsets = {name: self.true + ahead - self.uptime for name, ahead in peers.items()}
        self.time.observe(self.uptime, self.true + own, offsets, self.members)
        confirmed = self.time.confirmed_ms(self.uptime, self.true + own)
        return None if confirmed is None else confirmed - self.true

    def restart(self, off: int = 0) -> None:
        self.time = ClusterTime("a", self.time.checkpoint(self.uptime))
        self.true, self.uptime = self.true + off, 0

    @property
    def stamp(self) -> int:
        return self.time.stamp_ms(self.uptime, self.true + self.ahead) - self.true

    @property
    def problems(self) -> str:
        return "\n".join(problem.text for problem in self.time.problems())


@given(st.lists(st.integers(0, 1000), min_size=1, max_size=5), st.data())
def test_a_minority_cannot_move_the_time(right: list[int], data: st.DataObject) -> None:
    wrong = data.draw(st.lists(st.integers(-99 * DAY, 99 * DAY), max_size=len(right) - 1))
    members = len(right) + len(wrong)
    agreed = majority_time(right + wrong, members)
    assert agreed is not None
    assert min(right) <= agreed <= max(right)
    answering = data.draw(st.permutations(right + wrong))[: data.draw(st.integers(0, members))]
    agreed = majority_time(answering, members)
    assert agreed is None or min(right) - MAX_SKEW_MS <= agreed <= max(right)


@pytest.mark.parametrize(("ahead", "words"), [(40 * DAY, "40 d ahead of"), (-40 * DAY, "40 d behind")])
def test_a_node_with_a_wrong_clock_uses_the_time_of_the_others(ahead: int, words: str) -> None:
    node = FakeNode(3)
    assert node.poll(ahead) is None
    assert node.poll(ahead, b=0, c=0) == node.stamp == 0
    assert node.problems == f"the clock of a is {words} the majority; set up NTP"
    assert node.poll(0, b=0, c=0) == 0
    assert not node.problems


def test_a_jump_between_two_rounds_does_not_count() -> None:
    node = FakeNode(1)
    node.poll()
    assert node.time.confirmed_ms(node.uptime + 5, node.true + 40 * DAY) == node.true + 5


def test_clocks_that_are_wrong_one_after_the_other_are_no_majority() -> None:
    node = FakeNode(3)
    node.poll(b=40 * DAY, c=0)
    assert node.poll(c=40 * DAY) is None


def test_two_nodes_that_disagree_have_no_time_and_never_stamp_early() -> None:
    node = FakeNode(2)
    assert node.poll(b=9999 * DAY) is None
    assert node.stamp == 0, "no clock is followed that far"
    assert node.poll(-40 * DAY, b=0, after=9 * DAY) is None
    assert "the clock of b is 40 d ahead of that of a, and no majority" in node.problems
    assert node.stamp == 0
    assert node.poll(b=0) == 0
    assert node.poll(-40 * DAY) is None
    assert node.stamp == 0
    assert node.poll(b=99 * DAY) is None
    assert node.stamp == 0, "it has known the time"


def test_a_confirmed_time_runs_on_while_members_are_down_but_not_across_a_restart() -> None:
    node = FakeNode(3)
    node.poll(b=0)
    assert node.poll(after=DAY) == 0
    node.restart()
    assert node.poll() is None
    assert "too few members answer" in node.time.unconfirmed_reason()


def test_a_majority_is_believed_after_any_pause() -> None:
    node = FakeNode(3)
    node.restart(off=30 * DAY)
    assert node.poll(after=2 * DAY) is node.poll(after=2 * DAY) is None, "waiting is for lone nodes"
    assert "until a majority confirms" in node.problems
    assert node.poll(b=0) == 0


@pytest.mark.parametrize("is_restarted", [False, True])
@pytest.mark.parametrize("ahead", [40 * DAY, -40 * DAY])
def test_a_lone_node_distrusts_a_jump_until_it_is_undone(ahead: int, is_restarted: bool) -> None:
    node = FakeNode(1)
    assert node.poll() == 0
    for _ in range(3):
        if is_restarted:
            node.restart()
        assert node.poll(ahead) is None
    assert node.stamp == max(0, ahead)
    assert "the clock of a is 40 d" in node.problems
    assert node.poll() == 0
    assert not node.problems


@pytest.mark.parametrize(("off", "wait"), [(3 * DAY, 3 * HOUR), (30 * DAY, DAY), (999 * DAY, DAY)])
def test_a_lone_node_that_was_off_trusts_its_clock_again_by_itself(off: int, wait: int) -> None:
    node = FakeNode(1)
    node.restart(off)
    assert node.poll() is None
    assert node.poll(after=wait // 2) is None
    node.restart()
    assert node.poll(after=0) is None
    assert node.poll(after=wait // 2 - 60_000) is None
    assert ("for another 1 m" in node.problems) == (off > 7 * DAY), "a weekend without power is no fault"
    assert node.poll(after=60_000) == 0
    assert node.poll(40 * DAY, after=2 * DAY) is None, "the next jump waits from its own start"


@pytest.mark.parametrize("jump", [40 * DAY, 3650 * DAY, -3650 * DAY])
def test_no_retention_counts_from_a_date_that_may_be_wrong_by_years(jump: int) -> None:
    node = FakeNode(1)
    node.poll()
    node.poll(jump)
    assert node.time.is_far_off == (abs(jump) > 366 * DAY)


def test_a_reboot_is_no_jump() -> None:
    node = FakeNode(1)
    node.restart(off=HOUR // 2)
    assert node.poll() == 0
