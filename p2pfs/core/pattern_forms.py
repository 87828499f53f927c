"""Translates exclude patterns that were written for tar, restic or rsync into .gitignore syntax."""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from fnmatch import fnmatchcase

MAX_PATTERN_CHARS = 4096
"""No path is longer."""
_RULE = re.compile(r"(?:(?P<include>\+|include|--include)|-|exclude|--exclude)(?:,?/)?(?: +|(?<=--..clude)=)(?=\S)")
"""The start of a filter rule of rsync, or an option that was copied into a file."""


def without_foreign_syntax(text: str) -> str:
    """Return the pattern without what other tools interpret, and .gitignore syntax takes as part of a name."""
    text = text.strip()
    is_negated = text.startswith("!")
    if rule := _RULE.match(text):
        is_negated, text = bool(rule["include"]), text[rule.end():]
    else:
        text = text.removeprefix("!")
    text = text.partition(" #")[0].rstrip()
    if len(text) > 2 and text[0] == text[-1] and text[0] in "'\"":
        text = text[1:-1]
    if text.endswith("/***"):
        text = text.removesuffix("***")
    return "!" * is_negated + text


def translations(text: str, folders: Sequence[str]) -> list[str]:
    """Return the patterns that `text` may have meant, the likeliest first.

    `folders` are the absolute paths of the directory that the pattern applies to.
    """
    if len(text) > MAX_PATTERN_CHARS:
        return []
    plain = without_foreign_syntax(text)
    sign = "!" * plain.startswith("!")
    path = re.sub(r"\\(?=[\w.])", "/", plain.removeprefix("!"))  # Windows separates with backslashes
    end = "/" * path.endswith("/")
    forms = [sign + form + end for form in _path_forms(path.rstrip("/"), folders)]
    return [form for form in dict.fromkeys([plain, *forms]) if form != text]


def _path_forms(path: str, folders: Sequence[str]) -> Iterator[str]:
    yield path
    if "/" not in path:
        return
    parts = [part for part in path.split("/") if part not in ("", ".", "..")]
    if parts[:1] == ["*"]:
        yield _join("", _across_slashes(parts))
    starts = []
    if parts and parts[0].startswith(("~", "$")):  # a shell or restic would have expanded it
        parts, starts = parts[1:], [0]
    # Other tools match the path as it was typed, or the absolute one. Both end with the directory's own name.
    for names in (folder.split("/") for folder in folders):
        lengths = range(min(len(names), len(parts) - 1), 0, -1)
        starts += [count for count in lengths if all(map(fnmatchcase, names[-count:], parts[:count]))]
    for start in sorted(set(starts), reverse=True):
        yield _join("/", parts[start:])
        yield _join("/", _across_slashes(parts[start:]))
    if not path.startswith(("/", "**/")):  # there, only a leading slash anchors a pattern
        yield _join("**/", parts)
        yield _join("**/", _across_slashes(parts))


def _across_slashes(parts: list[str]) -> list[str]:
    """Let the first `*` that starts a name match slashes too, as in tar."""
    for at, part in enumerate(parts):
        if part.startswith("*") and part != "**":
            is_whole = part == "*" and at < len(parts) - 1
            return [*parts[:at], "**", *parts[at + is_whole:]]
    return parts


def _join(start: str, parts: list[str]) -> str:
    return start + "/".join(parts) if parts else ""
