"""Large requests wait for their turn, and get Busy if it does not come."""

import gevent
import pytest

from p2pfs import errors
from p2pfs.gateway.http import memory_admission

LARGE = memory_admission.LARGE_BYTES + 1


def test_large_documents_wait_only_for_each_other(monkeypatch: pytest.MonkeyPatch) -> None:
    running: list[dict] = [{} for _ in range(memory_admission.LARGE_DOCUMENTS)]
    for environ in running * 2:  # a request has one turn, however often it asks
        memory_admission.take_for_document(environ, LARGE)
    waiting = gevent.spawn(memory_admission.take_for_document, late := {}, LARGE)
    gevent.sleep(0)
    memory_admission.take_for_listing(listing := {})
    memory_admission.take_for_document(smaller := {}, memory_admission.LARGE_BYTES)
    monkeypatch.setattr(memory_admission, "WAIT_S", 0.001)
    with pytest.raises(errors.Busy):
        memory_admission.take_for_document(refused := {}, LARGE)
    memory_admission.release(refused)
    assert not waiting.dead
    memory_admission.release(running.pop())
    waiting.get(timeout=5)
    for environ in (*running, late, listing, smaller):
        memory_admission.release(environ)
