"""Which existing stripes new content takes over. tests/sim/test_stripe_space.py measures the effect."""

import pytest

from p2pfs.content.stripes import reuse
from p2pfs.content.stripes.reuse import Match, StripeReuse
from p2pfs.formats.redundancy import Redundancy
from p2pfs.formats.stripes.stripe import Stripe
from tests.unit.content.stripes.rules.layouts import stripe_of

STRIPES = [stripe_of(Redundancy(4, 2), seed) for seed in range(4)]


def with_leaves(*counts: int) -> tuple[StripeReuse, list[Match]]:
    """Add this many leaves of each stripe."""
    it = StripeReuse(lambda _: True)
    leaves = [leaf for stripe, count in zip(STRIPES, counts, strict=False) for leaf in stripe.leaves[:count]]
    return it, [it.add(leaf, it.usable(leaf, STRIPES)) for leaf in leaves]


def test_a_stripe_is_taken_over_with_more_than_half_of_its_leaves() -> None:
    it, matches = with_leaves(3)
    assert [match.adopted for match in matches] == [None, None, STRIPES[0]]
    assert it.take_partly_used() == [] and it.take_waiting() == []


def test_unrelated_content_does_not_keep_a_stripe_for_a_few_leaves() -> None:
    it, _ = with_leaves(2)
    assert it.take_partly_used() == [] and it.take_waiting() == list(STRIPES[0].leaves[:2])


def test_a_similar_version_takes_over_the_best_of_the_rest() -> None:
    it, _ = with_leaves(3, 3, 1, 2)
    assert it.take_partly_used() == [STRIPES[3]] and it.take_waiting() == [STRIPES[2].leaves[0]]


def test_a_weak_stripe_is_checked_once_and_not_used() -> None:
    checked: list[Stripe] = []
    it = StripeReuse(lambda stripe: bool(checked.append(stripe)))
    assert not any(it.usable(leaf, STRIPES[:1]) for leaf in STRIPES[0].leaves) and checked == STRIPES[:1]


def test_a_leaf_that_equals_a_parity_block_is_not_covered_by_it() -> None:
    assert with_leaves()[0].usable(STRIPES[0].blocks[-1], STRIPES) == []


def test_the_oldest_waiting_leaf_is_given_up(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(reuse, "MAX_WAITING_LEAVES", 2)
    it, matches = with_leaves(1, 1, 1)
    assert [match.given_up for match in matches] == [[], [], [STRIPES[0].leaves[0]]] and len(it.take_waiting()) == 2
