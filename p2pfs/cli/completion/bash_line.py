"""A command line as bash has it while it is typed: its words without quotes, and what completes the last one, quoted.

bash itself gives a completion the raw text, and takes raw text back; zsh and fish do all this themselves.
"""

from __future__ import annotations

import re
from typing import NamedTuple

_SPECIAL = {"": r"""[\s\\'"`$&|;<>()\[\]{}*?~#!]""", '"': r'[\\"`$]'}
"""What needs a backslash, by the quote that is open."""


class Typed(NamedTuple):
    """A line up to the cursor."""

    before: list[str]
    """The words after the command, without their quotes; > and < stand alone."""
    current: str
    """The word that is being typed."""
    quote: str
    """The quote that is open there, or nothing."""


def parse(line: str) -> Typed:
    """Take a line apart as bash would, without replacing anything."""
    words, word, quote = [], "", ""
    is_word = False
    chars = iter(line)
    for char in chars:
        if char == "\\" and quote != "'":
            following = next(chars, "")
            word += following if not quote or following in '\\"`$' else char + following
        elif quote:
            quote, word = ("", word) if char == quote else (quote, word + char)
        elif char in "'\"":
            quote = char
        elif char in " \t\n<>":
            words += [word] * is_word + [char] * (char in "<>")
            word, is_word = "", False
            continue
        else:
            word += char
        is_word = True
    return Typed(words[1:], word, quote)


def completion(line: str, replaced: str, word: str) -> str:
    """The raw text that bash has to put in the place of `replaced`, the end of the line, to make this word of it."""
    kept = parse(line.removesuffix(replaced))
    rest = word.removeprefix(kept.current)
    if kept.quote == "'":
        raw = rest.replace("'", r"'\''")
    else:
        raw = re.sub(_SPECIAL[kept.quote], lambda found: "\\" + found[0], rest)
    # bash closes the quote, unless it takes the last character for that.
    return raw + kept.quote if kept.quote and raw.endswith(kept.quote) else raw
