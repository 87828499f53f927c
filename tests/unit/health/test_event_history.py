"""Tests which observations become events."""

from p2pfs.formats.problems import OBJECTS_FOLLOW
from p2pfs.health.event_history import MAX_EVENTS, History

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


DISK = "the disk /mnt/b of a"


def test_an_absence_is_over_only_if_the_disk_or_node_is_back():
    history = History()
    history.note_faults(0, [f"{DISK} is missing (not mounted); mount it", "dead: b; go", "dead: c; go"], True)
    history.note_faults(5, [f"{DISK} is unused (no such directory); correct that", "dead: c; start it"], True)
    assert not any(it.startswith("over") for it in texts(history))
    history.note_faults(7, [], True, {DISK: False, "c": True})
    history.note_faults(9, [], True, {"c": True})
    assert texts(history)[3:] == [
        "given up after 5.0 s: b is dead", f"{DISK} is unused (no such directory)", "over after 7.0 s: c is dead",
        f"given up after 9.0 s: {DISK} is unused (no such directory)",
    ]


def test_what_began_before_a_restart_ends_once():
    history = History()
    history.note_faults(0, ["dead: b; start it", f"{'long ' * 99}; look", SHORT], True)
    for start in (100, 200):
        history = History(history.events)
        history.note_faults(start, [], True, {"b": True})
        assert len(history.events) == (3 if start == 100 else 6), "the faults may not have been noticed yet"
        history.note_faults(start + 80, [], True, {"b": True})
    assert texts(history)[3::2] == ["over after at most 3 m: b is dead", "nothing is left to repair, after at most 3 m"]
    assert len(history.events) == 6


def test_a_fault_that_outlasts_a_restart_is_one_fault():
    history = History()
    history.note_faults(0, ["dead: b; start it"], True)
    history = History(history.events)
    history.note_faults(50, ["dead: b; start it"], True)
    history.note_faults(60, [], True, {"b": True})
    assert texts(history) == ["b is dead", "over after 1 m: b is dead"]
