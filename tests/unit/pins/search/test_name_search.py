"""Tests what a search finds in names and their versions, and how many blocks it reads."""

from collections.abc import Iterator

import pytest
from hypothesis import given
from hypothesis import strategies as st

from p2pfs.formats.ipld import unixfs
from p2pfs.pins.search import results, tree_search
from p2pfs.pins.search.path_pattern import PathPattern
from p2pfs.pins.search.verbs import MAX_DEPTH
from tests.unit.formats.ipld.dags import node
from tests.unit.pins.search.trees import Store, Tree

SUBTREES: list[Tree] = [b"1", {}, {"a": b"1"}, {"a": b"1", "b": {"a": b"22"}}, {"a": b"22", "b": {"a": b"22"}}]
"""They are few, so that versions often share them, at the same path or at another."""
TREES = st.fixed_dictionaries({"a": st.sampled_from(SUBTREES), "b": st.sampled_from(SUBTREES)}) | st.just(b"a file")


def paths_in(path: str, tree: Tree) -> Iterator[tuple[str, Tree]]:
    yield path, tree
    for name, child in sorted(tree.items()) if isinstance(tree, dict) else ():
        yield from paths_in(f"{path}/{name}", child)


@pytest.mark.trouble
@given(
    st.dictionaries(st.sampled_from(["a", "x", "y"]), st.lists(TREES, min_size=1, max_size=4), min_size=1),
    st.sampled_from(["a", "*", "b/*", "a/", "/x/**/b"]),
)
def test_it_finds_what_a_plain_walk_finds_however_it_is_paged(names: dict[str, list[Tree]], text: str) -> None:
    store, pattern, expected = Store(), PathPattern(text), []
    for name, trees in sorted(names.items()):
        store.add(name, *trees)
        newer: dict[str, Tree] = {}
        for created, tree in reversed(list(enumerate(trees, 1))):
            for path, content in paths_in(name, tree):
                if pattern.matches(path, isinstance(content, dict)) and newer.get(path) != content:
                    expected.append((path, created, created == len(trees)))
            newer = dict(paths_in(name, tree))
    for limit, page_s, remembered in ((0, 60, 1000), (0, 60, 2), (1, 60, 1000), (3, 60, 1000), (9, 0, 1000)):
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(results, "PAGE_S", page_s)
            patch.setattr(tree_search, "MAX_REMEMBERED", remembered)
            assert [(match.path, match.created, match.is_current) for match in store.find(text, limit)] == expected


@pytest.mark.parametrize("limit", [0, 1])
def test_a_folder_of_names_is_found_once(limit: int) -> None:
    store = Store()
    for name in ("nlp-old", "nlp/a", "nlp/b", "nlp/nlp/c", "nlp0"):
        store.add(name, b"")
    assert [(match.path, match.type) for match in store.find("nlp", limit)] == [
        ("nlp-old", "file"), ("nlp", "folder"), ("nlp/nlp", "folder"), ("nlp0", "file"),
    ]


@pytest.mark.parametrize("versions", [5, 50])
def test_a_subtree_that_versions_and_names_share_is_read_once(versions: int) -> None:
    store, shared = Store(), {f"d{number}": {f"{number}.md": b"", "other": b""} for number in range(30)}
    store.add("work", *({"shared": shared, "log": b"%d" % number} for number in range(versions)))
    store.add("copy", {"moved": shared})
    assert len(store.find("17.md")) == len(store.names)
    below_roots = [cid for cid in store.loaded if all(pin.cid != cid for pins in store.names.values() for pin in pins)]
    assert len(below_roots) == len(set(below_roots)) == 1 + len(shared)
    assert len(store.loaded) - len(below_roots) <= 2 * versions  # a root is read again to compare the next with it


def test_a_large_directory_is_read_by_its_shards() -> None:
    store, files = Store(), {f"file{number}": b"" for number in range(1000)}
    store.add("work", {"big": files}, {"big": files | {"file7": b"new"}})
    blocks = len(store.data)
    assert store.find("absent") == [] and len(set(store.loaded)) == blocks
    assert len(store.loaded) <= blocks + 1  # the newer root, once more
    whole = store.find("file7", inner="big")
    assert len(whole) == 1 + 10 + 100 + 1 and whole[-1].ref == f"{store.names['work'][1].cid}/big/file7"
    assert store.find("file7", limit=40, inner="big") == whole


def test_a_lost_directory_hides_nothing_else() -> None:
    store = Store()
    store.add("lost", {"gone.md": b""})
    store.add("work", {"a": {"gone.md": b""}, "b": {"kept.md": b""}})
    store.lose({"gone.md": b""})
    assert [match.path for match in store.find("*.md")] == ["work/b/kept.md"]
    assert [example.partition(":")[0] for example in store.unreadable.examples] == ["'lost'", "'work/a'"]


def test_hostile_trees_end() -> None:
    store = Store()
    doubling = deep = store.build({"leaf": b""})[0]
    for _ in range(100):
        doubling = store.put(node([(doubling, b"l", 0), (doubling, b"r", 0)], unixfs.DIRECTORY_DATA))
    for _ in range(MAX_DEPTH + 5):
        deep = store.put(node([(deep, b"d", 0)], unixfs.DIRECTORY_DATA))
    store.pin("doubling", doubling)
    store.pin("deep", deep)
    assert store.find("absent") == [] and store.unreadable.places == 1
    assert "too deep" in store.unreadable.examples[0]


def test_a_search_that_finds_nothing_still_answers(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(results, "FLUSH_INTERVAL_S", 0)
    parts: list[bytes] = []
    results.Results(parts.append, lambda cid: b"", limit=0).load(Store().build({})[0])
    assert parts == [b""]
