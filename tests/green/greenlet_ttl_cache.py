"""Tests that `TtlCache` coalesces concurrent lookups of the same key."""

import contextlib

import pytest

from p2pfs import green
from p2pfs.gateway.common.ttl_cache import TtlCache


@pytest.mark.parametrize("fails", [False, True])
def test_concurrent_lookups_share_results_but_not_errors(fails: bool) -> None:
    cache: TtlCache[int] = TtlCache(10)
    misses: list[int] = []
    results: list[int] = []

    def lookup(number: int) -> None:
        value = cache.get_or_wait("question")
        if value is None:
            with cache.fetching("question"):
                misses.append(number)
                green.sleep(0.05)
                if fails and number == 0:
                    raise ConnectionError
                cache.put("question", value := number)
        results.append(value)

    def quietly(number: int) -> None:
        with contextlib.suppress(ConnectionError):
            lookup(number)

    with contextlib.closing(green.Group("clients")) as clients:
        for number in range(20):
            clients.spawn("client", quietly, number)
        assert clients.join(10.0)
    if fails:
        assert len(results) == 19, "none of them has the error of another one"
    else:
        assert (misses, set(results), len(results)) == ([0], {0}, 20)
    assert not cache._in_flight
