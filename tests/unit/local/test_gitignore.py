"""Compares .gitignore matching with git itself."""

import os
import random
import shutil
import subprocess
from pathlib import Path

import pytest

from p2pfs import errors
from p2pfs.local.gitignore import Patterns
from p2pfs.local.pattern_check import PatternCheck
from p2pfs.local.tree_walk import IGNORE_FILE, scan

NAMES = ["a", "b", "ab", "a.c", "b.c", "build", "x y", "[z]", "é"]
PARTS = ["a", "b", "*", "*.c", "**", "***", "a*", "a***", "?.c", "build", "[ab]", "x y", "\\[z]", "é", "!a", "#x"]


def random_patterns(rng: random.Random) -> list[str]:
    return [
        rng.choice(["", "", "!"]) + rng.choice(["", "", "/"])
        + "/".join(rng.choices(PARTS, k=rng.choice([1, 1, 1, 2, 3]))) + rng.choice(["", "", "/"])
        for _ in range(rng.randint(1, 5))
    ]


def make_random_tree(rng: random.Random, folder: Path, depth: int = 0) -> None:
    """Create a random tree in which some directories have their own ignore file."""
    if not depth or rng.random() < 0.3:
        (folder / os.fsdecode(IGNORE_FILE)).write_text("\n".join(random_patterns(rng)))
    for name in rng.sample(NAMES, 4):
        if depth < 3 and rng.random() < 0.5:
            (folder / name).mkdir()
            make_random_tree(rng, folder / name, depth + 1)
        else:
            (folder / name).touch()


@pytest.mark.trouble
@pytest.mark.skipif(shutil.which("git") is None, reason="git is what this is compared with")
def test_matches_git(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(PatternCheck, "misses", lambda self: ())  # a random pattern may look like a mistake
    rng = random.Random(17)
    trees = [tmp_path / str(number) for number in range(30)]
    for tree in trees:
        tree.mkdir()
        make_random_tree(rng, tree)
    # Each tree has its own directory, so one run of git covers them all.
    git = ["git", "-C", str(tmp_path)]
    subprocess.run([*git, "init", "-q"], check=True)
    listed = subprocess.run(
        [*git, "ls-files", "-z", "--others", f"--exclude-per-directory={os.fsdecode(IGNORE_FILE)}"],
        check=True, capture_output=True,
    ).stdout.split(b"\0")
    kept = {os.path.relpath(event.path, os.fsencode(tmp_path)) for tree in trees for event in scan(tree)
            if event.kind == "file"}
    assert kept == set(listed) - {b""}
    assert 100 < len(kept) < sum(1 for path in tmp_path.rglob("*") if path.is_file()) / 2


@pytest.mark.parametrize("line", ["", "  ", "# a comment", "/"])
def test_blank_and_comment_lines_match_nothing(line: str) -> None:
    assert Patterns([line], "f").excludes("a", True) is None


def test_invalid_pattern_names_its_line() -> None:
    with pytest.raises(errors.UsageError, match=r"^f, line 2: .* is not a valid pattern"):
        Patterns(["b", "a\\"], "f")
