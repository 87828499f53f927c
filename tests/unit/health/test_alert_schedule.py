"""When alerts are sent, over simulated days."""

import pytest

from p2pfs.backup.recovery_kit import Kit
from p2pfs.health.alerts import Alert, Condition, Schedule, TargetState, senders

FINE, MENDING = Condition(), Condition("degraded")
ONE, TWO, RISK = Condition("degraded", ("a",)), Condition("degraded", ("a", "b")), Condition("at-risk", ("a",))
DAY = 86400


def sent(*phases, accepts=True):
    """Return the time and condition of each attempt. A phase is a condition and its seconds."""
    schedule, told, told_at, now, attempts = Schedule(), FINE, -DAY, 0, []
    for seen in (it for it, seconds in phases for _ in range(seconds // 15)):
        if event := schedule.due(now, seen, told, 120, now - told_at >= DAY):
            attempts.append((now, seen))
            if accepts:
                schedule.note_sent(now, event)
                told, told_at = seen, now
            else:
                schedule.note_failure(now)
        now += 15
    return attempts


@pytest.mark.parametrize(("phases", "expected"), [
    pytest.param([(ONE, 90), (FINE, 3600)] * 9, [], id="restarts"),
    pytest.param([(MENDING, 600), (ONE, 15), (FINE, 600)], [], id="audit"),
    pytest.param([(MENDING, 3600)], [(1800, MENDING)], id="endless audit"),
    pytest.param([(ONE, 300), (TWO, 300), (ONE, 300), (FINE, 2 * DAY)], [(120, ONE), (420, TWO), (1020, FINE)],
                 id="second fault"),
    pytest.param([(ONE, 2 * DAY)], [(120, ONE), (DAY + 240, ONE)], id="reminder"),
    pytest.param([(ONE, 60), (FINE, 60)] * 99, [(255, ONE)], id="flapping"),
    pytest.param([(ONE, 300), (RISK, 120), (FINE, 15), (ONE, 300)], [(120, ONE)], id="no false all-clear"),
])
def test_what_is_sent(phases, expected):
    assert sent(*phases) == expected


def test_noise_is_bounded_and_delays_no_worse_verdict():
    assert len(sent(*[(ONE, 300), (FINE, 300)] * 144)) < 16
    attempts = sent(*((Condition("degraded", (str(it),)), 15) for it in range(DAY // 15)), (RISK, 135))
    assert 6 < len(attempts) < 32 and attempts[-1][1] == RISK
    assert 90 < len(sent((ONE, DAY), accepts=False)) < 110


def test_topics():
    def of(reason, subject="", action="inspect", verdict="degraded"):
        advice = {"reason": reason, "node": "a", "subject": subject, "action": action}
        return Condition.of({"verdict": verdict, "advice": [advice]})

    assert of("it is stalled", "/mnt/1") == of("it is failed", "/mnt/1") != of("it is failed", "/mnt/2")
    assert of("3 keys fail (bafya; x); wait") == of("12 keys fail (bafyb); look") != of("dead: b")
    assert of("a", action="wait") == MENDING and of("a", verdict="healthy").is_fine
    assert not of("a", action="add-space", verdict="healthy").is_fine


def test_the_member_that_has_run_longest_sends():
    states = {"a": TargetState(started=3), "b": TargetState(started=1), "c": TargetState(started=2)}
    assert senders(states) == {"b"}
    assert senders(states | {"b": TargetState(error="timed out")}) == {"b", "c"}


def test_a_long_text_is_cut():
    text = Alert("changed", "lost", False, "a", ["€" * 2000]).text
    assert len(text.encode()) < 4096 and text.endswith("shows the rest.")


@pytest.mark.parametrize(("option", "count"), [("alerts.webhooks", 1), ("alerts.command", 1), ("alerts.delay", 0)])
def test_a_new_target_needs_a_new_kit(option, count):
    assert len(Kit("", {option: "a"}, [], "", {}, []).contents()) == count
