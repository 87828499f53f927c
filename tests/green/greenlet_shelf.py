"""Tests that `TtlCache` coalesces concurrent lookups of the same key."""

from __future__ import annotations

import contextlib

import pytest

from p2pfs import green
from p2pfs.gateway.common.ttl_cache import TtlCache


@pytest.mark.parametrize("fails", [False, True])
def test_who_asks_the_same_meanwhile_gets_the_same_answer_or_asks_himself(fails: bool) -> None:
    shelf: TtlCache[int] = TtlCache(10)
    asked: list[int] = []
    answers: list[int] = []

    def ask(number: int) -> None:
        found = shelf.await_answer("question")
        if found is None:
            with shelf.asking("question"):
                asked.append(number)
                green.sleep(0.05)
                if fails and number == 0:
                    raise ConnectionError
                shelf.keep("question", found := number)
        answers.append(found)

    def quietly(number: int) -> None:
        with contextlib.suppress(ConnectionError):
            ask(number)

    with contextlib.closing(green.Group("clients")) as clients:
        for number in range(20):
            clients.spawn("client", quietly, number)
        assert clients.join(10.0)
    if fails:
        assert len(answers) == 19, "none of them has the error of another one"
    else:
        assert (asked, set(answers), len(answers)) == ([0], {0}, 20)
    assert not shelf._asked
