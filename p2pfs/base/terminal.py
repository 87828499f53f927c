"""Asks the operator, and sanitizes untrusted text, so that it cannot control a terminal or forge a line of output."""

import re
import sys
import unicodedata
lazy import getpass


def is_text(text: str) -> bool:
    """Like `str.isprintable`, but accept every kind of space, such as the ideographic one."""
    return all(char.isprintable() or unicodedata.category(char) == "Zs" for char in text)


def printable(text: str) -> str:
    """Replace unprintable characters, except newlines, with `?`."""
    return "".join(char if char.isprintable() or char == "\n" or is_text(char) else "?" for char in text)


def message(text: str) -> str:
    """Like `printable`, but also indent continuation lines so that they cannot pass for separate messages."""
    return re.sub(r"\n(?! )", "\n  ", printable(text))


def is_terminal() -> bool:
    """Return whether a person sees the output and can answer."""
    return all(it is not None and it.isatty() for it in (sys.stdin, sys.stdout))


def ask(question: str) -> str | None:
    """Return the answer without its padding, or None if the input has ended or is closed."""
    try:
        return input(question).strip() if sys.stdin is not None else None
    except (EOFError, OSError):
        sys.stderr.write("\n")  # in place of the Enter that was not typed
        return None


def ask_secret(question: str, max_chars: int) -> str:
    """Return what is typed without showing it, or all that a pipe or file has. It is empty if the input has ended."""
    if sys.stdin is None or not sys.stdin.isatty():
        return sys.stdin.read(max_chars) if sys.stdin is not None else ""
    try:
        return getpass.getpass(question)[:max_chars]
    except (EOFError, UnicodeError):
        return ""


def confirm(question: str) -> bool:
    """Return whether the answer is yes. Enter alone is no."""
    return (ask(f"{question} [y/N] ") or "").lower() in ("y", "yes")
