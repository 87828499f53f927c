"""Tests the bound on wrong secrets, with a virtual clock."""

import contextlib

import pytest

from p2pfs import errors
from p2pfs.gateway.common import ttl_cache
from p2pfs.gateway.web.login import PER_CLIENT, PER_KEY, WINDOW_S, GuessLimit


def is_heard(limit: GuessLimit, address: str, key: str, error: type[Exception] | None = errors.IdentityRefused) -> bool:
    heard = False
    with contextlib.suppress(errors.P2pfsError), limit.attempt(address, key):
        heard = True
        if error:
            raise error("no")
    return heard


@pytest.mark.parametrize(("address", "key", "bound"), [
    ("192.0.2.1", "key{}", PER_CLIENT), ("2001:db8::{}", "key{}", PER_CLIENT), ("::ffff:192.0.2.{}", "key", PER_KEY),
])
def test_guesses_are_bounded_in_each_window(
    monkeypatch: pytest.MonkeyPatch, address: str, key: str, bound: int
) -> None:
    limit = GuessLimit()
    for now_s, expected in ((1, bound), (WINDOW_S, 0), (WINDOW_S + 2, bound)):
        monkeypatch.setattr(ttl_cache, "now_s", lambda now_s=now_s: now_s)
        assert sum(is_heard(limit, address.format(it), key.format(it)) for it in range(2 * PER_KEY)) == expected
        assert is_heard(limit, "198.51.100.1", "other")


def test_one_client_cannot_lock_a_key_and_a_success_forgives_nothing() -> None:
    limit, guesses = GuessLimit(), 0
    for _ in range(2 * PER_KEY):
        guesses += is_heard(limit, "192.0.2.1", "key")
        is_heard(limit, "192.0.2.1", "own", None)
        assert is_heard(limit, "192.0.2.2", "key", None) and is_heard(limit, "192.0.2.2", "key", errors.Unready)
    assert guesses == PER_CLIENT


def test_attempts_count_while_they_wait() -> None:
    limit = GuessLimit()
    with contextlib.ExitStack() as waiting:
        for _ in range(PER_CLIENT):
            waiting.enter_context(limit.attempt("192.0.2.1", "key"))
        assert not is_heard(limit, "192.0.2.1", "key")
