"""Fuzzes the JSON bodies of name-related requests: each either parses or is rejected cleanly."""

from __future__ import annotations

import contextlib
import json
from collections.abc import Callable
from functools import partial
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from p2pfs import errors
from p2pfs.node.handlers import requests
from p2pfs.node.handlers.pins import list_pins, remove_and_restore
from p2pfs.node.pins import retention
from p2pfs.node.status import capacity
from p2pfs.protocol.wire import decode_body

FIELDS = [
    *list_pins.PageRequest._fields,
    *remove_and_restore.RemoveRequest._fields,
    *capacity.NodeCapacity._fields,
    *retention.OPTIONS,
]
VALUES = st.none() | st.booleans() | st.integers() | st.floats(-1e9, 1e9) | st.text(max_size=9)
PARSERS: list[Callable[[bytes], Any]] = [
    list_pins.PageRequest.parse, remove_and_restore.RemoveRequest.parse, partial(decode_body, capacity.NodeCapacity),
    lambda body: requests.read_options(body, retention.OPTIONS),
]


@pytest.mark.parametrize("parse", PARSERS)
@given(wish=st.dictionaries(st.sampled_from(FIELDS), VALUES | st.lists(VALUES, max_size=2), max_size=5))
def test_any_options_parse_or_are_rejected(parse: Callable[[bytes], Any], wish: dict[str, Any]) -> None:
    with contextlib.suppress(errors.UsageError, errors.ProtocolError):
        parse(json.dumps(wish).encode())


def test_pattern_length_limit() -> None:
    with pytest.raises(errors.UsageError, match="1024"):
        list_pins.PageRequest.parse(json.dumps({"limit": 1, "pattern": "*" * 1025}).encode())
