"""Tests how a response ends after a failure."""

from typing import Any
from unittest.mock import Mock

import pytest

from p2pfs.gateway.http.body import Body
from p2pfs.gateway.http.parser import Head, RequestReader
from p2pfs.gateway.http.server import ResponseWriter


def test_no_error_response_follows_a_partly_sent_one() -> None:
    sock: Any = Mock()
    sock.send.side_effect = [100, TimeoutError, TimeoutError]
    head = Head("GET", "/", "1.1", False, {})
    writer = ResponseWriter(sock, head, Body(RequestReader(sock), head))
    writer.start("200 OK", [("Content-Length", "1000")])
    with pytest.raises(TimeoutError) as failure:
        writer.write([bytes(1000)])
    writer.fail(failure.value)
    assert sock.send.call_count == 2
