"""Tests which observations become events."""

from p2pfs.core.problems import OBJECTS_FOLLOW
from p2pfs.core.status.history import MAX_EVENTS, History

LOST = "3 stripes cannot be rebuilt; bring back a disk"
SHORT = "3 stripes would not survive the loss of one more disk; add a disk"


def texts(history):
    return [it.text for it in reversed(history.events)]


def test_a_fault_is_recorded_once_and_without_names_of_objects():
    history = History()
    for now, count in enumerate((1, 20)):
        history.note_faults(now, [f"{count} rows lack a MAC; look{OBJECTS_FOLLOW}secret", "dead: b; start it"], True)
    history.note_faults(90, [], True)
    assert texts(history)[0] == "1 rows lack a MAC" and len(history.events) == 4 and "secret" not in str(history.events)


def test_a_repair_is_not_over_while_the_audit_counts_anew():
    history = History()
    for now, faults, is_counted in ((0, [SHORT], True), (5, [], False), (9, [LOST], True), (60, [], True)):
        history.note_faults(now, faults, is_counted)
    assert [it[:2] for it in history.events] == [(60, "repair"), (60, "failure"), (9, "failure"), (0, "repair")]


def test_a_round_of_the_scrub_is_one_event_whatever_the_clock_does():
    history = History()
    history.note_scrub(1000, 0, 0, 0)
    history.note_scrub(9000, 50, 50, 0)
    assert not history.events
    history.note_scrub(9050, 100, 90, 2)
    history.note_scrub(9100, 150, 90, 2)
    history.note_scrub(9200, 250, 90, 2)
    assert texts(history) == [
        "found 2 corrupt blocks", "verified all blocks within 1 m 30 s",
        "verified all blocks within 1 m 30 s, and none was corrupt",
    ]


def test_a_round_that_began_before_the_history_has_no_known_result():
    history = History()
    history.note_scrub(5000, 0, 3600, 0)
    history.note_scrub(5060, 60, 3600, 0)
    assert texts(history) == ["verified all blocks within 1 h"]


def test_the_oldest_events_go():
    history = History()
    for now in range(MAX_EVENTS + 1):
        history.note_alert(now, "ntfy", "x" * 1000, is_sent=False)
    assert (len(history.events), history.events[-1].at) == (MAX_EVENTS, 1)
