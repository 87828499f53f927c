"""Tests that each command's subset of the usage text parses like the full text, and that each has a help page."""

import contextlib
import io
import re
import shlex
from typing import Any

import pytest
from docopt import DocoptExit, docopt
from hypothesis import given
from hypothesis import strategies as st

from p2pfs import errors
from p2pfs.cli import help_pages, usage
from p2pfs.cli.run_command import COMMANDS
from p2pfs.cli.usage import PROGRAM, grammar

OPTIONS = sorted(set(re.findall(r"--?[a-z][a-z-]*(?:=[A-Z]+)?", usage.USAGE.partition("\n\nREF,")[0])))
WORDS = st.one_of(
    st.sampled_from([*COMMANDS, "x", "-", "--", "-qh", "-ox", "-photos"]), st.sampled_from(OPTIONS),
    st.sampled_from(OPTIONS).map(lambda option: option[:5]),
)


def parsed(text: str, words: list[str]) -> dict[str, Any] | str:
    """Return the options that are set, or a word that says why parsing exited."""
    shown = io.StringIO()
    try:
        with contextlib.redirect_stdout(shown):
            options = {name: value for name, value in docopt(text, words, version="v").items() if value}
            # With the full text, REF is always a list, because some commands take several.
            if isinstance(ref := options.get("REF"), str):
                options["REF"] = [ref]
            return options
    except DocoptExit:
        return "misused"
    except SystemExit:
        return "the version" if shown.getvalue() == "v\n" else "help"  # `help_pages` selects the help text


@given(st.sampled_from(list(COMMANDS)), st.lists(WORDS, max_size=4), st.randoms())
@pytest.mark.trouble
def test_partial_grammar_parses_like_full_usage(verb: str, others: list[str], random: Any) -> None:
    words = [verb, *others]
    random.shuffle(words)
    assert parsed(grammar(words), words) == parsed(usage.USAGE, words)


def test_partial_grammar_is_small() -> None:
    for verb in COMMANDS:
        assert len(grammar([verb])) < len(usage.USAGE) / 2


@pytest.mark.trouble
@pytest.mark.parametrize("verb", COMMANDS)
def test_help_page_has_options_and_valid_examples(verb: str) -> None:
    page = help_pages.page(verb)
    assert re.match(rf"{PROGRAM} {verb}( [a-z]+)?: ", page)
    named = re.findall(r"--[a-z][a-z-]+", page.partition("\nUsage:\n")[2].partition("\n\n")[0])
    options = page.partition("\nOptions:\n")[2].partition("\n\n")[0]
    explained = re.findall(r"^  (?:-\w \w* ?)?(--[a-z-]+)", options, re.M)
    assert sorted(set(named)) == sorted(explained)
    assert max(map(len, page.splitlines())) <= 120
    typed = re.findall(rf"{PROGRAM} (.*?)(?:   |$|[|)<]|\|\||&&|2>)", help_pages.EXAMPLES[verb], re.MULTILINE)
    assert typed
    for line in typed:
        words = shlex.split(line)
        assert parsed(grammar(words), words)[verb], line  # type: ignore[index]


def test_help_is_about_the_verb_that_was_named() -> None:
    assert help_pages.help_for(["--help"]) == help_pages.help_for(["--timeout", "5s", "--help"]) == usage.OVERVIEW
    assert help_pages.help_for(["--timeout", "5s", "rm", "-h"]) == help_pages.page("rm")
    with pytest.raises(errors.UsageError, match="did you mean store"):
        help_pages.help_for(["add", "--help"])


@pytest.mark.trouble
@pytest.mark.parametrize("words", [
    "s3 key new", "s3 key ls", "s3 key rm KEY", "s3 quota BUCKET 1GiB", "s3 import DIR s3://b", "ledger restore",
    "s3 parity BUCKET 4+2",
])
def test_a_verb_with_several_lines_is_parsed_by_all_of_them(words: str) -> None:
    assert parsed(grammar(words.split()), words.split()) == parsed(usage.USAGE, words.split()) != "misused"
