"""Advice as it travels between nodes of the same, an older and a later version."""

import json
import re
from pathlib import Path

import pytest

from p2pfs import errors
from p2pfs.formats.json_records import decode, encode
from p2pfs.formats.problems import (
    ACTIONS,
    CONDITIONS,
    MAX_ADVICE,
    MAX_ARGUMENTS,
    Advice,
    Problem,
    ReportedProblems,
    limit_problems,
    run,
)

FORGET = run("disk", "forget", "/mnt/my disk", node="a", subject="/mnt/my disk", only_if="gone")
ROW = FORGET._asdict() | {"command": list(FORGET.command)}


def received(problem: Problem) -> list[Problem]:
    return list(decode(ReportedProblems, json.loads(json.dumps([encode(it) for it in limit_problems([problem])]))))


def parse_advice(value):
    return decode(Problem, {"verdict": "lost", "text": "", "advice": value}).advice


def test_advice_arrives_as_it_was_given() -> None:
    problem = Problem("degraded", "text", (*map(Advice, ACTIONS[:3]), FORGET))
    assert received(problem) == [problem]
    assert FORGET.command == ("p2pfs-cli", "disk", "forget", "/mnt/my disk")


def test_a_sender_keeps_to_the_limit_of_the_receiver() -> None:
    advice = tuple(Advice("bring-back-node", str(it)) for it in range(MAX_ADVICE + 1))
    assert received(Problem("degraded", "text", advice))[0].advice == advice[:MAX_ADVICE]


def test_an_older_node_gives_no_advice() -> None:
    assert list(decode(ReportedProblems, [{"verdict": "lost", "text": "text"}])) == [Problem("lost", "text")]


def test_an_unknown_action_or_condition_is_dropped_and_not_taken_for_safe() -> None:
    assert parse_advice([ROW | {"action": "later"}, ROW | {"only_if": "later"}, ROW | {"later": 1}]) == (FORGET,)


@pytest.mark.parametrize("value", [
    None, ROW, [None], [ROW] * (MAX_ADVICE + 1), [ROW | {"command": "p2pfs-cli gc"}], [ROW | {"command": [1]}],
    [ROW | {"command": ["x"] * (MAX_ARGUMENTS + 1)}], [ROW | {"subject": "x" * 5000}], [ROW | {"action": []}],
    *([{key: it for key, it in ROW.items() if key != absent}] for absent in ROW),
])
def test_invalid_advice_is_refused(value: object) -> None:
    with pytest.raises(errors.ProtocolError):
        parse_advice(value)


def test_the_manual_lists_every_action_and_condition() -> None:
    page = (Path(__file__).parents[3] / "docs/reference/OUTPUT.md").read_text()
    first_cells = "".join(re.findall(r"(?m)^\| [^|]+", page.split("## Advice\n")[1].split("\n## ")[0]))
    assert set(re.findall("`(.+?)`", first_cells)) == {"action", "only_if", *ACTIONS, *filter(None, CONDITIONS)}
