"""When a long request reports its progress."""

from types import SimpleNamespace

from p2pfs import green
from p2pfs.content import progress


def test_a_paused_local_transfer_repeats_itself_only_as_a_sign_of_life(monkeypatch):
    monkeypatch.setattr(progress, "PAUSED_PROGRESS_S", 0.001)
    monkeypatch.setattr(progress, "PROGRESS_S", 0.001)
    parts, state = [], SimpleNamespace(looks=0, bytes=0, is_paused=True)

    def snapshot():
        state.looks += 1
        return {"bytes": state.bytes}

    def count_parts():
        parts.clear()
        state.looks = 0
        while state.looks < 5:
            green.sleep(0.001)
        return len(parts)

    session = SimpleNamespace(part=parts.append, is_paused=lambda: state.is_paused, peer=SimpleNamespace(kind="local"))
    with progress.report_progress(session, snapshot, print), green.deadline(20, "the test"):
        assert [count_parts(), count_parts()] == [1, 0]
        state.bytes = 1
        assert count_parts() == 1
        session.peer.kind = "client"  # it may be blocked on a slow line, and needs to hear that the node is alive
        assert count_parts() >= 5
        session.peer.kind, state.is_paused = "local", False
        monkeypatch.setattr(progress, "UNCHANGED_PROGRESS_S", 0.0)
        assert count_parts() >= 5
        state.is_paused = True
        assert count_parts() >= 5


def test_all_messages_that_are_due_are_sent_at_once(monkeypatch):
    monkeypatch.setattr(progress, "PROGRESS_S", 0.001)
    parts = []
    session = SimpleNamespace(part=parts.append, is_paused=lambda: False)
    with progress.report_progress(session, dict, print, lambda: [{"n": 1}, {"n": 2}]), green.deadline(20, "the test"):
        while not parts:
            green.sleep(0.001)
    assert parts[:2] == [b'{"n":1}', b'{"n":2}']
