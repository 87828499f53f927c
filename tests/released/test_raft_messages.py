"""Raft messages recorded from the last release parse to the same values, and encode to the same bytes.

`record_raft` makes the recording.
"""

import json
from pathlib import Path

import pytest

from devtools.harness.checkout import LAST_RELEASE
from tests.released.raft_messages import CODECS, is_compatible, to_json

RECORDED = json.loads((Path(__file__).parent / f"raft/{LAST_RELEASE}.json").read_text())


@pytest.mark.parametrize("kind", CODECS)
def test_recorded_messages_round_trip(kind: str) -> None:
    messages = [message for message in RECORDED if message["kind"] == kind]
    assert messages
    for message in messages:
        data = message["bytes"].encode("latin-1")
        parsed = CODECS[kind].parse(data)
        assert is_compatible(message["meaning"], to_json(parsed)), f"{message['meaning']} is now {parsed}"
        assert CODECS[kind].format(parsed) == data


def test_every_kind_of_message_between_voters_was_recorded() -> None:
    heads = [json.loads(it["bytes"].partition("\n")[0]) for it in RECORDED if it["kind"].startswith("RAFTMESSAGE")]
    assert {head["kind"] for head in heads} == {"ask", "vote", "append", "answer", "stand"}
