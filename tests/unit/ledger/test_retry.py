"""The retry loop reads again after each conflict, pauses ever longer, and gives up."""

from __future__ import annotations

from itertools import count

import pytest

from p2pfs.ledger.bulk import MAX_ATTEMPTS, commit_with_retries


def test_the_first_retry_does_not_wait() -> None:
    pauses: list[float] = []
    assert commit_with_retries(count().__next__, lambda plan: plan == 1, pauses.append, TimeoutError) == 1
    assert not pauses


def test_it_gives_up_within_half_a_second() -> None:
    reads, pauses = count(), list[float]()
    with pytest.raises(TimeoutError):
        commit_with_retries(reads.__next__, lambda _: False, pauses.append, TimeoutError)
    assert next(reads) == MAX_ATTEMPTS and pauses == sorted(set(pauses)) and 0 < sum(pauses) < 0.5
