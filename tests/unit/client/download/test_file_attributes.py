"""Tests that `get` restores the modes and times that were stored with --preserve."""

import errno
import os
import stat
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from p2pfs import Client, errors
from p2pfs.client import part_files
from p2pfs.client.download.file_attributes import NO_ATTRS, FileAttrs, parse_attrs
from p2pfs.formats.ipld.unixfs import encode_attributes
from tests.unit.client.fake_node import (
    FakeConnection,
    FakeNode,
    PreservedDirectory,
    PreservedFile,
    Symlink,
    random_bytes,
)

TIME = (1_000_000_000, 123_456_789)
SECONDS = 1_000_000_000.123456789


def preserved(kind: type, content: Any, mode: int, mtime: tuple[int, int] = TIME) -> Any:
    entry = kind(content)
    entry.attributes = encode_attributes(mode, mtime)
    return entry


TREE = {
    b"sub": preserved(PreservedDirectory, {
        b"tool": preserved(PreservedFile, random_bytes(70_000), 0o6751, (-5, 0)),
        b"small": preserved(PreservedFile, b"1", 0o400),
    }, 0o555),
    b"link": Symlink(b"sub", encode_attributes(0o777, TIME)), b"usual": b"2",
}


class PreservingConnection(FakeConnection):
    """Adds a mode and an mtime to the response to STAT."""

    def ok(self, value: Any = None) -> None:
        super().ok({**value, "mode": 0o500, "mtime": TIME} if isinstance(value, dict) and "entries" in value else value)


@pytest.fixture
def telling(node: FakeNode, monkeypatch: pytest.MonkeyPatch) -> Iterator[FakeNode]:
    monkeypatch.setattr("tests.unit.client.fake_node.FakeConnection", PreservingConnection)
    before = os.umask(0o077)
    yield node
    os.umask(before)


def mode_and_mtime(path: str) -> tuple[int, float]:
    info = os.lstat(path)
    return stat.S_IMODE(info.st_mode), info.st_mtime_ns / 10**9


def test_directory_attributes_are_restored(telling: FakeNode, client: Client, here: Path) -> None:
    client.get(telling.put(TREE), "top")
    assert mode_and_mtime("top") == (0o500, SECONDS)
    assert mode_and_mtime("top/sub") == (0o555, SECONDS)
    assert mode_and_mtime("top/sub/tool") == (0o751, -5.0), "nobody gets a program that runs as another user"
    assert mode_and_mtime("top/sub/small")[0] == 0o400
    assert mode_and_mtime("top/link")[1] == SECONDS
    assert mode_and_mtime("top/usual")[0] == 0o600, "where none was stored, the umask says"


def test_private_file_is_private_while_downloading(telling: FakeNode, client: Client, here: Path) -> None:
    os.umask(0)
    seen = []
    original = telling._fetch

    def fetch(conn: FakeConnection, line: Any) -> None:
        seen.append(stat.S_IMODE(os.fstat(conn._fds[0]).st_mode))
        original(conn, line)

    telling.hooks["FETCH"] = fetch
    client.get(telling.put(random_bytes(70_000)), "file")
    client.get(telling.put({b"tool": preserved(PreservedFile, random_bytes(80_000), 0o6751)}), "folder")
    assert seen == [0o600, 0o600]
    assert mode_and_mtime("file") == (0o500, SECONDS)


def test_part_file_without_permissions_is_resumed(here: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """An earlier attempt may leave a part file whose mode lets only root open it."""
    Path("f").write_bytes(b"1")
    os.chmod("f", 0)
    original = os.open

    def refuse(path: Any, flags: int, *args: Any, **kwargs: Any) -> int:
        if not flags & os.O_PATH and not os.stat(path).st_mode & 0o200:
            raise PermissionError(errno.EACCES, os.strerror(errno.EACCES), path)
        return original(path, flags, *args, **kwargs)

    monkeypatch.setattr(os, "open", refuse)
    with part_files.part_file("f") as fd:
        assert os.pread(fd, 9, 0) == b"1"


@pytest.mark.parametrize("row", [{"mode": "0644"}, {"mode": -1}, {"mtime": 5}, {"mtime": [0, 10**9]}, {"mtime": [1]}])
def test_invalid_mode_or_mtime_is_rejected(row: dict[str, Any]) -> None:
    with pytest.raises(errors.Malformed):
        parse_attrs(row)


def test_index_and_json_rows_agree() -> None:
    row = SimpleNamespace(mode=0o640, mtime=(1, 2))
    assert parse_attrs(row) == parse_attrs({"mode": 0o640, "mtime": [1, 2]}) == FileAttrs(0o640, (1, 2))
    assert parse_attrs({"name": "x"}) == parse_attrs(object()) == NO_ATTRS
