"""Tests exclude patterns, from the user and from .p2pfsignore files in the tree."""

import os
import re
from pathlib import Path
from typing import Any

import pytest

from p2pfs import Client, errors
from p2pfs.client.upload.exclude import build_selection
from p2pfs.local import tree_walk
from p2pfs.local.file_selection import FileSelection
from tests.unit.cli.runner import Runner, on_terminal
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


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig"])
@pytest.mark.parametrize("end", ["\n", "\r\n"])
def test_files_of_patterns_are_read_as_people_save_them(home: Path, encoding: str, end: str) -> None:
    (home / "übrig").touch()
    lines = home.parent / "lines"
    lines.write_bytes(f"# mine{end}*.o{end}cache/{end}übrig{end}".encode(encoding))
    names = [
        event.name for event in tree_walk.scan(home, build_selection(home, exclude_from=lines)) if event.kind == "file"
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


def scanned(path: str | Path, **options: Any) -> FileSelection:
    selection = build_selection(path, **options)
    list(tree_walk.scan(path, selection))
    return selection


@pytest.mark.parametrize(("pattern", "instead"), [
    ("home/cache", "/cache"), ("./home/src/main.c", "/src/main.c"), ("/home/a.o", "/a.o"),
    ("../home/cache", "/cache"), ("$HOME/cache", "/cache"), ("~/home/cache", "/cache"), ("**/home/cache", "/cache"),
    ("home/*.c", "/**/*.c"), ("cache/y", "**/cache/y"), ("*/y", "**/y"), ("- *.o", "*.o"), ("- /home/a.o", "/a.o"),
    ("- cache/***", "cache/"), ("exclude *.o", "*.o"), ("--exclude=*.o", "*.o"), ("'*.o'", "*.o"), ("  *.o", "*.o"),
    ("*.o # objects", "*.o"), ("src\\main.c", "src/main.c"),
])
def test_patterns_of_other_tools_are_refused_with_a_form_that_works(home: Path, pattern: str, instead: str) -> None:
    with pytest.raises(errors.UsageError, match=re.escape(f"write {instead!r}, which matches")):
        scanned("home", exclude=pattern)
    mended = scanned("home", exclude=instead)
    assert mended.excluded and not mended.unmatched


@pytest.mark.parametrize(("pattern", "name"), [
    ("./secret", "secret"), (".//secret", "secret"), ("caf\u00e9", "cafe\u0301"), ("cafe\u0301", "caf\u00e9"),
    ("caf?", "cafe\u0301"),
])
def test_a_typed_pattern_excludes_the_file_that_it_means(
    client: Client, node: FakeNode, home: Path, pattern: str, name: str
) -> None:
    (home / name).touch()
    result = client.store(home, exclude=pattern)
    assert result.excluded == 1
    assert name not in stored(node, str(result.cid))


def test_a_missed_file_is_never_sent(home: Path) -> None:
    sent: list[bytes] = []
    with pytest.raises(errors.UsageError):
        sent.extend(it.name for it in tree_walk.scan(home, build_selection(home, exclude="home/notes.txt")))
    assert b"a.o" in sent
    assert b"notes.txt" not in sent


def test_a_pattern_that_matches_further_on_is_no_mistake(home: Path) -> None:
    (home / "cache" / "src").mkdir()
    (home / "cache" / "src" / "main.c").touch()
    assert scanned("home", exclude="src/main.c").excluded == 1


def test_files_of_patterns_report_only_mistakes(home: Path) -> None:
    (home / "src" / ".p2pfsignore").write_text("*.absent\nno/such\nsrc/main.c\n+ main.o\n- *.tmp\n")
    (home.parent / "lines").write_text("*.o\n/a.o\nabsent/\nhome/notes.txt\n")
    with pytest.raises(errors.UsageError, match=r"write '/notes\.txt'") as raised:
        scanned(home, exclude_from="lines")
    assert "line 3: 'src/main.c' matches nothing; write '/main.c', which matches main.c" in raised.value.__notes__[0]
    assert ["write '!main.o'" in it for it in raised.value.__notes__] == [False, True]


def test_overridden_absent_and_named_paths_are_told_apart(home: Path) -> None:
    unmatched = scanned("home", exclude=["a.o", "*.o", "absent"]).unmatched
    assert [(it.pattern, it.is_mistake) for it in unmatched] == [("absent", False)]
    for path, pattern in (("home", "home"), ("home/a.o", "*.o")):  # as after `store --exclude=*.o *`
        with pytest.raises(errors.UsageError, match="but the path that you name"):
            scanned(path, exclude=pattern)
    with pytest.raises(errors.UsageError, match="not a valid pattern"):
        scanned("home", exclude="[z-a]")


def test_client_warns_of_a_mistaken_pattern_that_misses_nothing(client: Client, home: Path) -> None:
    with pytest.warns(UserWarning, match=r"write '\*\.tmp'") as caught:
        result = client.store(home, exclude=["- *.tmp", "*.o"])
    assert (result.excluded, result.excluded_paths, caught[0].filename) == (3, None, __file__)


@pytest.mark.trouble
def test_commands_name_patterns_and_a_dry_run_lists_what_is_excluded(run: Runner) -> None:
    (run.folder / "proj" / "cache").mkdir(parents=True)
    (run.folder / "proj" / "secret").touch()
    hint = "the exclude pattern 'proj/secret' matches nothing; write '/secret', which matches secret\n"
    for command in ("store", "id"):
        refused = run(command, "--exclude=proj/secret", "proj")
        assert (refused.returncode, refused.stdout) == (2, b"")
        assert refused.stderr.decode().endswith(hint)
    words = ("--exclude=cache", "proj")
    assert run("store", "--dry-run", *words).stderr.decode() == "excluded  proj/cache/\n"
    assert run.json("store", "--dry-run", *words)[0]["excluded_paths"] == ["proj/cache/"]
    assert "proj: excluded 1 file or directory" in on_terminal(run, "store", *words)[1]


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
    events = tree_walk.scan(home, FileSelection(one_file_system=True))
    paths = {os.path.relpath(event.path, os.fsencode(home)) for event in events}
    assert b"cache" in paths
    assert b"cache/x" not in paths
    assert b"src/cache/y" in paths
