"""Compares .gitignore matching with git itself."""

from __future__ import annotations

import os
import random
import shutil
import subprocess
from pathlib import Path

import pytest

from p2pfs import errors
from p2pfs.core.gitignore import Patterns
from p2pfs.tree import IGNORE, scan

NAMES = ["a", "b", "ab", "a.c", "b.c", "build", "x y", "[z]", "é"]
PARTS = ["a", "b", "*", "*.c", "**", "a*", "?.c", "build", "[ab]", "x y", "\\[z]", "é", "!a", "#x"]


def drawn_patterns(draw: random.Random) -> list[str]:
    return [
        draw.choice(["", "", "!"]) + draw.choice(["", "", "/"])
        + "/".join(draw.choices(PARTS, k=draw.choice([1, 1, 1, 2, 3]))) + draw.choice(["", "", "/"])
        for _ in range(draw.randint(1, 5))
    ]


def draw_tree(draw: random.Random, folder: Path, depth: int = 0) -> None:
    """Create a random tree in which some directories have their own ignore file."""
    if not depth or draw.random() < 0.3:
        (folder / os.fsdecode(IGNORE)).write_text("\n".join(drawn_patterns(draw)))
    for name in draw.sample(NAMES, 4):
        if depth < 3 and draw.random() < 0.5:
            (folder / name).mkdir()
            draw_tree(draw, folder / name, depth + 1)
        else:
            (folder / name).touch()


@pytest.mark.skipif(shutil.which("git") is None, reason="git is what this is compared with")
def test_it_is_what_git_leaves_out(tmp_path: Path) -> None:
    draw = random.Random(17)
    trees = [tmp_path / str(number) for number in range(30)]
    for tree in trees:
        tree.mkdir()
        draw_tree(draw, tree)
    # Each tree has its own directory, so one run of git covers them all.
    git = ["git", "-C", str(tmp_path)]
    subprocess.run([*git, "init", "-q"], check=True)
    listed = subprocess.run(
        [*git, "ls-files", "-z", "--others", f"--exclude-per-directory={os.fsdecode(IGNORE)}"],
        check=True, capture_output=True,
    ).stdout.split(b"\0")
    kept = {os.path.relpath(event.path, os.fsencode(tmp_path)) for tree in trees for event in scan(tree)
            if event.kind == "file"}
    assert kept == set(listed) - {b""}
    assert 100 < len(kept) < sum(1 for path in tmp_path.rglob("*") if path.is_file()) / 2


@pytest.mark.parametrize("line", ["", "  ", "# a comment", "/"])
def test_a_line_that_says_nothing_leaves_out_nothing(line: str) -> None:
    assert Patterns([line], "f").leaves_out("a", True) is None


def test_what_can_mean_nothing_is_told_with_its_line() -> None:
    with pytest.raises(errors.UsageError, match=r"^f, line 2: .* is not a valid pattern"):
        Patterns(["b", "a\\"], "f")
