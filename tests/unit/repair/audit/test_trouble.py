"""When repair counts as stuck."""

import pytest

from p2pfs.repair.audit.audit_schedule import Trouble


@pytest.mark.parametrize(("live_blocks", "samples"), [(10**4, 2), (10**5, 6), (10**6, 42), (10**9, 42)])
def test_the_counts_of_a_large_store_may_stand_still_for_up_to_ten_minutes_longer(live_blocks, samples):
    trouble, states = Trouble(), []
    for _ in range(50):
        trouble.note_repair(5000, live_blocks)
        states.append(trouble.is_stuck)
    assert states.index(True) == samples


def test_blocks_of_new_writes_do_not_hide_a_stuck_repair():
    trouble, walks = Trouble(), []
    for sample in range(200):
        trouble.note_repair(100 + 50 * (sample % 8 == 7), 10**6)
        walks += [sample] * trouble.needs_walk(15 * sample, 0, has_removals=True)
    assert walks == [42, 46, 62, 126]


def test_a_repair_that_grew_before_it_fell_is_not_stuck():
    trouble = Trouble()
    for unrepaired in (5, *range(500_000, 0, -5000)):
        trouble.note_repair(unrepaired, 10**6)
        assert not trouble.is_stuck
