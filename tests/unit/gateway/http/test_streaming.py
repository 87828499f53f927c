"""Tests that a slow HTTP client cannot hold a streaming slot indefinitely."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest

from p2pfs.gateway.http import streaming
from p2pfs.net import partial_send

PIECE = bytes(1024 * 1024)


def test_slow_client_gives_up_its_slot(monkeypatch: pytest.MonkeyPatch) -> None:
    now = [0.0]

    def send(data: memoryview, flags: int) -> int:
        now[0] += 0.2  # too short to count as a stall
        return min(len(data), 20_000)

    monkeypatch.setattr(partial_send, "time", SimpleNamespace(monotonic=lambda: now[0]))
    sock: Any = SimpleNamespace(settimeout=lambda _: None, send=send)
    content = streaming.RangeBody(lambda start, length: iter([PIECE]), 0, len(PIECE))
    assert not content._send_window(sock, len(PIECE))
    assert 0 < len(PIECE) - content.length < len(PIECE)
    streaming.send(sock, PIECE)  # without a slot to give up, only a stall disconnects a client
    assert now[0] > 10
