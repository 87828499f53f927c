"""Tests exclude patterns, from the user and from .p2pfsignore files in the tree."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from p2pfs import Client, errors, tree
from p2pfs.client.upload.exclude import choose
from p2pfs.core.file_selection import FileSelection
from tests.unit.client.fake_node import FakeNode
from tests.unit.client.runner import Runner


@pytest.fixture
def home(here: Path) -> Path:
    """A directory with files to keep and files to exclude."""
    for name in ("notes.txt", "a.o", "b.o", "cache/x", "src/cache/y", "src/main.c", "src/main.o"):
        path = here / "home" / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(name)
    return here / "home"


def stored(node: FakeNode, cid: object) -> set[str]:
    """Return the paths of all files in a stored tree."""
    def walk(found: object, above: str) -> set[str]:
        if not isinstance(found, dict):
            return {above}
        return {path for name, inner in found.items() for path in walk(inner, f"{above}/{os.fsdecode(name)}")}

    return {path[1:] for path in walk(node.trees[str(cid)], "")}


def test_the_users_patterns_outrank_those_in_the_tree(node: FakeNode, client: Client, home: Path) -> None:
    (home / ".p2pfsignore").write_text("*.o\n/cache/\n")
    (home / "src" / ".p2pfsignore").write_text("!main.o\n")
    kept = {".p2pfsignore", "notes.txt", "src/.p2pfsignore", "src/cache/y", "src/main.c", "src/main.o"}
    assert stored(node, client.store(home).cid) == kept
    assert stored(node, client.store(home, exclude="main.*").cid) == kept - {"src/main.c", "src/main.o"}
    assert stored(node, client.store(home, exclude=["cache", "!b.o"]).cid) == kept - {"src/cache/y"} | {"b.o"}


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
@pytest.mark.parametrize("end", ["\n", "\r\n"])
def test_files_of_patterns_are_read_as_people_save_them(home: Path, encoding: str, end: str) -> None:
    (home / "übrig").touch()
    lines = home.parent / "lines"
    lines.write_bytes(f"# mine{end}*.o{end}cache/{end}übrig{end}".encode(encoding))
    names = [event.name for event in tree.scan(home, choose(home, exclude_from=lines)) if event.kind == "file"]
    assert names == [b"notes.txt", b"main.c"]


def test_what_would_leave_out_nothing_is_told(home: Path) -> None:
    with pytest.raises(errors.UsageError, match="patterns are relative to the stored directory; write /cache"):
        choose("home", [f"{home}/cache"])
    with pytest.raises(errors.NotFound, match="absent"):
        choose("home", exclude_from="absent")
    (home.parent / "lines").write_bytes("caf\xe9".encode("latin-1"))
    with pytest.raises(errors.ConfigError, match="lines is not UTF-8 text"):
        choose("home", exclude_from="lines")


def test_patterns_that_cannot_be_read_store_nothing(client: Client, node: FakeNode, home: Path) -> None:
    (home / ".p2pfsignore").symlink_to("nowhere")
    with pytest.raises(errors.Refused, match=r"cannot read .*\.p2pfsignore"):
        client.store(home)
    assert not node.trees


def test_the_command_leaves_out_the_same_when_it_only_names(run: Runner, node: FakeNode) -> None:
    (run.folder / "d").mkdir()
    for name in ("keep", "leave", "tmp"):
        (run.folder / "d" / name).write_text(name)
    (run.folder / "lines").write_text("tmp\n")
    (row,) = run.json("store", "--exclude=leave", "--exclude-from=lines", "--one-file-system", "d")
    assert stored(node, row["cid"]) == {"keep"}


def test_another_file_system_stays_out_and_its_place_stays(home: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    lstat, fstat = os.lstat, os.fstat
    mounted = os.stat(home / "cache").st_ino

    def elsewhere(found: os.stat_result) -> os.stat_result:
        device = found.st_dev + (found.st_ino == mounted)
        return os.stat_result((*found[:2], device, *found[3:]), {"st_mtime_ns": found.st_mtime_ns})

    monkeypatch.setattr(os, "lstat", lambda path: elsewhere(lstat(path)))
    monkeypatch.setattr(os, "fstat", lambda fd: elsewhere(fstat(fd)))
    events = tree.scan(home, FileSelection(one_file_system=True))
    paths = {os.path.relpath(event.path, os.fsencode(home)) for event in events}
    assert b"cache" in paths
    assert b"cache/x" not in paths
    assert b"src/cache/y" in paths
