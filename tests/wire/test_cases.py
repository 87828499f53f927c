"""Parses the raw requests in valid/ and invalid/, split into reads at every offset.

A case is a file NAME.txt with what a client sends, and a file NAME.expect. For a valid case, that has a JSON list of
verb, arguments and body per request; for an invalid one, the error token. A bug report becomes two such files.
"""

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from p2pfs import errors
from p2pfs.formats.ipld.cid import CID
from p2pfs.net.framed_socket import Stream
from p2pfs.protocol import wire
from tests.sockets import ScriptedSocket

FOLDER = Path(__file__).parent
VALID = sorted((FOLDER / "valid").glob("*.txt"))
INVALID = sorted((FOLDER / "invalid").glob("*.txt"))


def parse_requests(data: bytes, cuts: list[int]) -> Iterator[list[Any]]:
    stream = Stream(ScriptedSocket(data, cuts), "script")  # type: ignore[arg-type]
    while text := stream.read_line(10.0):
        line = wire.parse_request(text)
        args = [str(arg) if isinstance(arg, CID) else arg for arg in line.args]
        yield [line.verb.name, args, stream.read_body(line.length).decode("ascii")]


def split_patterns(data: bytes) -> Iterator[list[int]]:
    whole = max(1, len(data))
    yield [whole]
    yield [1]
    for offset in range(1, len(data)):
        yield [offset, whole]


def test_there_are_cases() -> None:
    assert len(VALID) > 10
    assert len(INVALID) > 20


@pytest.mark.trouble
@pytest.mark.parametrize("path", VALID, ids=lambda path: path.stem)
def test_valid(path: Path) -> None:
    data = path.read_bytes()
    expected = [json.loads(row) for row in path.with_suffix(".expect").read_text().splitlines()]
    for cuts in split_patterns(data):
        assert list(parse_requests(data, cuts)) == expected


@pytest.mark.trouble
@pytest.mark.parametrize("path", INVALID, ids=lambda path: path.stem)
def test_invalid(path: Path) -> None:
    data = path.read_bytes()
    token = path.with_suffix(".expect").read_text().strip()
    for cuts in split_patterns(data):
        with pytest.raises(errors.ProtocolError) as caught:
            list(parse_requests(data, cuts))
        assert caught.value.token == token
        assert str(caught.value)
