"""Tests the completion candidates, and that a shell parses a completed word back to the intended name."""

import re
import shutil
import subprocess

import pytest
from hypothesis import given
from hypothesis import strategies as st

from p2pfs import daemon
from p2pfs.cli import complete, usage
from p2pfs.cli.commands import completion
from p2pfs.cli.run_command import COMMANDS
from tests.unit.cli.runner import Runner
from tests.unit.client.fake_node import FakeNode

NAMES = [
    "my notes", "time 10:30", 'say "hi"', "it's", "größe", "$(reboot)", "`reboot`", "a=b", "~home", "st*r", "日 本",
    "a\\b", "a;b", "!x", "#x", "{a,b}", "tail'", 'tail"',
]
QUOTES = ["", "'", '"']


@pytest.mark.parametrize(
    ("line", "words", "are_files"),
    [
        ("sto", ["store"], False), ("store ", [], True), ("store --ch", ["--chunker="], False),
        ("store --hash=b", ["--hash=blake3"], False), ("store --hash b", ["blake3"], False),
        ("get ", ["a", "b", "--"], False), ("get -- ", ["a", "-c", "b"], False), ("get a ", [], True),
        ("get --output=", [], True), ("get -o ", [], True), ("--node x --json rm a ", ["a", "b", "--"], False),
        ("s3 key ", ["import", "ls", "new", "rm"], False), ("df ", [], False), ("forget --r", ["--revoke"], False),
        ("completion ", ["bash", "zsh", "fish"], False), ("nonsense ", [], False),
    ],
)
def test_candidates(line: str, words: list[str], are_files: bool) -> None:
    *before, current = line.split(" ")
    assert complete.find(before, current, lambda kind, start: ["a", "-c", "b"]) == (words, are_files)


@pytest.mark.parametrize(
    ("line", "kinds"),
    [("restore ", ["REMOVED"]), ("restore a ", ["REMOVED"]), ("ls --removed ", ["REMOVED"]), ("ls ", ["REF"])],
)
def test_removed_names_are_offered_for_restore_and_ls(line: str, kinds: list[str]) -> None:
    assert complete.find(line.split(" ")[:-1], "", lambda kind, start: [kind]).words == kinds


def test_completion_matches_usage_texts() -> None:
    assert set(complete.find([], "", lambda kind, start: []).words) == set(COMMANDS)
    for name, values in complete.FIXED_VALUES.items():
        assert name == "VERB" or all(value in usage.USAGE for value in values)
    for word in completion.NODE_FLAGS.split():
        assert word in daemon.USAGE


@given(
    st.sampled_from(NAMES) | st.text(st.characters(exclude_categories=["C", "Z"])), st.sampled_from(QUOTES),
    st.integers(0, 3),
)
def test_completed_line_parses_to_the_word(word: str, quote: str, typed: int) -> None:
    start = complete.bash_completion(f"x get {quote}", "", word[:typed]).removesuffix(quote or "\0")
    if complete.parse_bash_line(f"x get {quote}{start}").current != word[:typed]:
        return  # the trailing quote was part of the word
    done = complete.bash_completion(f"x get {quote}{start}", start, word)
    closed = complete.parse_bash_line(f"x get {quote}{done}")
    assert (closed.before, closed.current) == (["get"], word)


def test_bash_reads_what_was_completed_as_the_name() -> None:
    # A ! cannot be escaped inside double quotes, and only interactive shells expand it.
    cases = [(name, quote) for name in NAMES for quote in QUOTES if quote != '"' or "!" not in name]
    lines = []
    for name, quote in cases:
        done = quote + complete.bash_completion(f"x get {quote}", "", name)
        lines.append(f"printf '%s\\n' {done}{'' if done[1:].endswith(quote) else quote}")
    result = subprocess.run(
        ["bash", "--norc"], input="\n".join(lines), capture_output=True, text=True, timeout=20, check=True
    )
    assert (result.stdout.splitlines(), result.stderr) == ([name for name, _ in cases], "")


def test_names_come_from_the_node(run: Runner, node: FakeNode) -> None:
    node.put({b"2024": {b"a b.jpg": b"x"}, b"x\x1b[2J": b""}, "photos")
    node.put(b"x", "my notes")

    def complete(line: str, replaced: str) -> list[str]:
        done = run("__complete", "bash", f"p2pfs-cli {line}", replaced)
        assert (done.returncode, done.stderr) == (0, b"")
        return done.stdout.decode().splitlines()

    assert complete("cat my", "my") == ["names", "my\\ notes"]
    assert complete("cat pho", "pho") == ["names", "photos", "photos/"]
    assert complete("cat photos/", "photos/") == ["names", "photos/2024", "photos/2024/"], "no terminal obeys a name"
    assert complete("cat 'photos/2024/", "photos/2024/") == ["names", "photos/2024/a b.jpg"]
    assert complete("--node=/nowhere cat my", "my") == ["names"]
    assert complete("restore my", "my") == ["names"]
    assert run("rm", "my notes").returncode == 0
    assert complete("restore my", "my") == ["names", "my\\ notes"]


@pytest.mark.parametrize("shell", completion.SCRIPTS)
def test_a_shell_can_read_its_script(shell: str) -> None:
    text = completion.script(shell)
    assert not re.search("@[A-Z]+@", text)
    if shutil.which(shell) is None:
        pytest.skip(f"{shell} is not installed")
    done = subprocess.run([shell, "-n"], input=text, capture_output=True, text=True, timeout=20, check=False)
    assert (done.returncode, done.stderr) == (0, "")
