"""Computes the completion candidates for a position in a command line. The shell scripts are in `scripts.py`."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable
from typing import NamedTuple

from p2pfs.cli import usage_sections

FIXED_VALUES = {
    "--chunker": ("fixed-1MiB", "fixed-256KiB", "fastcdc-1MiB", "fastcdc-256KiB"),
    "--hash": ("sha2-256", "blake3"), "--role": ("read", "store", "admin"), "--sort": ("name", "size", "date"),
    "SHELL": ("bash", "zsh", "fish"), "VERB": tuple(usage_sections.verbs()),
}
"""Options and placeholders that have a fixed list of values."""
CERTIFICATE_ROLES = ("read", "store", "admin", "mirror")
KEY_ROLES = ("read", "backup", "restic", "store", "admin")
NAME_KINDS = {"--name": "NAME", "--cluster": "CLUSTER", "--bucket": "BUCKET", "OLD": "REF", "NEW": "REF"} | {
    word: word for word in ("REF", "NODE", "DISK", "BUCKET", "ACCESS_KEY", "REMOVED")
}
"""Options and placeholders whose values come from the node or client.ini, mapped to the kind passed to `NameLookup`."""
LOCAL_PATHS = {
    "--output", "--key-file", "--passphrase-file", "--exclude-from", "--tls-dir", "--node", "PATH", "FILE", "TARGET",
    "BACKUP", "DIR", "OLD", "NEW",
}

NameLookup = Callable[[str, str], Iterable[str]]
"""Returns the names of a given kind that have a given prefix."""


class Candidates(NamedTuple):
    """The possible completions. No space is appended to one that ends in / or =."""

    words: list[str]
    are_files: bool = False
    """Whether local file names are candidates too. The shell supplies them."""


def find(before: list[str], current: str, lookup: NameLookup) -> Candidates:
    """Return the completions of the current word, given the words before it."""
    positional, option = _split_positional(before)
    roles = {"s3": KEY_ROLES, "grant": CERTIFICATE_ROLES}.get("".join(positional[:1]))
    if roles and (option == "--role" or current.startswith("--role=")):
        return _with_prefix(current, [f"{'' if option else '--role='}{it}" for it in roles])
    if option:
        return _value_candidates(option, current, lookup)
    name, equals, value = current.partition("=")
    is_literal = "--" in before
    if equals and name.startswith("--") and not is_literal:
        result = _value_candidates(name, value, lookup)
        return result._replace(words=[f"{name}={word}" for word in result.words])
    if not positional and not current.startswith("-"):
        return _with_prefix(current, usage_sections.verbs())
    lines = [line for line in _usage_words() if _matches(line, positional)]
    if current.startswith("-") and not is_literal:
        return _with_prefix(current, _options(positional[:1]))
    slots = {line[min(len(positional), len(line) - 1)].strip("[].") for line in lines}
    if positional[:1] == ["restore"] or "--removed" in before:
        slots = {"REMOVED"}  # names that no other command accepts
    if positional[:1] == ["disk"]:
        slots = {{"OLD": "DISK", "NEW": "DIR"}.get(it, it) for it in slots}  # not REFs, as for `diff`
    result = Candidates([])
    for slot in sorted(slots):
        more = _value_candidates(slot, current, lookup) if slot.isupper() else _with_prefix(current, [slot])
        result = Candidates(result.words + more.words, result.are_files or more.are_files)
    if not is_literal and any(word.startswith("-") for word in result.words):
        # These would be parsed as options, so offer them only after `--`.
        result = result._replace(words=[*(word for word in result.words if not word.startswith("-")), "--"])
    return result


def _split_positional(before: list[str]) -> tuple[list[str], str]:
    """Return the positional words, and the option whose value comes next, if any."""
    with_value = {
        name
        for text in usage_sections.all_options()
        for name in usage_sections.option_names(text)
        if _takes_value(text)
    }
    positional: list[str] = []
    words = iter(before)
    for word in words:
        if word == "--":
            return [*positional, *words], ""
        if word in with_value:
            if next(words, None) is None:
                return positional, "--output" if word == "-o" else word
        elif not word.startswith("-") or word == "-":
            positional.append(word)
    return positional, ""


def _usage_words() -> list[list[str]]:
    """Return each usage line's words without options, such as `s3 key rm ACCESS_KEY` or `store PATH...`."""
    option = re.compile(r"\[-[^]]*\](\.\.\.)?|--\S+|\[options\]")
    return [
        option.sub("", form).split()
        for line in usage_sections.usages()
        if line.strip() not in usage_sections.BARE_USAGES
        for form in _alternatives(line)
    ]


def _alternatives(line: str) -> list[str]:
    """Expand a choice of placeholders, such as `(REF DIR | DIR)`."""
    choice = re.search(r"\(([A-Z |]+)\)", line)
    return [line.replace(choice[0], it) for it in choice[1].split("|")] if choice else [line]


def _matches(line: list[str], positional: list[str]) -> bool:
    if len(positional) >= len(line) and not line[-1].endswith("..."):
        return False
    return all(slot.strip("[].").isupper() or slot == word for slot, word in zip(line, positional, strict=False))


def _options(verb: list[str]) -> list[str]:
    lines = [line for line in usage_sections.usages() if usage_sections.usage_verb(line) in verb]
    texts = [*usage_sections.usage_options(lines), *usage_sections.global_options()]
    return [usage_sections.option_names(text)[-1] + ("=" if _takes_value(text) else "") for text in texts]


def _takes_value(option: str) -> bool:
    return "=" in option.strip().partition("  ")[0]


def _value_candidates(slot: str, current: str, lookup: NameLookup) -> Candidates:
    """Return the candidates for an option's value or an uppercase placeholder."""
    if slot in FIXED_VALUES:
        return _with_prefix(current, FIXED_VALUES[slot])
    if slot in NAME_KINDS:
        return Candidates(list(lookup(NAME_KINDS[slot], current)), are_files=slot in LOCAL_PATHS)
    return Candidates([], are_files=slot in LOCAL_PATHS)


def _with_prefix(current: str, words: Iterable[str]) -> Candidates:
    return Candidates([word for word in words if word.startswith(current)])
