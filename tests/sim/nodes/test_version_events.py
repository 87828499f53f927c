"""A version is an event that never changes, and removals take only what they have seen (docs/internals/CATALOG.md)."""

import time

import gevent
import pytest

from devtools.sim.cluster import DAY_S, HOUR_S, pass_time, until
from devtools.sim.gate import Gate
from devtools.sim.histories import converge
from devtools.sim.loop import in_background
from p2pfs import errors
from tests.sim.nodes.catalogs import apart, plant, record
from tests.sim.nodes.clusters import collect, kill, leaves, read, start, store
from tests.sim.nodes.versions import beside_old_member, contents, live, now, write_tree


def test_an_unchanged_store_confirms_its_version_and_moves_no_date(folder):
    (a,) = start(folder, [0])
    store(a, b"monday")
    store(a, b"tuesday")
    tuesday_night, dates = now(), [row.created for row in live(a)]
    pass_time(DAY_S)
    again = store(a, b"tuesday")
    assert read(a, f"file@{tuesday_night}") == b"tuesday"
    assert [row.created for row in live(a)] == dates
    assert again.is_unchanged and again.version == live(a)[0].version
    assert live(a)[0].confirmed == pytest.approx(time.time(), abs=2)


def test_going_back_to_earlier_content_is_a_new_version(folder):
    (a,) = start(folder, [0])
    dates = []
    for content in (b"x", b"y", b"x", b"y"):
        store(a, content)
        dates.append(now())
    assert [read(a, f"file@{date}") for date in dates] == [b"x", b"y", b"x", b"y"] == contents(a)[::-1]
    a.ask("remove", f"file@{dates[2]}")
    assert contents(a) == [b"y", b"y", b"x"]


def test_quick_stores_keep_their_order_and_their_true_dates(folder):
    (a,) = start(folder, [0])
    for number in range(1, 61):
        store(a, b"%d" % number)
    assert read(a, f"file@{now()}") == b"60"
    assert contents(a) == [b"%d" % number for number in range(60, 0, -1)]
    assert len(a.ask("remove", "file", older_than_s=1, dry_run=True)) == 60


def test_the_order_is_what_the_writer_had_seen_whatever_its_clock_says(folder):
    a, b = start(folder, [0, 0])
    a.host.skew_s = HOUR_S
    until(lambda: not a.engine.clock.confirmed_ms(), "the clocks disagree")
    for number, machine in enumerate([a, b, a, b]):
        store(machine, b"%d" % number)
    assert contents(a) == contents(b) == [b"3", b"2", b"1", b"0"]
    assert not any(row.is_forked for row in live(a))


def test_expiry_and_age_count_from_the_last_confirmation(folder):
    (a,) = start(folder, [0])
    for _ in range(3):
        store(a, b"x", expires_s=2 * DAY_S)
        pass_time(1.5 * DAY_S)
    assert contents(a) == [b"x"]
    assert not a.ask("remove", "file", older_than_s=2 * DAY_S)
    pass_time(DAY_S)
    assert not a.ask("exists", "file")


@pytest.mark.parametrize("step", ["publish", "merge"])
def test_a_store_with_keep_that_freezes_spares_what_was_stored_meanwhile(folder, step):
    a, b, _ = cluster = start(folder, [0, 0, 0])
    store(a, b"x")
    with Gate(a.engine.catalog, step, is_after=True) as taken:
        storing = in_background(lambda: store(a, b"y", keep=1))
        taken.wait()
        with cluster.partition([a]):
            store(b, b"x", keep=1)
            taken.__exit__()
            gevent.sleep(0.5)
    storing()
    converge(cluster)
    assert contents(a) == contents(b) == [b"x"]


@pytest.mark.parametrize("removal", [{}, {"keep_last": 0, "older_than_s": 1}])
@pytest.mark.parametrize("is_removed_first", [False, True])
def test_a_removal_spares_a_version_that_was_confirmed_meanwhile(folder, removal, is_removed_first):
    a, b, c, _, _ = cluster = start(folder, [0] * 5, cluster__replicas="5")
    store(a, b"x")
    gevent.sleep(5)
    with apart(cluster, a, b):
        steps = [lambda: c.ask("remove", "file", **removal), lambda: store(a, b"x")]
        for step in steps if is_removed_first else steps[::-1]:
            assert step()
            gevent.sleep(2)
    converge(cluster)
    assert [contents(machine) for machine in cluster] == [[b"x"]] * 5


def test_a_restore_does_not_hide_a_version_that_is_stored_meanwhile(folder):
    a, b, c = cluster = start(folder, [0, 0, 0], cluster__replicas="3")
    old = store(a, b"old").cid
    store(a, b"current")
    a.ask("remove", old)
    kill(cluster, c)
    with Gate(a.engine.catalog, "stamp") as checked:
        restoring = in_background(lambda: a.ask("restore", old))
        checked.wait()
        store(b, b"new")
    restoring()
    assert contents(a) == contents(b) == [b"new", b"current", b"old"]


def test_a_removal_is_undone_whole_and_no_earlier_one_with_it(folder):
    a, b = start(folder, [0, 0])
    for number in range(7):
        store(a, b"%d" % number, "work", keep=5)
    before = live(a, "work")
    a.ask("remove", "work")
    assert len(b.ask("restore", "work", dry_run=True)) == len(b.ask("restore", "work")) == 5
    assert live(a, "work") == before
    assert not collect(a, b)
    assert contents(b, "work") == [b"6", b"5", b"4", b"3", b"2"]


def test_a_rename_takes_dates_authors_tags_expiry_and_redundancy_along(folder):
    a, b = start(folder, [0, 0])
    store(a, b"x", "old", tags="first", replicas=1)
    store(b, b"y", "old", expires_s=9 * DAY_S)
    store(a, b"x", "old")
    before = live(a, "old")
    pass_time(HOUR_S)
    assert a.cli("mv", "old", "folder/").out == "1 name with 3 versions moved\n"
    b.cli("mv", "folder/", "new/")
    assert live(a, "new/old") == [row._replace(name="new/old") for row in before]
    a.ask("rename", "new/old", "old")
    assert not collect(a, b)
    assert live(b, "old") == before and contents(b, "old") == [b"x", b"y", b"x"]
    assert {pin.name for pin in a.ask("pins")} == {"old"}


def test_a_rename_onto_a_name_leaves_its_past_as_it_was(folder):
    (a,) = start(folder, [0])
    store(a, b"draft 1", "tmp")
    store(a, b"final", "model")
    store(a, b"draft 2", "tmp")
    earlier = now()
    with pytest.raises(errors.Refused, match="'model' already exists"):
        a.ask("rename", "tmp", "model")
    a.ask("rename", "tmp", "model", replace=True)
    assert contents(a, "model") == [b"draft 2", b"draft 1", b"final"]
    assert read(a, f"model@{earlier}") == b"final"


def test_nothing_empty_pushes_out_a_version_with_content(folder):
    (a,) = start(folder, [0])
    store(a, b"dump 1", keep=2)
    store(a, b"dump 2", keep=2)
    store(a, b"", keep=1)
    assert contents(a) == [b"", b"dump 2", b"dump 1"]
    store(a, b"dump 3", keep=2)
    assert contents(a) == [b"dump 3", b"", b"dump 2"]
    a.ask("store", write_tree(folder / "disk", {"photo": b"photo"}), keep=1)
    (folder / "disk/photo").unlink()
    a.ask("store", folder / "disk", keep=1)
    assert not a.ask("remove", "disk", keep_last=1)
    assert [row.size for row in live(a, "disk")] == [0, len(b"photo")]


def test_many_workers_that_store_the_same_push_out_one_version(folder):
    cluster = start(folder, [0, 0, 0])
    for content in (b"1", b"2", b"3"):
        store(cluster[0], content)
    for wait in [in_background(lambda at=machine: store(at, b"4", keep=3)) for machine in [*cluster] * 2]:
        wait()
    store(cluster[0], b"4", keep=3)
    assert list(dict.fromkeys(contents(cluster[0]))) == [b"4", b"3", b"2"]
    assert not any(row.is_forked for row in live(cluster[0]))


def test_a_tag_means_its_newest_version_which_keep_spares(folder):
    (a,) = start(folder, [0])
    store(a, b"1", "model", tags=["best", "v1.0"])
    store(a, b"2", "model", tags="best")
    store(a, b"3", "model", tags="best", keep=1)
    last = store(a, b"4", "model", keep=1)
    assert contents(a, "model") == [b"4", b"3", b"1"]
    assert [read(a, f"model@{label}") for label in ("best", "v1.0", last.version)] == [b"3", b"1", b"4"]
    assert not a.ask("remove", "model", keep_last=1)
    with pytest.raises(errors.NotFound, match="no version has that tag"):
        read(a, "model@bes")
    with pytest.raises(errors.UsageError, match="another version if this were repeated"):
        a.ask("remove", "model@best")
    for tag in ("3w", "2026-12-24", "a b", "", "abcdef0123456789"):
        with pytest.raises(errors.UsageError, match="cannot be a tag"):
            store(a, b"5", "model", tags=[tag])


def test_a_version_shows_who_has_stored_it(folder):
    a, b = start(folder, [0, 0])
    store(a, b"x")
    store(b, b"y")
    store(a, b"y")
    assert [row.author.partition("@")[2] for row in live(a)] == ["b", "a"]
    assert f"author   {live(a)[0].author}\n" in a.cli("stat", "file").out


def test_a_fork_shows_even_after_keep_has_thinned_both_sides(folder):
    a, b, c, _ = cluster = start(folder, [0] * 4)
    store(a, b"common")
    with apart(cluster, a, b):
        store(c, b"theirs", keep=1)
        store(a, b"ours 1", keep=1)
        store(a, b"ours 2", keep=1)
    converge(cluster)
    assert contents(c) == [b"ours 2", b"theirs"]
    assert [row.is_forked for row in live(c)] == [False, True]
    assert f"fork: the version after file@{live(c)[1].version} " in c.cli("ls", "--versions", "file").err


def test_a_file_is_got_although_32_000_names_have_its_content(folder):
    (a,) = start(folder, [0])
    stored = store(a, content := leaves(5), "labels/first")
    plant(a, [record(f"labels/{number:060}", cid=stored.cid) for number in range(32_000)])
    a.cli("get", "labels/first", folder / "copy")
    assert (folder / "copy").read_bytes() == content
    assert "labels/first" in a.ask("stat", "labels/first").pins
    assert len(a.ask("stat", stored.cid).pins) == 100


@pytest.mark.parametrize(("keep", "left"), [(1, [b"x"]), (2, [b"x", b"y"])])
def test_keep_spares_earlier_content_that_comes_back_during_an_upgrade(folder, keep, left):
    beside_old_member()
    a, _ = start(folder, [0, 0])
    store(a, b"x")
    store(a, b"y")
    store(a, b"x", keep=keep)
    assert contents(a) == left


@pytest.mark.parametrize("expires_s", [None, 60])
def test_a_restore_undoes_the_last_removal_although_a_newer_version_went_before(folder, expires_s):
    (a,) = start(folder, [0])
    store(a, b"1")
    store(a, b"2")
    mistake = store(a, b"mistake", expires_s=expires_s)
    expires_s or a.ask("remove", mistake.cid)
    pass_time(HOUR_S)
    a.ask("remove", "file")
    a.ask("restore", "file")
    assert contents(a) == [b"2", b"1"]


def test_a_confirmation_on_the_other_side_of_a_partition_shows_as_a_fork(folder):
    a, b, c, _ = cluster = start(folder, [0] * 4, cluster__replicas="4")
    store(a, b"x")
    with apart(cluster, a, b):
        store(c, b"y")
        gevent.sleep(60)
        store(a, b"x")
    converge(cluster)
    assert [row.is_forked for row in live(a)] == [False, True]


def test_a_folder_that_moves_up_merges_no_names(folder):
    (a,) = start(folder, [0])
    store(a, b"outer", "a/b/x")
    store(a, b"inner", "a/b/b/x")
    a.ask("rename", "a/b/", "a/", replace=True)
    assert (contents(a, "a/x"), contents(a, "a/b/x")) == ([b"outer"], [b"inner"])


def test_no_new_name_takes_the_place_of_a_tag_or_an_id(folder):
    (a,) = start(folder, [0])
    good = store(a, b"good", "model", tags="best")
    store(a, b"other", "model@host")
    for name in ("model@best", f"model@{good.version}", "model@best/x"):
        with pytest.raises(errors.Refused, match="means a version of 'model'"):
            store(a, b"other", name)
        with pytest.raises(errors.Refused, match="means a version of 'model'"):
            a.ask("rename", "model@host", name)


def test_a_tag_that_expires_does_not_cost_its_earlier_holder(folder):
    (a,) = start(folder, [0])
    store(a, b"good", tags="best")
    store(a, b"passing", tags="best", expires_s=60)
    store(a, b"new", keep=1)
    pass_time(HOUR_S)
    assert read(a, "file@best") == b"good"
