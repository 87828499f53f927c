"""Finds the exclude patterns that match nothing in a scan, and tries them as tar, restic or rsync would read them."""

import contextlib
import re
from collections.abc import Iterator, Sequence
from fnmatch import fnmatchcase
from typing import NamedTuple

from p2pfs.local.gitignore import Pattern, Patterns, compile_pattern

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


class UnmatchedPattern(NamedTuple):
    """An exclude pattern that matched nothing."""

    pattern: str
    instead: str | None
    """The same pattern in .gitignore syntax, if it seems to be written for another tool."""
    reason: str
    """A sentence for the user."""
    is_mistake: bool
    """False if the directory may simply have no such entry."""


class _Watched(NamedTuple):
    number: int
    pattern: Pattern
    forms: list[Pattern]
    """Translations that may still match. A match drops the less likely ones."""


class PatternCheck:
    """Watches one list of patterns while the directory that they apply to is scanned."""

    def __init__(self, patterns: Patterns, folders: Sequence[str], named: tuple[str, bool] | None = None) -> None:
        """`folders` are the absolute paths of that directory, first the one that is scanned. `named` is the name that
        the user gave for it, and whether it is a directory.
        """
        self._patterns = patterns
        self._start = len(folders[0].rstrip("/")) + 1
        self._named = named
        self._examples: dict[int, tuple[str, str]] = {}
        """By line: the best translation that matched, and an entry that it matched."""
        lines = (_Watched(number, it, list(_compile(translations(it.text, folders)))) for number, it in patterns.lines)
        # Files of patterns are shared between directories, so most of their lines match nothing.
        self._watched = [it for it in lines if it.forms or not patterns.is_file or self._matches_named(it.pattern)]

    @property
    def is_done(self) -> bool:
        """Whether nothing is left to report."""
        return not self._watched

    @property
    def has_suspects(self) -> bool:
        """Whether a pattern that has matched nothing so far seems to mean an entry that was seen."""
        return any(self._is_suspect(it) for it in self._watched)

    def misses(self) -> Iterator[str]:
        """After the scan, say which patterns did nothing although it is clear which entries they mean."""
        return (found.reason for it in self._watched if self._is_suspect(it) and (found := self._unmatched(it)))

    def see(self, path: str, is_folder: bool, is_excluded: bool) -> bool:
        """Record an entry, given by its absolute path. Return whether a pattern seems to mean it, and misses it."""
        path, is_missed = path[self._start:], False
        self._watched = [it for it in self._watched if not it.pattern.matches(path, is_folder)]
        for number, _, forms in self._watched:
            for at, form in enumerate(forms):
                if form.excludes != is_excluded and form.matches(path, is_folder):
                    self._examples[number] = form.text, path
                    del forms[at:]
                    is_missed = True
                    break
        return is_missed

    def unmatched(self) -> Iterator[UnmatchedPattern]:
        """Yield the patterns that have matched nothing. Of those in files, only the mistakes."""
        return filter(None, map(self._unmatched, self._watched))

    def _unmatched(self, watched: _Watched) -> UnmatchedPattern | None:
        is_file, text = self._patterns.is_file, watched.pattern.text
        is_folder = self._named is None or self._named[1]
        start = f"{self._patterns.source}, line {watched.number}:" if is_file else "the exclude pattern"
        reason = f"{start} {text!r} matches nothing"
        instead, example = self._examples.get(watched.number, (without_foreign_syntax(text), None))
        if instead != text and is_folder:
            reason += f"; write {instead!r}" + (f", which matches {example}" if example else "")
            if instead.startswith("!") and not text.startswith("!"):
                reason += ", after the patterns that it overrides"
            return UnmatchedPattern(text, instead, reason, True)
        if self._matches_named(watched.pattern):
            return UnmatchedPattern(text, None, f"{reason} but the path that you name; leave out one of them", True)
        return UnmatchedPattern(text, None, reason, False) if is_folder and not is_file else None

    def _is_suspect(self, watched: _Watched) -> bool:
        # A shared file of patterns may well have the name of a directory that is stored on purpose.
        return watched.number in self._examples or (not self._patterns.is_file and self._matches_named(watched.pattern))

    def _matches_named(self, pattern: Pattern) -> bool:
        return self._named is not None and pattern.excludes and pattern.matches(*self._named)


def _compile(forms: list[str]) -> Iterator[Pattern]:
    for form in forms:
        with contextlib.suppress(ValueError):  # an invalid translation is not worth suggesting
            if pattern := compile_pattern(form):
                yield pattern
