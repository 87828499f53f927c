"""Splits a partly typed bash command line into unquoted words, and quotes the completion of the last word.

bash passes raw text to a completion function and expects raw text back; zsh and fish handle quoting themselves.
"""

from __future__ import annotations

import re
from typing import NamedTuple

_SPECIAL = {"": r"""[\s\\'"`$&|;<>()\[\]{}*?~#!]""", '"': r'[\\"`$]'}
"""The characters that need a backslash, keyed by the open quote."""


class PartialLine(NamedTuple):
    """A parsed command line, up to the cursor."""

    before: list[str]
    """The unquoted words after the program name. > and < are separate words."""
    current: str
    """The word that is being typed."""
    quote: str
    """The quote that is open at the cursor, or an empty string."""


def parse(line: str) -> PartialLine:
    """Split a line into words as bash would, but without expansions."""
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
    return PartialLine(words[1:], word, quote)


def completion(line: str, replaced: str, word: str) -> str:
    """Return the raw text that must replace `replaced`, the end of the line, to complete it to `word`."""
    prefix = parse(line.removesuffix(replaced))
    rest = word.removeprefix(prefix.current)
    if prefix.quote == "'":
        raw = rest.replace("'", r"'\''")
    else:
        raw = re.sub(_SPECIAL[prefix.quote], lambda match: "\\" + match[0], rest)
    # bash closes the quote itself, unless it mistakes the last character for the closing quote.
    return raw + prefix.quote if prefix.quote and raw.endswith(prefix.quote) else raw
