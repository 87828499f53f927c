"""Tests which versions count as changes of a path, and how many blocks that takes."""

import pytest

from p2pfs.pins.search import results
from tests.unit.pins.search.trees import Store, Tree


def summary(store: Store, inner: str, limit: int = 0) -> list[tuple[int, str, int | None]]:
    return [(change.created, change.change, change.size) for change in store.changes("work", inner, limit)]


@pytest.mark.parametrize(("limit", "page_s"), [(0, 0), (1, 60), (2, 60), (9, 0)])
def test_each_change_has_the_version_that_made_it(monkeypatch: pytest.MonkeyPatch, limit: int, page_s: int) -> None:
    monkeypatch.setattr(results, "PAGE_S", page_s)
    store = Store()
    store.add(
        "work", {}, {"d": {"f": b"1"}}, {"d": {"f": b"1"}, "other": b""}, {"d": {"f": b"22"}}, {"d": {"f": b"1"}},
        {"d": {"f": b"1"}}, {"d": b"a file"}, b"the root is a file", {"d": {"f": {"x": b"123", "y": {"z": b"45"}}}},
    )
    assert summary(store, "d/f", limit) == [
        (9, "added", 5), (7, "removed", None), (5, "changed", 1), (4, "changed", 2), (2, "added", 1),
    ]
    assert summary(store, "never", limit) == []


@pytest.mark.parametrize("versions", [20, 200])
def test_a_version_that_changes_something_else_costs_one_block(versions: int) -> None:
    def version(number: int) -> Tree:
        draft = b"second" if number >= versions // 2 else b"first"
        return {"log": b"%d" % number, "a": {"b": {"c": {"thesis.md": draft}}}}

    store, states, directories = Store(), 2, len("abc")
    store.add("work", *map(version, range(versions)))
    assert len(store.changes("work", "a/b/c/thesis.md")) == states
    assert len(store.loaded) == versions + states * directories


def test_the_size_of_a_directory_reads_what_its_states_share_once() -> None:
    store, shared = Store(), {f"d{number}": {"f": b"%02d" % number} for number in range(50)}
    store.add("work", *({"dir": {"shared": shared, "log": b"x" * number}} for number in range(20)))
    assert [change.size for change in store.changes("work", "dir")] == [50 * 2 + number for number in range(20)][::-1]
    reads_per_block = 2  # one for its type, and one for its entries; the second comes from the node's cache
    assert store.loaded.count(store.build(shared["d7"])[0]) == reads_per_block


def test_a_lost_directory_is_reported_and_is_no_removal() -> None:
    store = Store()
    store.add("work", {"d": {"f": b"1"}}, {"d": {"f": b"lost"}}, {"d": {"f": b"1", "g": b""}})
    store.lose({"f": b"lost"})
    assert summary(store, "d/f") == [(1, "added", 1)]
    assert store.unreadable.places == 1 and "work@1970-01-01T00:00:02Z" in store.unreadable.examples[0]
