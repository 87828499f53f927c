"""Tests building directories: names, order, the HAMT threshold and symbolic links."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from p2pfs import errors
from p2pfs.formats.ipld import dag, directory
from p2pfs.formats.ipld.directory import DirEntry, build_directory, build_symlink, check_name
from p2pfs.formats.ipld.import_profile import HAMT_THRESHOLD_BYTES, Profile
from tests.unit.formats.ipld.dags import BlockDict, raw

LEAF = raw(b"x").cid
names = st.text(min_size=1, max_size=60).map(lambda text: text.encode("utf-8", "replace")).filter(
    lambda name: b"/" not in name and b"\0" not in name and name not in (b".", b"..")
)


@pytest.mark.trouble
@given(st.dictionaries(names, st.integers(0, 2**60), max_size=20), st.randoms())
def test_entries_come_back_sorted_whatever_their_order(sizes: dict[bytes, int], random) -> None:  # type: ignore[no-untyped-def]
    entries = [DirEntry(name, LEAF, size) for name, size in sizes.items()]
    random.shuffle(entries)
    link, blocks = build_directory(entries, Profile())
    store = BlockDict(blocks)
    assert list(dag.entries(store.load, link.cid)) == sorted(entries)
    assert link.size == 0
    assert link.tsize == len(store.block(link.cid)) + sum(sizes.values())
    for name in sizes:
        assert dag.resolve(store.load, link.cid, [name]) == LEAF


@pytest.mark.parametrize(("name", "why"), [
    (b"", "empty"), (b".", "reserved"), (b"..", "reserved"), (b"a/b", "slash"), (b"a\0b", "NUL"), (b"/", "slash"),
    (b"caf\xe9", "UTF-8"), ("é".encode() * 128, "256 bytes"), (b"\xed\xa0\x80", "UTF-8"),
])
def test_invalid_names_are_rejected(name: bytes, why: str) -> None:
    with pytest.raises(errors.UsageError, match=why):
        check_name(name)
    with pytest.raises(errors.UsageError, match=why):
        build_directory([DirEntry(b"good", LEAF, 1), DirEntry(name, LEAF, 1)], Profile())


def test_a_name_of_255_bytes_is_taken() -> None:
    check_name(b"n" * 255)


def test_a_name_that_comes_twice_is_refused_by_name() -> None:
    with pytest.raises(errors.UsageError, match="twin"):
        build_directory([DirEntry(b"twin", LEAF, 1), DirEntry(b"a", LEAF, 1), DirEntry(b"twin", LEAF, 2)], Profile())


@pytest.mark.parametrize("counts_block_bytes", [True, False])
def test_a_directory_is_sharded_only_beyond_the_threshold(counts_block_bytes: bool) -> None:
    made = Profile(counts_block_bytes=counts_block_bytes)
    # Each name has 45 bytes of overhead in a block; the old estimate counts only the CID's 36.
    each = (45 if counts_block_bytes else 36) + 100
    count, rest = divmod(HAMT_THRESHOLD_BYTES - (4 if counts_block_bytes else 0), each)
    rest -= counts_block_bytes  # The last name has over 127 bytes, so its length takes two bytes.
    entries = [DirEntry(b"%0100d" % index, LEAF, 1) for index in range(count - 1)]
    at = [*entries, DirEntry(b"n" * (100 + rest), LEAF, 1)]
    over = [*entries, DirEntry(b"n" * (101 + rest), LEAF, 1)]
    assert len(list(build_directory(at, made)[1])) == 1
    assert len(list(build_directory(over, made)[1])) > 1


@pytest.mark.parametrize("count", [0, 3, 4, 8, 30])
def test_the_link_does_not_depend_on_the_read_ahead(monkeypatch: pytest.MonkeyPatch, count: int) -> None:
    monkeypatch.setattr(directory, "HAMT_THRESHOLD_BYTES", 1000)
    entries = [DirEntry(b"%d" % index, LEAF, 1) for index in range(count)]
    link, _ = build_directory(entries, Profile())
    monkeypatch.setattr(directory, "_ENTRIES_PER_TRY", 4)
    assert build_directory(entries, Profile())[0] == link


def test_symbolic_links_keep_their_target() -> None:
    link, block = build_symlink(b"../a\xff b", Profile())
    assert dag.kind(link.cid, block.data) == "symlink"
    assert dag.symlink_target(link.cid, block.data) == b"../a\xff b"
    assert (link.size, link.tsize) == (0, len(block.data))


@pytest.mark.parametrize("target", [b"", b"a\0b", b"x" * 4097])
def test_invalid_symlink_targets_are_rejected(target: bytes) -> None:
    with pytest.raises(errors.UsageError):
        build_symlink(target, Profile())
