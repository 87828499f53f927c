"""Asks the operator on standard input."""

from __future__ import annotations

import getpass
import sys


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
