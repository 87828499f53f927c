"""Computes the completion candidates for a position in a command line. The shell scripts are in `scripts.py`."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable
from typing import NamedTuple

from p2pfs.cli import grammar

VALUES = {
    "--chunker": ("fixed-1MiB", "fixed-256KiB", "fastcdc-1MiB", "fastcdc-256KiB"),
    "--hash": ("sha2-256", "blake3"), "--role": ("read", "store", "admin"), "--sort": ("name", "size", "date"),
    "SHELL": ("bash", "zsh", "fish"), "VERB": tuple(grammar.verbs()),
}
"""Options and placeholders that have a fixed list of values."""
NAMES = {"--name": "NAME", "--cluster": "CLUSTER", "--bucket": "BUCKET"} | {
    word: word for word in ("REF", "NODE", "BUCKET", "ACCESS_KEY", "REMOVED")
}
"""Options and placeholders whose values come from the node or client.ini, mapped to the kind passed to `Ask`."""
LOCAL = {
    "--output", "--key-file", "--passphrase-file", "--exclude-from", "--tls-dir", "--node", "PATH", "FILE", "TARGET",
    "BACKUP",
}

Ask = Callable[[str, str], Iterable[str]]
"""Returns the names of a given kind that have a given prefix."""


class Candidates(NamedTuple):
    """The possible completions. No space is appended to one that ends in / or =."""

    words: list[str]
    are_files: bool = False
    """Whether local file names are candidates too. The shell supplies them."""


def find(before: list[str], current: str, ask: Ask) -> Candidates:
    """Return the completions of the current word, given the words before it."""
    given, option = _positional(before)
    if option:
        return _value(option, current, ask)
    name, equals, value = current.partition("=")
    is_literal = "--" in before
    if equals and name.startswith("--") and not is_literal:
        found = _value(name, value, ask)
        return found._replace(words=[f"{name}={word}" for word in found.words])
    if not given and not current.startswith("-"):
        return _beginning(current, grammar.verbs())
    lines = [line for line in _lines() if _fits(line, given)]
    if current.startswith("-") and not is_literal:
        return _beginning(current, _options(given[:1]))
    places = {line[min(len(given), len(line) - 1)].strip("[].") for line in lines}
    if given[:1] == ["restore"] or "--removed" in before:
        places = {"REMOVED"}  # names that no other command accepts
    found = Candidates([])
    for place in sorted(places):
        more = _value(place, current, ask) if place.isupper() else _beginning(current, [place])
        found = Candidates(found.words + more.words, found.are_files or more.are_files)
    if not is_literal and any(word.startswith("-") for word in found.words):
        # These would be parsed as options, so offer them only after `--`.
        found = found._replace(words=[*(word for word in found.words if not word.startswith("-")), "--"])
    return found


def _positional(before: list[str]) -> tuple[list[str], str]:
    """Return the positional words, and the option whose value comes next, if any."""
    takes = {name for text in grammar.all_options() for name in grammar.names(text) if _takes_value(text)}
    given: list[str] = []
    words = iter(before)
    for word in words:
        if word == "--":
            return [*given, *words], ""
        if word in takes:
            if next(words, None) is None:
                return given, "--output" if word == "-o" else word
        elif not word.startswith("-") or word == "-":
            given.append(word)
    return given, ""


def _lines() -> list[list[str]]:
    """Return each usage line's words without options, such as `s3 key rm ACCESS_KEY` or `store PATH...`."""
    option = re.compile(r"\[-[^]]*\](\.\.\.)?|--\S+|\[options\]")
    return [option.sub("", line).split() for line in grammar.usages() if line.strip() not in grammar.ENDS]


def _fits(line: list[str], given: list[str]) -> bool:
    if len(given) >= len(line) and not line[-1].endswith("..."):
        return False
    return all(place.strip("[].").isupper() or place == word for place, word in zip(line, given, strict=False))


def _options(verb: list[str]) -> list[str]:
    lines = [line for line in grammar.usages() if grammar.verb_of(line) in verb]
    texts = [*grammar.options_of(lines), *grammar.options_of_all()]
    return [grammar.names(text)[-1] + ("=" if _takes_value(text) else "") for text in texts]


def _takes_value(option: str) -> bool:
    return "=" in option.strip().partition("  ")[0]


def _value(place: str, current: str, ask: Ask) -> Candidates:
    """Return the candidates for an option's value or an uppercase placeholder."""
    if place in VALUES:
        return _beginning(current, VALUES[place])
    if place in NAMES:
        return Candidates(list(ask(NAMES[place], current)))
    return Candidates([], are_files=place in LOCAL)


def _beginning(current: str, words: Iterable[str]) -> Candidates:
    return Candidates([word for word in words if word.startswith(current)])
