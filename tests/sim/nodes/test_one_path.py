"""A path has one content, although a name may lie inside a stored directory."""

import shlex

import pytest

from devtools.sim.cluster import HOUR_S, pass_time
from devtools.sim.gate import Gate
from devtools.sim.loop import in_background
from p2pfs import errors
from tests.sim.nodes.catalogs import plant, record
from tests.sim.nodes.clusters import collect, leaves, names, read, start, store
from tests.sim.nodes.versions import append, live, write_tree


def tree_of(machine, name):
    rows = machine.ask("ls", name, recursive=True)
    return {row.name: read(machine, row.cid) for row in rows if row.type == "file"}


def test_a_write_inside_a_directory_is_a_version_of_that(folder):
    (a,) = start(folder, [0])
    project = write_tree(folder / "proj", {"a/x": b"first", "b": b"b"})
    a.ask("store", project)
    stored = store(a, large := leaves(5), "proj/a/x")
    assert (stored.directory, stored.version) == ("proj", live(a, "proj")[0].version)
    assert not collect(a)
    assert names(a) == {"proj"} and tree_of(a, "proj") == {"a/x": large, "b": b"b"}
    a.ask("store", write_tree(project, {"a/x": b"third"}))
    assert read(a, "proj/a/x") == tree_of(a, "proj")["a/x"] == b"third"


def test_a_directory_replaces_the_one_at_its_path_and_stays_private(folder):
    (a,) = start(folder, [0])
    a.ask("store", write_tree(folder / "proj", {"a/old": b"old", "b": b"b"}))
    write_tree(folder / "new", {"key": b"secret", "public": b"public"})
    (folder / "new/key").chmod(0o600)
    a.ask("store", folder / "new", name="proj/a")
    assert tree_of(a, "proj") == {"a/key": b"secret", "a/public": b"public", "b": b"b"}
    a.ask("get", "proj", folder / "copy")
    assert [bool((folder / "copy/a" / name).stat().st_mode & 0o004) for name in ("key", "public")] == [False, True]
    a.cli("get", "--update", "--delete", "proj", folder / "copy")


@pytest.mark.parametrize(("name", "options", "error", "words"), [
    ("proj/log", {"keep": 1}, errors.UsageError, "keep would apply to all of that"),
    ("proj/log", {"expires_s": 60}, errors.UsageError, "an expiry would apply"),
    ("proj/a", {}, errors.Refused, "a folder, which a file cannot replace"),
    ("proj/a/x/y", {}, errors.Refused, "a file, which a folder cannot replace"),
    ("proj/../x", {}, errors.UsageError, r"\.\."),
    ("proj/a/x", {"if_version": "none"}, errors.Changed, "nothing was stored"),
])
def test_what_cannot_be_done_inside_a_directory_changes_nothing(folder, name, options, error, words):
    (a,) = start(folder, [0])
    a.ask("store", write_tree(folder / "proj", {"a/x": b"x"}))
    with pytest.raises(error, match=words):
        store(a, b"new", name, **options)
    assert len(live(a, "proj")) == 1 and names(a) == {"proj"}


def test_writes_into_one_directory_through_three_nodes_all_arrive(folder):
    def write(machine):
        for number in range(3):
            store(machine, b"part", f"corpus/{machine.name}{number}")
            append(machine, "corpus/log", machine.name.encode())

    cluster = start(folder, [0, 0, 0])
    cluster[0].ask("store", write_tree(folder / "corpus", {"first": b"part"}))
    for wait in [in_background(lambda at=machine: write(at)) for machine in cluster]:
        wait()
    tree = tree_of(cluster[0], "corpus")
    assert sorted(tree.pop("log")) == sorted(b"abc" * 3)
    assert set(tree) == {"first", *(f"{name}{number}" for name in "abc" for number in range(3))}


def test_a_directory_that_would_hide_names_is_refused_with_the_way_out(folder):
    (a,) = start(folder, [0])
    store(a, b"name", "proj/a/x")
    refusal = a.cli("store", write_tree(folder / "proj", {"a/x": b"entry"}), code=9).err
    assert "would hide 'proj/a/x'" in refusal
    a.cli(*shlex.split(refusal.partition("away: p2pfs-cli ")[2]))
    a.cli("store", folder / "proj")
    assert (read(a, "proj/a/x"), read(a, "proj-names/a/x")) == (b"entry", b"name")
    with pytest.raises(errors.Refused, match="cannot become part of the stored directory"):
        a.ask("rename", "proj-names/a/x", "proj/y")
    with pytest.raises(errors.Refused, match="would hide"):
        a.ask("rename", "proj", "proj-names")


def test_an_overlap_that_exists_is_reported_and_loses_nothing(folder):
    (a,) = start(folder, [0])
    a.ask("store", write_tree(folder / "proj", {"a/x": b"entry"}))
    plant(a, [record("proj/a/x", content=b"name"), record("proj/other", content=b"other")])
    with pytest.raises(errors.UsageError, match="has two contents") as refusal:
        read(a, "proj/a/x")
    refs = [word.rstrip(",;") for word in str(refusal.value).split() if "@" in word]
    assert [read(a, ref) for ref in refs] == [b"name", b"entry"]
    assert read(a, "proj/other") == b"other"
    report = a.cli("doctor", code=1).out
    assert "the name 'proj/a/x' lies inside the stored directory 'proj'" in report
    a.cli(*shlex.split(report.partition("away: p2pfs-cli ")[2].splitlines()[0]))
    assert (read(a, "proj/a/x"), read(a, "proj-names/a/x")) == (b"entry", b"name")
    assert "stored directory" not in a.cli("doctor", code=None).out


def test_a_run_of_appends_inside_a_directory_leaves_one_version(folder):
    (a,) = start(folder, [0])
    first = a.ask("store", write_tree(folder / "run", {"settings": b"1"}))
    for number in range(6):
        append(a, f"run/log-{number % 2}", b"%d" % number)
    assert [row.cid for row in live(a, "run")][1:] == [first.cid]
    assert (read(a, "run/log-0"), read(a, "run/log-1")) == (b"024", b"135")


def test_a_file_that_joins_an_expiring_directory_stays(folder):
    (a,) = start(folder, [0])
    a.ask("store", write_tree(folder / "set", {"old": b"1", "other": b"2"}), expires_s=HOUR_S)
    a.ask("remove", "set/other")
    assert live(a, "set")[0].expires == live(a, "set")[1].expires
    store(a, b"3", "set/new")
    pass_time(2 * HOUR_S)
    assert tree_of(a, "set") == {"old": b"1", "new": b"3"}


def test_entries_are_moved_and_removed_in_new_versions(folder):
    (a,) = start(folder, [0])
    first = a.ask("store", write_tree(folder / "set", {"a": b"1", "b": b"2", "sub/c": b"3", "tmp": b"4"}))
    for words, code in (("mv set/a set/b", 9), ("mv set/a out", 9), ("mv set/sub set/sub/x", 2), ("mv set/x set/y", 3),
                        ("rm --keep-last=1 set/a", 2), (f"rm {first.cid}/a", 2), ("rm --dry-run set/a", 0),
                        ("mv --dry-run set/a set/z", 0)):
        a.cli(*words.split(), code=code)
    assert len(live(a, "set")) == 1
    for words in ("mv --force set/tmp set/b", "mv set/a set/sub/", "mv set/sub set/new", "rm set/new/c"):
        a.cli(*words.split())
    assert tree_of(a, "set") == {"b": b"4", "new/a": b"1"}
    a.cli("rm", "-r", "set/new/")
    assert tree_of(a, "set") == {"b": b"4"} and read(a, f"{first.cid}/sub/c") == b"3"


def test_a_final_slash_does_not_let_a_directory_hide_names(folder):
    (a,) = start(folder, [0])
    store(a, b"name", "proj/top")
    with pytest.raises(errors.Refused, match="mv proj/ proj-names/"):
        a.ask("store", write_tree(folder / "proj", {"top": b"entry"}), name="proj/")


def test_a_removal_inside_a_directory_spares_a_file_that_was_replaced_meanwhile(folder):
    def remove():
        with pytest.raises(errors.Changed) as raised:
            a.ask("remove", "set/file")
        return raised

    a, b = start(folder, [0, 0])
    a.ask("store", write_tree(folder / "set", {"file": b"seen", "other": b"1"}))
    with Gate(a.engine.decider, "propose") as deciding:
        is_refused = in_background(remove)
        deciding.wait()
        store(b, b"not seen", "set/file")
    assert is_refused() and read(a, "set/file") == b"not seen"
