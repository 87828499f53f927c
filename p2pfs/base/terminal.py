"""Sanitizes untrusted text, so that it cannot control a terminal or forge a line of output."""

from __future__ import annotations

import re
import unicodedata


def is_text(text: str) -> bool:
    """Like `str.isprintable`, but accept every kind of space, such as the ideographic one."""
    return all(char.isprintable() or unicodedata.category(char) == "Zs" for char in text)


def printable(text: str) -> str:
    """Replace unprintable characters, except newlines, with `?`."""
    return "".join(char if char.isprintable() or char == "\n" or is_text(char) else "?" for char in text)


def message(text: str) -> str:
    """Like `printable`, but also indent continuation lines so that they cannot pass for separate messages."""
    return re.sub(r"\n(?! )", "\n  ", printable(text))
