"""The patterns of `find` (docs/reference/CLIENT.md#find).

Matching takes polynomial time. Within a segment, `fnmatch.translate` makes each `*` an atomic group, which is never
tried again. Across segments, all the ways to match `**` advance together, as the states of an automaton.
"""

import fnmatch
import re
import unicodedata

from p2pfs import errors
from p2pfs.catalog.pin_versions import check_pattern

ANY_DEPTH = "**"
_WILDCARDS = frozenset("*?[")


class PathPattern:
    """A compiled pattern. The constructor raises UsageError."""

    def __init__(self, text: str) -> None:
        segments = [segment for segment in _composed(check_pattern(text)).split("/") if segment]
        if not segments:
            raise errors.UsageError("the pattern is empty; '*' matches everything")
        is_anchored = text.startswith("/")
        self._needs_directory = text.endswith("/")
        if _WILDCARDS.isdisjoint(text):  # plain text may be any part of a name, except where a slash bounds it
            if not is_anchored:
                segments[0] = f"*{segments[0]}"
            if not self._needs_directory:
                segments[-1] = f"{segments[-1]}*"
        if not is_anchored:
            segments.insert(0, ANY_DEPTH)
        if segments[-1] == ANY_DEPTH:
            segments.append("*")
        flags = re.IGNORECASE if text == text.lower() else re.NOFLAG
        self._segments = [None if segment == ANY_DEPTH else _compile(segment, flags) for segment in segments]
        self._last = _compile(segments[-1], flags)

    def may_end_with(self, name: str) -> bool:
        """Return whether a path with this last segment can match. The answer is the same wherever the entry is."""
        return self._last.match(_composed(name)) is not None

    def matches(self, path: str, is_directory: bool) -> bool:
        """Return whether a whole path matches."""
        if self._needs_directory and not is_directory:
            return False
        end = len(self._segments)
        positions = self._with_skips({0})  # each is a number of segments that can match the names so far
        for name in _composed(path).split("/"):
            following = set()
            for position in positions - {end}:
                segment = self._segments[position]
                if segment is None:
                    following.add(position)
                elif segment.match(name):
                    following.add(position + 1)
            positions = self._with_skips(following)
        return end in positions

    def _with_skips(self, positions: set[int]) -> set[int]:
        """Add the positions after each `**`, which may also match no name."""
        for position, segment in enumerate(self._segments):
            if segment is None and position in positions:
                positions.add(position + 1)
        return positions


def _compile(segment: str, flags: re.RegexFlag) -> re.Pattern[str]:
    """A segment also matches its own text, so that `report[1].pdf` finds the file of that name."""
    return re.compile(rf"{re.escape(segment)}\Z|{fnmatch.translate(segment)}", flags)


def _composed(text: str) -> str:
    """macOS decomposes the accents that a keyboard composes."""
    return unicodedata.normalize("NFC", text)
