"""Tests the patterns of `find`."""

import time

import pytest

from p2pfs import errors
from p2pfs.pins.search.path_pattern import PathPattern

CASES = {
    "thesis": (["thesis", "work/My-Thesis.md"], ["thesis/notes"]),
    "Thesis": (["a/Thesis.md"], ["a/thesis.md"]),
    "*.md": (["a.md", "w/d/.md", "w/A.MD", "w/new\nline.md"], ["a.mdx", "a.md/b"]),
    "docs/*.md": (["w/docs/a.md", "docs/a.md"], ["w/docs/sub/a.md", "w/mydocs/a.md"]),
    "docs/**/*.md": (["w/docs/a.md", "docs/x/y/a.md"], ["w/a.md"]),
    "docs/**": (["w/docs/a", "docs/a/b"], ["w/docs"]),
    "cs/the": (["w/docs/thesis"], ["w/docs/a/thesis"]),
    "/work/*": (["work/a"], ["old/work/a", "work/a/b"]),
    "[!a-c]?": (["w/dx"], ["w/ax", "w/dxx"]),
    "report[1].pdf": (["w/report[1].pdf", "w/report1.pdf"], ["w/report[1].pdf2"]),
    "r\u00e9sum?": (["w/re\u0301sume\u0301"], ["w/resume"]),
    "a+b(": (["w/a+b(1)"], ["w/aab("]),
    "[z-a][[": ([], ["w/a"]),
}


@pytest.mark.parametrize("text", CASES)
def test_what_a_pattern_matches(text: str) -> None:
    pattern, (matching, others) = PathPattern(text), CASES[text]
    assert [path for path in (*matching, *others) if pattern.matches(path, is_directory=False)] == matching
    assert all(pattern.may_end_with(path.rpartition("/")[2]) for path in matching)


def test_a_last_slash_asks_for_a_directory() -> None:
    pattern = PathPattern("build/")
    assert pattern.matches("w/build", is_directory=True) and not pattern.matches("w/build", is_directory=False)


@pytest.mark.parametrize("text", ["", "//", "a" * 1025])
def test_a_useless_pattern_is_refused(text: str) -> None:
    with pytest.raises(errors.UsageError):
        PathPattern(text)


@pytest.mark.parametrize(("text", "path"), [
    ("*a" * 8 + "*b", "a" * 255), ("*a" * 500 + "*b", "a" * 1024), ("*?" * 100 + "b", "a" * 255),
    ("**/a/" * 100 + "b", "a/" * 300 + "a"),
], ids=["eight", "longest", "any", "depths"])
def test_matching_does_not_backtrack(text: str, path: str) -> None:
    started_s = time.process_time()
    assert not PathPattern(text).matches(path, is_directory=False)
    assert time.process_time() - started_s < 1  # trying each way to place even eight stars takes days
