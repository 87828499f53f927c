"""A link to a name never falls back to an older version, and one to a version belongs to that name."""

import pytest

from devtools.sim.cluster import DAY_S, HOUR_S, pass_time, until
from tests.sim.nodes.catalogs import purge
from tests.sim.nodes.clusters import start, store
from tests.sim.nodes.versions import beside_old_member, now, opened


def share(machine, ref, days=7):
    return until(lambda: machine.ask("share", ref, expires_s=days * DAY_S), "there is a ledger")


@pytest.mark.parametrize(("ref", "path"), [("docs/report", ""), ("docs/", "report")])
@pytest.mark.parametrize("is_shared_first", [False, True])
@pytest.mark.parametrize("end", ["expires", "is removed"])
def test_the_unredacted_version_stays_closed(folder, ref, path, is_shared_first, end):
    (a,) = start(folder, [0])
    store(a, b"unredacted", "docs/report")
    link = is_shared_first and share(a, ref)
    redacted = store(a, b"redacted", "docs/report", expires_s=HOUR_S)
    link = link or share(a, ref)
    assert opened(a, link, path) == b"redacted"
    pass_time(2 * HOUR_S) if end == "expires" else a.ask("remove", redacted.cid)
    assert opened(a, link, path) is None


def test_it_stays_closed_for_longer_than_tombstones_usually_last(folder):
    (a,) = start(folder, [0])
    store(a, b"unredacted")
    link = share(a, "file", days=300)
    store(a, b"redacted", expires_s=HOUR_S)
    for _ in range(2):
        pass_time(100 * DAY_S)
        a.cli("gc", code=None)
    assert purge(a) == [0] and opened(a, link) is None


def test_a_link_follows_later_versions_and_does_not_mind_earlier_removals(folder):
    (a,) = start(folder, [0])
    store(a, b"1")
    a.ask("remove", store(a, b"mistake").cid)
    link = share(a, "file")
    assert opened(a, link) == b"1"
    store(a, b"2", keep=1)
    assert opened(a, link) == b"2"


def test_a_link_to_a_version_ends_with_it_although_another_name_has_the_content(folder):
    (a,) = start(folder, [0])
    store(a, b"x")
    link = share(a, f"file@{now()}")
    store(a, b"x", "other")
    assert opened(a, link) == b"x"
    a.ask("remove", "file")
    assert opened(a, link) is None


def test_it_stays_closed_after_the_later_version_was_restored_and_removed_again(folder):
    (a,) = start(folder, [0])
    store(a, b"unredacted")
    a.ask("remove", redacted := store(a, b"redacted").cid)
    link = share(a, "file")
    a.ask("restore", "file")
    assert opened(a, link) == b"redacted"
    a.ask("remove", redacted)
    assert opened(a, link) is None


@pytest.mark.parametrize("to", ["new", "other"])
def test_it_stays_closed_under_another_name_of_a_shared_folder(folder, to):
    (a,) = start(folder, [0])
    store(a, b"other", "docs/other")
    store(a, b"unredacted", "docs/report")
    store(a, b"redacted", "docs/report", expires_s=HOUR_S)
    link = share(a, "docs/")
    pass_time(2 * HOUR_S)
    a.ask("rename", "docs/report", f"docs/{to}", replace=True)
    assert opened(a, link, to) is None


def test_an_older_file_that_takes_a_removed_name_is_shown(folder):
    (a,) = start(folder, [0])
    for name in ("docs/other", "draft", "docs/report"):
        store(a, name.encode(), name)
    link = share(a, "docs/")
    a.ask("remove", "docs/report")
    a.ask("rename", "draft", "docs/report")
    assert opened(a, link, "report") == b"draft"


def test_quick_stores_with_keep_do_not_end_a_link_during_an_upgrade(folder):
    beside_old_member()
    (a,) = start(folder, [0])
    store(a, b"1")
    link = share(a, "file")
    for content in (b"2", b"3", b"4"):
        store(a, content, keep=1)
        assert opened(a, link) == content
