"""Splits the value of a list option, written as for a shell, JSON, YAML or MinIO. Functions raise UsageError."""

import glob
import os
import re
from collections.abc import Iterable, Iterator

from p2pfs import errors
from p2pfs.base import ini

MAX_ENTRIES = 1024
"""The limit on what the braces of one value may expand to."""
MAX_PATH_CHARS = 4096
MAX_PATHS_CHARS = 65536
_BRACKETS = ("[]", "()")
_OPENING_QUOTES = "".join(pair[0] for pair in ini.QUOTES)
_QUOTES = "".join(ini.QUOTES)
_CHOICES = r"\{[^{}/\s,]*(?:,[^{}/\s,]*)+\}"
_BRACES = re.compile(rf"(?<!\$)(?:\{{([0-9]{{1,9}}|[a-zA-Z])\.\.\.?([0-9]{{1,9}}|[a-zA-Z])\}}|{_CHOICES})")
_COMMENT = re.compile(r"(?:^|\s)#|\s;")
_BETWEEN_PATHS = re.compile(rf"(?:;\s*|(?<!\s)\s+)(?=[{_OPENING_QUOTES}]|(?:~\w*|\.\.?)?/|\w+://)|;$")
"""A space or a semicolon ends a path only before what clearly starts another, since a name may contain both."""
_PATH_MISTAKES = (
    (re.compile(r"\{[^{}/]*(?:\.\.|\w-\w|\u2026)[^{}/]*\}|\{[^{}/]*(?=/|$)"),
     "is not a range; write /mnt/disk{1...4} or /mnt/{a,b}"),
    (re.compile(r"(?<=[^/]):(?=/)"), "does not separate paths; use commas"),
    (_BETWEEN_PATHS, "would separate two paths; write them without braces"),
)


def unwrap(text: str) -> str:
    """Remove the quotes and brackets around a whole list, the dashes of YAML, and backslashes before line breaks."""
    text = ini.unquote(text.strip())
    if text[:1] + text[-1:] in _BRACKETS:
        text = text[1:-1]
    return re.sub(r"(?m)^[ \t]*- |\\(?=\n)", "", text)


def words(text: str) -> list[str]:
    """Return the entries of a list whose entries contain no spaces, commas or semicolons."""
    entries = re.findall(rf"(?:{_CHOICES}|[^\s,;])+", unwrap(text))
    return [it for it in _expand_all(map(ini.unquote, entries)) if it != "-"]


def refuse_comment(text: str) -> None:
    """Raise for a comment after a value, whose words must not become entries."""
    if _COMMENT.search(text):
        raise errors.UsageError(ini.INLINE_COMMENT_HINT)


def paths(text: str) -> list[str]:
    """Return the absolute paths of a list. A name that exists is taken as written, however odd it is."""
    if len(text) > MAX_PATHS_CHARS:
        raise errors.UsageError(f"the list is longer than {MAX_PATHS_CHARS} characters")
    if not _exists(re.split("[/,\n]", text)[0]):
        for quoted in re.findall(rf"[{_OPENING_QUOTES}]([^{_QUOTES}]+)[{_QUOTES}]", text):
            if "," in quoted and _exists(quoted):
                raise errors.UsageError(f"{quoted[:200]} has a comma in its name; list a symbolic link to it")
        text = unwrap(text)
    entries = (it.strip() for it in re.findall(rf"(?:{_CHOICES}|[^,\n])+", text))
    return [_path(it) for it in _expand_all(piece for entry in entries for piece in _split(entry))]


def _split(entry: str) -> Iterator[str]:
    """Yield the paths in the text between two commas."""
    start = 0
    for match in [*_BETWEEN_PATHS.finditer(entry), None]:
        if match is not None and _is_in_a_name(entry[start:], match.start() - start):
            continue
        end, following = match.span() if match else (len(entry), len(entry))
        # The separator is included, since " ;" starts a comment.
        comment = _COMMENT.search(written := entry[start:following])
        if comment and not _is_in_a_name(written, comment.end() - 1):
            raise errors.UsageError(ini.INLINE_COMMENT_HINT)
        piece, start = entry[start:end].strip(), following
        if piece := piece if _exists(piece) else ini.unquote(piece).strip():
            yield piece


def _path(text: str) -> str:
    if "\0" in text or len(text) > MAX_PATH_CHARS:
        raise errors.UsageError(f"a path has no zero byte, and at most {MAX_PATH_CHARS} characters")
    if text[0] in f"{_OPENING_QUOTES}[(" and not _is_in_a_name(text, 0):
        raise errors.UsageError(f"the {text[0]} of {text[:200]} is not closed, or encloses only a part of the list")
    path = ini.read_path(text)
    for pattern, advice in _PATH_MISTAKES:
        if (match := pattern.search(path)) and not _is_in_a_name(path, match.start()):
            raise errors.UsageError(f"{match[0][:40]} in {path[:200]} {advice}")
    wildcard = re.search(r"[*?\[]", path)
    if wildcard and not _is_in_a_name(path, wildcard.start()):
        # A pattern would also match empty mount points, and whatever is plugged in later.
        head = _up_to_name(path, wildcard.start())
        matches = [it + path[len(head) :] for it in sorted(glob.glob(head))[:16]]
        if matches or "*" in path:
            raise errors.UsageError(
                f"{path[:200]} is a pattern, which could match the wrong directories later; list each one, or a range "
                f"such as /mnt/disk{{1...4}}. It now matches {', '.join(matches) or 'nothing'}"
            )
    return path


def _exists(path: str) -> bool:
    return "\0" not in path and os.path.lexists(os.path.expanduser(path))


def _is_in_a_name(path: str, index: int) -> bool:
    """Return whether the part of the path that has this character exists, as a mount point does without its disk."""
    return _exists(_up_to_name(path, index))


def _up_to_name(path: str, index: int) -> str:
    return path[: (path + "/").index("/", index)]


def _expand_all(entries: Iterable[str]) -> list[str]:
    expanded: list[str] = []
    for entry in entries:
        pending, room = [entry], MAX_ENTRIES - len(expanded)
        while pending:
            text = pending.pop()
            match = _BRACES.search(text)
            if match is None or _is_in_a_name(text, match.start()):
                expanded.append(text)
                continue
            choices = _choices(match)
            if (room := room - len(choices)) < 0:
                raise errors.UsageError(f"the braces expand to more than {MAX_ENTRIES} entries")
            pending += [text[: match.start()] + it + text[match.end() :] for it in reversed(choices)]
    return [it for it in expanded if it]


def _choices(match: re.Match[str]) -> list[str]:
    first, last = match[1], match[2]
    if first is None:
        return match[0][1:-1].split(",")
    if first.isdigit() and last.isdigit() and int(first) <= int(last):
        width = len(first) if first[0] == "0" else 0
        return [f"{it:0{width}}" for it in range(int(first), int(last) + 1)[: MAX_ENTRIES + 1]]
    if (first + last).isalpha() and first.islower() == last.islower() and first <= last:
        return [*map(chr, range(ord(first), ord(last) + 1))]
    raise errors.UsageError(f"{match[0]} is not a range from a number or letter to a later one")
