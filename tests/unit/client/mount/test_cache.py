"""Tests the cache of a mount."""

import threading
from concurrent.futures import ThreadPoolExecutor, wait

from p2pfs.client.mount.block_cache import Cache


def test_the_least_recently_used_value_makes_room() -> None:
    cache: Cache[str, str] = Cache(4, len)
    for key in "abac":
        cache.get_or_fetch(key, lambda: "xx")
    assert list(map(cache.get, "abc")) == ["xx", None, "xx"]


def test_threads_wait_for_one_attempt_but_do_not_take_turns() -> None:
    cache: Cache[str, int] = Cache(4, lambda _: 1)
    together = threading.Barrier(3, timeout=5)
    with ThreadPoolExecutor(4) as pool:
        with cache.claiming(["fails", "arrives"]):
            results = [pool.submit(cache.get_or_fetch, it, together.wait) for it in ["arrives"] + 3 * ["fails"]]
            assert not wait(results, 0.1).done
            cache.put("arrives", 7)
        assert sorted(it.result(10) for it in results) == [0, 1, 2, 7]
