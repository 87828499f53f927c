"""Large requests wait for their turn, and get Busy if it does not come."""

from __future__ import annotations

import gevent
import pytest

from p2pfs import errors
from p2pfs.gateway.http import turns

LARGE = turns.LARGE_BYTES + 1


def test_large_documents_wait_only_for_each_other(monkeypatch: pytest.MonkeyPatch) -> None:
    running: list[dict] = [{} for _ in range(turns.LARGE_DOCUMENTS)]
    for environ in running * 2:  # a request has one turn, however often it asks
        turns.take_for_document(environ, LARGE)
    waiting = gevent.spawn(turns.take_for_document, late := {}, LARGE)
    gevent.sleep(0)
    turns.take_for_listing(listing := {})
    turns.take_for_document(smaller := {}, turns.LARGE_BYTES)
    monkeypatch.setattr(turns, "WAIT_S", 0.001)
    with pytest.raises(errors.Busy):
        turns.take_for_document(refused := {}, LARGE)
    turns.release(refused)
    assert not waiting.dead
    turns.release(running.pop())
    waiting.get(timeout=5)
    for environ in (*running, late, listing, smaller):
        turns.release(environ)
