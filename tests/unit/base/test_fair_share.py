"""No party can take all slots, and parties that keep asking converge."""

from p2pfs.base.fair_share import FairShare


def take_all(slots, party):
    return sum(iter(lambda: slots.try_acquire(party), False))


def test_each_party_leaves_room_for_the_next():
    slots = FairShare(4096)
    assert [take_all(slots, party) for party in "abcde"] == [3641, 405, 45, 5, 0]


def test_parties_that_keep_asking_end_up_equal():
    slots = FairShare(4096)
    held = {party: take_all(slots, party) for party in "ab"}
    for _ in range(4096):
        for party in held:
            slots.release(party)
            held[party] += take_all(slots, party) - 1
    assert abs(held["a"] - held["b"]) <= 8 and sum(held.values()) > 3800


def test_slots_that_are_taken_count_after_a_resize() -> None:
    share = FairShare(10)
    assert share.try_acquire("a") and share.try_acquire("b")
    share.resize(1)
    share.release("a")
    assert not share.try_acquire("c")
    share.release("b")
    assert share.try_acquire("c") and not share.try_acquire("d")
