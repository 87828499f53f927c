"""Patterns with `*` and `?`, as in IAM policies."""

from __future__ import annotations

import functools
import re


def matches(text: str, pattern: str) -> bool:
    """Match a pattern in which `*` is any characters, `?` is one, and a backslash escapes the next character."""
    return _compile(pattern).fullmatch(text) is not None


@functools.lru_cache(1024)
def _compile(pattern: str) -> re.Pattern[str]:
    runs = [""]
    for token in re.findall(r"\\.|.", pattern, re.DOTALL):
        if token == "*":
            runs.append("")
        else:
            runs[-1] += "." if token == "?" else re.escape(token[-1])
    first, *middle = runs
    last = [".*" + middle.pop()] if middle else []
    # Atomic groups: backtracking over several stars takes exponential time.
    return re.compile("".join([first, *(f"(?>.*?{run})" for run in middle), *last]), re.DOTALL)


def as_pattern(text: str) -> str:
    """Convert policy text to a pattern by escaping backslashes, since policies have no escape character."""
    return text.replace("\\", "\\\\")
