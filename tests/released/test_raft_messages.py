"""Raft messages recorded from a release parse to the same values, and encode to the same bytes.

`record_raft` makes the recordings.
"""

import json
from pathlib import Path

import pytest

from tests.released.raft_messages import CODECS, is_compatible, to_json

RECORDS = {path.stem: json.loads(path.read_text()) for path in sorted(Path(__file__).parent.glob("raft/*.json"))}


@pytest.mark.parametrize("kind", CODECS)
@pytest.mark.parametrize("commit", RECORDS)
def test_recorded_messages_round_trip(commit: str, kind: str) -> None:
    messages = [message for message in RECORDS[commit] if message["kind"] == kind]
    assert messages
    for message in messages:
        data = message["bytes"].encode("latin-1")
        parsed = CODECS[kind].parse(data)
        assert is_compatible(message["meaning"], to_json(parsed)), f"{message['meaning']} is now {parsed}"
        assert CODECS[kind].format(parsed) == data


def test_e02f8ee_was_recorded_with_every_kind_of_message_between_voters() -> None:
    heads = [json.loads(it["bytes"].partition("\n")[0]) for it in RECORDS["e02f8ee"] if it["kind"].startswith("KEEP")]
    assert {head["kind"] for head in heads} == {"ask", "vote", "append", "answer", "stand"}
