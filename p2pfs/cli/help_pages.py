"""Builds the help page of one command, for `p2pfs-cli help VERB` and `p2pfs-cli VERB --help`."""

from __future__ import annotations

import re
import textwrap

from p2pfs import errors
from p2pfs.cli import usage_sections
from p2pfs.cli.examples import EXAMPLES, EXIT_CODES
from p2pfs.cli.invocation import Invocation
from p2pfs.cli.usage import OVERVIEW, USAGE
from p2pfs.cli.usage_sections import PROGRAM

COMMON_SECTIONS = ("Options of all verbs", "~/.config", "Exit codes")


def help_(call: Invocation) -> int:
    """Print a command's help page, or the list of commands."""
    verb = call.options["VERB"]
    print(page(verb) if verb else OVERVIEW, end="")
    return 0


def help_for(words: list[str]) -> str:
    """Return the help text for a command line with `--help`. Raises UsageError for an unknown command."""
    verb = next((word for word in words if word in EXAMPLES), None)
    if verb is None and not words[0].startswith("-"):
        verb = words[0]  # `add --help`: the error suggests the command that was meant
    return page(verb) if verb else OVERVIEW


def page(verb: str) -> str:
    """Return a command's description, usage, options and examples. Raises UsageError for an unknown command."""
    if verb == "all":
        return USAGE
    if verb == "options":
        return "\n\n".join(it for it in USAGE.split("\n\n") if it.startswith(COMMON_SECTIONS)) + "\n"
    if verb not in EXAMPLES:
        from p2pfs.cli import usage_errors

        raise errors.UsageError(usage_errors.unknown_verb(verb, list(EXAMPLES)))
    lines = usage_sections.verb_usages(verb)
    parts = [f"{PROGRAM} {name}: {text}" for name, text in descriptions(verb)]
    parts.append("Usage:\n" + "\n".join(f"  {PROGRAM} {line.rstrip()}" for line in lines))
    if options := usage_sections.usage_options(lines):
        parts.append("Options:\n" + "\n".join(options))
    if any("REF" in line or "OLD NEW" in line for line in lines):
        parts.append("REF, the name of something stored:\n" + usage_sections.section("REF, "))
    if verb in EXIT_CODES:
        code, meaning = EXIT_CODES[verb]
        parts.append(f"Exit code {code}: {meaning}. Others: {PROGRAM} help options")
    parts.append("Examples:\n" + EXAMPLES[verb])
    global_names = " ".join(usage_sections.option_names(text)[-1] for text in usage_sections.global_options())
    parts.append(f"Options of all verbs (see {PROGRAM} help options):\n  {global_names}")
    return "\n\n".join(part.strip("\n") for part in parts) + "\n"


def descriptions(verb: str) -> list[tuple[str, str]]:
    """Return the name and description of a command, or of each of its subcommands, from the usage text."""
    titles = ("content", "the cluster", "mirrors", "your shell")
    entries = (
        text.strip().partition("  ") for title in titles for text in usage_sections.entries(f"Verbs for {title}")
    )
    return [
        (name, textwrap.fill(re.sub(r"\n +", " ", text.strip()), 100, initial_indent=" " * 20).lstrip())
        for name, _, text in entries if name.split()[0] == verb
    ]
