"""The retry loop reads again after each conflict, pauses ever longer, and gives up."""

from itertools import count

import pytest

from p2pfs.ledger.bulk import MAX_ATTEMPTS, retry


@pytest.fixture
def pauses(monkeypatch: pytest.MonkeyPatch) -> list[float]:
    """The longest that each pause could have been."""
    seconds: list[float] = []
    monkeypatch.setattr("p2pfs.ledger.bulk.green.sleep", seconds.append)
    monkeypatch.setattr("p2pfs.ledger.bulk.random.uniform", max)
    return seconds


def test_the_first_retry_does_not_wait(pauses: list[float]) -> None:
    assert retry(count().__next__, lambda plan: plan == 1, TimeoutError) == 1
    assert not pauses


def test_it_gives_up_within_half_a_second(pauses: list[float]) -> None:
    reads = count()
    with pytest.raises(TimeoutError):
        retry(reads.__next__, lambda _: False, TimeoutError)
    assert next(reads) == MAX_ATTEMPTS and pauses == sorted(set(pauses)) and 0 < sum(pauses) < 0.5
