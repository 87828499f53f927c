"""Extracts the parts of the usage text that belong to given commands, for docopt and for help pages."""

from __future__ import annotations

from p2pfs.cli.usage import USAGE

PROGRAM = "p2pfs-cli"
BARE_USAGES = ("(-h | --help)", "--version")
"""The usage lines without a command."""


def grammar(words: list[str]) -> str:
    """Return the subset of USAGE that can apply to `words`, for docopt.

    Parsing the full text takes 25 ms, and one command's subset 1 to 5 ms. The full text is returned if an option is
    abbreviated or does not belong to the command.
    """
    lines = [line for line in usages() if usage_verb(line) in words] or list(BARE_USAGES)
    options = [*global_options(), *usage_options(lines)]
    known = {"-", "--", *(name for text in options for name in option_names(text))}
    if any(word.startswith("-") and word.partition("=")[0] not in known for word in words):
        return USAGE
    return "\n".join(["Usage:", *(f"  {PROGRAM} {line}" for line in lines), "", "Options:", *options])


def usages() -> list[str]:
    """Return the usage lines without the program name. A long one contains newlines."""
    # Strip the trailing newline, because docopt stops at a blank line.
    return [line.rstrip("\n") for line in section("Usage").split(f"  {PROGRAM} ")[1:]]


def verb_usages(verb: str) -> list[str]:
    """Return the usage lines of one command."""
    return [line for line in usages() if usage_verb(line) == verb]


def usage_verb(line: str) -> str:
    """Return the command of a usage line. For a line without one, the result is not a command name."""
    return line.removeprefix("[options] ").split()[0]


def verbs() -> list[str]:
    """Return all commands in the order of the usage text."""
    return list(dict.fromkeys(usage_verb(line) for line in usages() if line.strip() not in BARE_USAGES))


def all_options() -> list[str]:
    """Return the descriptions of all options."""
    return [*global_options(), *entries("Options of some verbs")]


def global_options() -> list[str]:
    """Return the descriptions of the global options."""
    return entries("Options of all verbs")


def usage_options(lines: list[str]) -> list[str]:
    """Return the descriptions of the options that these usage lines mention."""
    named = {word.strip("[]().").partition("=")[0] for line in lines for word in line.split()}
    return [text for text in entries("Options of some verbs") if option_names(text)[-1] in named]


def option_names(option: str) -> list[str]:
    """Return the names in an option's description, with the long name last."""
    words = option.strip().partition("  ")[0].split()
    return [word.partition("=")[0] for word in words if word.startswith("-")]


def section(title: str) -> str:
    """Return the text under the heading that starts with `title`."""
    return USAGE.partition(f"\n{title}")[2].partition("\n")[2].partition("\n\n")[0]


def entries(title: str) -> list[str]:
    """Return the descriptions under a heading."""
    return split_entries(section(title))


def split_entries(text: str) -> list[str]:
    """Split text into descriptions, each with its further indented continuation lines."""
    return [entry.replace("\0", "\n   ") for entry in text.replace("\n   ", "\0").split("\n")]
