"""When repair counts as stuck."""

from p2pfs.core.repair.trouble import Trouble


def test_the_counts_of_a_large_store_may_stand_still_for_longer():
    trouble, states = Trouble(), []
    for _ in range(50):
        trouble.note_repair(5000, live_blocks=10**6)
        states.append(trouble.is_stuck)
    assert states.index(True) == 42
