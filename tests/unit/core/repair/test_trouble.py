"""When repair counts as stuck."""

import pytest

from p2pfs.core.repair.trouble import Trouble


@pytest.mark.parametrize(("live_blocks", "samples"), [(10**4, 2), (10**5, 6), (10**6, 42), (10**9, 42)])
def test_the_counts_of_a_large_store_may_stand_still_for_up_to_ten_minutes_longer(live_blocks, samples):
    trouble, states = Trouble(), []
    for _ in range(50):
        trouble.note_repair(5000, live_blocks)
        states.append(trouble.is_stuck)
    assert states.index(True) == samples
