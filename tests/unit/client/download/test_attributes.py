"""Tests that `get` restores the modes and times that were stored with --preserve."""

from __future__ import annotations

import errno
import os
import stat
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from p2pfs import Client, errors
from p2pfs.client import local_files
from p2pfs.client.download.attributes import NOTHING, Preserved, preserved
from tests.unit.client.fake_node import FakeNode, Link, Talk, data_of

TIME = [1_000_000_000, 123_456_789]
SECONDS = 1_000_000_000.123456789
TREE = {b"sub": {b"tool": data_of(70_000), b"small": b"1"}, b"link": Link(b"sub"), b"usual": b"2"}
KEPT = {
    "sub": {"mode": 0o555, "mtime": TIME}, "tool": {"mode": 0o6751, "mtime": [-5, 0]}, "small": {"mode": 0o400},
    "link": {"mode": 0o777, "mtime": TIME}, "top": {"mode": 0o500, "mtime": TIME}, "usual": {},
}


class Tells(Talk):
    """Adds the mode and mtime from `KEPT` to each row that the fake node sends."""

    def part(self, value: Any) -> None:
        super().part({**value, **KEPT[value["name"]]} if isinstance(value, dict) and "cid" in value else value)

    def ok(self, value: Any = None) -> None:
        super().ok({**value, **KEPT["top"]} if isinstance(value, dict) and "entries" in value else value)


@pytest.fixture
def telling(node: FakeNode, monkeypatch: pytest.MonkeyPatch) -> Iterator[FakeNode]:
    monkeypatch.setattr("tests.unit.client.fake_node.Talk", Tells)
    before = os.umask(0o077)
    yield node
    os.umask(before)


def look(path: str) -> tuple[int, float]:
    found = os.lstat(path)
    return stat.S_IMODE(found.st_mode), found.st_mtime_ns / 10**9


def test_a_directory_has_them(telling: FakeNode, client: Client, here: Path) -> None:
    client.get(telling.keep(TREE), "top")
    assert look("top") == (0o500, SECONDS)
    assert look("top/sub") == (0o555, SECONDS)
    assert look("top/sub/tool") == (0o751, -5.0), "nobody gets a program that runs as another user"
    assert look("top/sub/small")[0] == 0o400
    assert look("top/link")[1] == SECONDS
    assert look("top/usual")[0] == 0o600, "where none was stored, the umask says"


def test_what_was_private_is_so_from_its_first_byte_on(telling: FakeNode, client: Client, here: Path) -> None:
    os.umask(0)
    seen = []
    usual = telling._fetch

    def fetch(talk: Talk, line: Any) -> None:
        seen.append(stat.S_IMODE(os.fstat(talk._fds[0]).st_mode))
        usual(talk, line)

    telling.hooks["FETCH"] = fetch
    client.get(telling.keep(data_of(70_000)), "file")
    client.get(telling.keep({b"tool": data_of(80_000)}), "folder")
    assert seen == [0o600, 0o600]
    assert look("file") == (0o500, SECONDS)


def test_what_its_owner_may_not_open_is_gone_on_with(here: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """An earlier attempt may leave a part file whose mode lets only root open it."""
    Path("f").write_bytes(b"1")
    os.chmod("f", 0)
    usual = os.open

    def refuse(path: Any, flags: int, *args: Any, **kwargs: Any) -> int:
        if not flags & os.O_PATH and not os.stat(path).st_mode & 0o200:
            raise PermissionError(errno.EACCES, os.strerror(errno.EACCES), path)
        return usual(path, flags, *args, **kwargs)

    monkeypatch.setattr(os, "open", refuse)
    with local_files.part_file("f") as fd:
        assert os.pread(fd, 9, 0) == b"1"


@pytest.mark.parametrize("row", [{"mode": "0644"}, {"mode": -1}, {"mtime": 5}, {"mtime": [0, 10**9]}, {"mtime": [1]}])
def test_what_is_no_mode_or_time_is_refused(row: dict[str, Any]) -> None:
    with pytest.raises(errors.Malformed):
        preserved(row)


def test_rows_of_an_index_and_of_json_say_the_same() -> None:
    row = SimpleNamespace(mode=0o640, mtime=(1, 2))
    assert preserved(row) == preserved({"mode": 0o640, "mtime": [1, 2]}) == Preserved(0o640, (1, 2))
    assert preserved({"name": "x"}) == preserved(object()) == NOTHING
