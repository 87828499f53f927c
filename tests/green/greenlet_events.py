"""Tests the dashboard's event feed: listeners share one polling loop, which stops when the last one leaves."""

from typing import Any, cast

import pytest

from p2pfs import errors, green
from p2pfs.gateway.web import event_stream
from p2pfs.gateway.web.event_stream import Feed

NODE = cast(Any, None)


@pytest.fixture
def asked(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    asked: list[int] = []

    def query(node: object) -> int:
        asked.append(len(asked))
        return asked[-1]

    monkeypatch.setattr(event_stream, "QUERIES", (("number", 0.0, query),))
    monkeypatch.setattr(event_stream, "PAUSE_S", 0.01)
    monkeypatch.setattr(event_stream, "HEARTBEAT_S", 0.05)
    return asked


def test_listeners_share_polling_until_last_leaves(asked: list[int]) -> None:
    feed = Feed()
    one, other = feed.listen(NODE), feed.listen(NODE)
    with green.deadline(10, "events for both"):
        assert [next(one).split(b":")[0], next(other).split(b":")[0]] == [b"retry", b"retry"]
        first = next(one)
        assert first.startswith(b"event: number\ndata: 0\n\n")
        assert b"event: number" in next(other)
        cast(Any, one).close()
        assert b"event: number" in next(other)
        cast(Any, other).close()
        before = len(asked)
        green.sleep(0.1)
        assert len(asked) == before
        again = feed.listen(NODE)
        next(again)
        assert b"event: number" in next(again)
        feed.close()
        assert len(list(again)) <= 1


def test_new_listener_gets_no_stale_heartbeat(monkeypatch: pytest.MonkeyPatch) -> None:
    answers = iter([1])
    monkeypatch.setattr(event_stream, "QUERIES", (("number", 0.0, lambda node: next(answers, 0) or green.sleep(60)),))
    feed = Feed()
    early, late = feed.listen(NODE), feed.listen(NODE)
    with green.deadline(10, "events for both"):
        next(early)
        assert b"event: beat" in next(early)
        next(late)
        known = next(late)
    assert b"event: number" in known and b"event: beat" not in known
    cast(Any, early).close()
    cast(Any, late).close()


def test_listener_limit(asked: list[int], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(event_stream, "MAX_LISTENERS", 1)
    feed = Feed()
    one = feed.listen(NODE)
    next(one)
    with pytest.raises(errors.Busy):
        feed.listen(NODE)
    cast(Any, one).close()
    next(feed.listen(NODE))
