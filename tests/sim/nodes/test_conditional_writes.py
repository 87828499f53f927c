"""Among nodes that reach each other one conditional write wins, and appends build on that."""

import pytest

from devtools.sim.cluster import DAY_S
from devtools.sim.gate import Gate
from devtools.sim.histories import converge
from devtools.sim.loop import in_background
from p2pfs import errors
from p2pfs.pins.verbs import StoreOptions
from tests.sim.nodes.catalogs import apart
from tests.sim.nodes.clusters import kill, leaves, read, requests, start, store
from tests.sim.nodes.versions import append, contents, live, write_tree


def race(machines, write):
    """Return the machines whose write has won."""
    def attempt(machine):
        try:
            return write(machine) and machine
        except errors.Changed:
            return None

    return list(filter(None, [wait() for wait in [in_background(lambda at=at: attempt(at)) for at in machines]]))


def decider_of(cluster, name):
    first = cluster[0].engine.decider._deciders(name)[0]
    return next(machine for machine in cluster if machine.engine.cluster.id == first)


def test_one_of_several_writers_creates_a_name_and_one_follows_a_version(folder):
    cluster = start(folder, [0, 0, 0])
    base = "none"
    for round in range(5):
        (winner,) = race(cluster, lambda at: store(at, f"{at.name} {round}".encode(), if_version=base))  # noqa: B023
        assert read(cluster[0], "file") == f"{winner.name} {round}".encode()
        base = live(cluster[0])[0].version
    assert len(live(cluster[0])) == 5


def test_it_needs_no_majority_and_not_the_usual_decider(folder):
    cluster = start(folder, [0] * 5)
    decider = decider_of(cluster, "file")
    others = [machine for machine in cluster if machine is not decider]
    kill(cluster, decider, *others[2:])
    assert len(race(others[:2], lambda at: store(at, at.name.encode(), if_version="none"))) == 1


def test_a_decider_that_was_away_knows_what_was_decided_meanwhile(folder):
    cluster = start(folder, [0, 0, 0])
    decider = decider_of(cluster, "file")
    other = next(machine for machine in cluster if machine is not decider)
    first = store(other, b"1").version
    kill(cluster, decider)
    store(other, b"2", if_version=first)
    decider.start()
    with pytest.raises(errors.Changed):
        store(decider, b"3", if_version=first)


def test_a_version_that_was_removed_is_no_base(folder):
    (a,) = start(folder, [0])
    first = store(a, b"1").version
    with pytest.raises(errors.Changed, match="nothing was removed"):
        a.ask("remove", "file", if_version="0" * 16)
    a.ask("remove", "file", if_version=first)
    with pytest.raises(errors.Changed):
        store(a, b"2", if_version=first)
    with pytest.raises(errors.UsageError, match="no ID of a version"):
        store(a, b"2", if_version="yesterday")


def test_both_sides_of_a_partition_may_win_and_the_fork_shows(folder):
    a, b, c, _ = cluster = start(folder, [0] * 4, cluster__replicas="4")
    append(a, "log", b"common\n")
    with apart(cluster, a, b):
        for number in range(2):
            append(a, "log", b"a%d\n" % number)
            append(c, "log", b"c%d\n" % number)
    converge(cluster)
    assert contents(a, "log") == [b"common\nc0\nc1\n", b"common\na0\na1\n"]
    assert [row.is_forked for row in live(a, "log")] == [False, True]


def test_appends_through_three_nodes_lose_no_line_and_leave_one_version(folder):
    def log(machine):
        for number in range(5):
            append(machine, "log", f"{machine.name} {number}\n".encode())

    cluster = start(folder, [0, 0, 0])
    for wait in [in_background(lambda at=machine: log(at)) for machine in cluster]:
        wait()
    (text,) = contents(cluster[0], "log")
    assert sorted(text.decode().splitlines()) == [f"{name} {number}" for name in "abc" for number in range(5)]


def test_an_append_that_another_overtakes_leaves_no_earlier_state(folder):
    a, b, _ = cluster = start(folder, [0, 0, 0])
    with Gate(a.engine.catalog, "publish") as decided:
        appending = in_background(lambda: append(a, "log", b"a\n"))
        decided.wait()
        append(b, "log", b"b\n")
    appending()
    converge(cluster)
    assert contents(a, "log") == [b"a\nb\n"]


@pytest.mark.parametrize("chunker", ["fixed-256KiB", "fastcdc-256KiB"])
def test_an_append_sends_only_its_bytes_and_gives_the_cid_of_the_whole(folder, chunker):
    (a,) = start(folder, [0])
    store(a, start_of_log := leaves(5) + b"odd", "log", chunker=chunker)
    stored = append(a, "log", more := leaves(2))
    whole = store(a, start_of_log + more, "whole", chunker=chunker)
    assert (stored.cid, stored.size, stored.sha256) == (whole.cid, whole.size, whole.sha256)
    assert stored.sent_bytes == len(more) and not requests("READ")
    assert contents(a, "log") == [start_of_log + more, start_of_log]


@pytest.mark.parametrize("weaker", [{"expires_s": DAY_S}, {"replicas": 1}])
def test_an_append_keeps_the_state_before_it_unless_it_is_as_safe(folder, weaker):
    a, _ = start(folder, [0, 0])
    append(a, "log", b"1")
    append(a, "log", b"2", **weaker)
    assert contents(a, "log") == [b"12", b"1"]


def test_a_writer_without_the_right_to_remove_appends_in_one_version(folder):
    (a,) = start(folder, [0])
    StoreOptions.__new__.__defaults__ = tuple(
        "store" if name == "role" else default for name, default in StoreOptions._field_defaults.items()
    )
    with pytest.raises(errors.Forbidden):
        append(a, "log", b"0", keep=1)
    for part in (b"1", b"2", b"3"):
        append(a, "log", part)
    assert contents(a, "log") == [b"123"]


def test_an_append_keeps_a_file_private_and_refuses_a_directory(folder):
    (a,) = start(folder, [0])
    write_tree(folder / "tree", {"key": b"secret"})
    (folder / "tree/key").chmod(0o600)
    a.ask("store", folder / "tree/key")
    a.ask("store", folder / "tree")
    append(a, "key", b"!")
    a.ask("get", "key", folder / "copy")
    assert (folder / "copy").stat().st_mode & 0o077 == 0
    with pytest.raises(errors.UsageError, match="only a file can be appended to"):
        append(a, "tree", b"!")
    with pytest.raises(errors.UsageError, match="only a file can be appended"):
        a.ask("store", folder / "tree", name="key", append=True)


def test_an_append_that_may_have_been_stored_does_not_advise_another_try(folder):
    def attempt():
        with pytest.raises(errors.DeadlinePassed, match="may have been stored") as raised:
            append(a, "log", b"2")
        return raised

    a, *_ = cluster = start(folder, [0, 0, 0])
    append(a, "log", b"1")
    with Gate(a.engine.decider, "propose") as deciding:
        has_failed = in_background(attempt)
        deciding.wait()
        with cluster.partition([a]):
            deciding.__exit__()
            assert has_failed()


def test_an_append_spares_a_state_that_was_also_stored_whole(folder):
    (a,) = start(folder, [0])
    append(a, "log", b"1")
    assert store(a, b"1", "log").is_unchanged
    append(a, "log", b"2")
    assert contents(a, "log") == [b"12", b"1"]
