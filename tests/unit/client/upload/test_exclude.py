"""Tests exclude patterns, from the user and from .p2pfsignore files in the tree."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from p2pfs import Client, errors, local_tree
from p2pfs.client.upload.exclude import build_selection
from p2pfs.core.file_selection import FileSelection
from tests.unit.cli.runner import Runner
from tests.unit.client.fake_node import FakeNode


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
    def walk(subtree: object, prefix: str) -> set[str]:
        if not isinstance(subtree, dict):
            return {prefix}
        return {path for name, inner in subtree.items() for path in walk(inner, f"{prefix}/{os.fsdecode(name)}")}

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
    names = [
        event.name for event in local_tree.scan(home, build_selection(home, exclude_from=lines)) if event.kind == "file"
    ]
    assert names == [b"notes.txt", b"main.c"]


def test_ineffective_patterns_are_errors(home: Path) -> None:
    with pytest.raises(errors.UsageError, match="patterns are relative to the stored directory; write /cache"):
        build_selection("home", [f"{home}/cache"])
    with pytest.raises(errors.NotFound, match="absent"):
        build_selection("home", exclude_from="absent")
    (home.parent / "lines").write_bytes("caf\xe9".encode("latin-1"))
    with pytest.raises(errors.ConfigError, match="lines is not UTF-8 text"):
        build_selection("home", exclude_from="lines")


def test_patterns_that_cannot_be_read_store_nothing(client: Client, node: FakeNode, home: Path) -> None:
    (home / ".p2pfsignore").symlink_to("nowhere")
    with pytest.raises(errors.Refused, match=r"cannot read .*\.p2pfsignore"):
        client.store(home)
    assert not node.trees


def test_command_applies_exclude_options(run: Runner, node: FakeNode) -> None:
    (run.folder / "d").mkdir()
    for name in ("keep", "leave", "tmp"):
        (run.folder / "d" / name).write_text(name)
    (run.folder / "lines").write_text("tmp\n")
    (row,) = run.json("store", "--exclude=leave", "--exclude-from=lines", "--one-file-system", "d")
    assert stored(node, row["cid"]) == {"keep"}


def test_one_file_system_keeps_only_the_mount_point(home: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    lstat, fstat = os.lstat, os.fstat
    mounted = os.stat(home / "cache").st_ino

    def on_other_device(info: os.stat_result) -> os.stat_result:
        device = info.st_dev + (info.st_ino == mounted)
        return os.stat_result((*info[:2], device, *info[3:]), {"st_mtime_ns": info.st_mtime_ns})

    monkeypatch.setattr(os, "lstat", lambda path: on_other_device(lstat(path)))
    monkeypatch.setattr(os, "fstat", lambda fd: on_other_device(fstat(fd)))
    events = local_tree.scan(home, FileSelection(one_file_system=True))
    paths = {os.path.relpath(event.path, os.fsencode(home)) for event in events}
    assert b"cache" in paths
    assert b"cache/x" not in paths
    assert b"src/cache/y" in paths
