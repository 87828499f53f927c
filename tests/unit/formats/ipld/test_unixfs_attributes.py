"""Modes and times in UnixFS. The CIDs are those of Kubo's own tests (test/sharness/t0047-add-mode-mtime.sh)."""

from typing import Any

import pytest

from p2pfs.formats.ipld import dag
from p2pfs.formats.ipld.balanced import BalancedLayout, Block, DagLink, small_file
from p2pfs.formats.ipld.directory import DirEntry, build_directory, build_symlink
from p2pfs.formats.ipld.import_profile import Profile
from p2pfs.formats.ipld.multihash import SHA2_256
from p2pfs.formats.ipld.unixfs import encode_attributes
from tests.unit.formats.ipld.dags import BlockDict, raw

BEGIN_S = 1655158632
TREE = {
    "QmRCG3Pprg4jbhfYBzVzfJVyneFHnBquPGXwvXU3jSuf5j", "QmReHCn4BSJJdtd6Le8Hd8Puai6TmgpPCYb13wyM7FD9AD",
    "QmSioyvQuXetxg7uo8FswGn9XKKEsisDq1HTMzGyWbw2R6", "QmTMoVgJKhPrz9DfkvT132mxyBXNae5azXQ42WbM9abdSE",
    "QmVzXqpuQGCAgRwEbGuE9xe8Fidi1HEXaPKsQEFEbPJW9j", "QmW6Nqy2nziduAp3UGx2a52gtSUsYzhVcZMuPdxBRnwCyP",
    "QmeQwX5qAX18fcPDxDdkfM6ttuFCZetF5hgeUa6ov8D5oc", "QmefofUNwC2U3Xp87rB1x8Aws6AdsDuoXR7B9u2RkEZ4dQ",
    "Qmeu24TFarJwLzJgMTDYDJTr4BMGnzafoSnfxov1513abW", "Qmf82bbFg2e8HmcqiewutVVw5NoMpiXZD57LpLdC1poBuH",
}


def cid_v0(link: DagLink) -> str:
    return str(link.cid._replace(version=0))


def test_a_file_has_the_cid_that_kubo_gives() -> None:
    link, _ = small_file(b"", encode_attributes(0o100640, (1604320482, 0)), SHA2_256)
    assert cid_v0(link) == "QmYkvboLsvLFcSYmqVJRxvBdYRQLroLv9kELf3LRiCqBri"
    link, _ = small_file(b"", encode_attributes(0o764, (1603539720, 54321)), SHA2_256)
    assert cid_v0(link) == "QmUkxrtBA8tPjwCYz1HrsoRfDz6NgKut3asVeHVQNH4C8L"


def test_a_tree_has_the_cids_that_kubo_gives() -> None:
    seen = set()

    def entry(name: bytes, link: DagLink) -> DirEntry:
        seen.add(cid_v0(link))
        return DirEntry(name, link.cid._replace(version=0), link.tsize)

    def file(name: bytes, later_s: int) -> DirEntry:
        return entry(name, small_file(b"", encode_attributes(0o644, (BEGIN_S + later_s, 0)), SHA2_256)[0])

    def folder(name: bytes, later_s: int, *entries: DirEntry, mode: int = 0o755) -> DirEntry:
        return entry(name, build_directory(entries, Profile(), encode_attributes(mode, (BEGIN_S + later_s, 0)))[0])

    link = entry(b"link1", build_symlink(b"../sub2/file3", Profile(), encode_attributes(None, (BEGIN_S + 20, 0)))[0])
    sub1 = folder(b"sub1", 40, folder(b"sub2", 30, file(b"file3", 10)), link)
    folder(
        b"", 0, folder(b"dir1", 90), folder(b"dir2", 50, sub1), folder(b"dir3", 70, file(b"file2", 60)),
        file(b"file1", 80), mode=0o700,
    )
    assert seen == TREE


@pytest.mark.parametrize(("mode", "mtime"), [(0, (0, 0)), (0o7777, (-1, 999_999_999)), (None, (1 << 40, 1))])
def test_attributes_round_trip(mode: int | None, mtime: tuple[int, int]) -> None:
    for build in (build_directory, build_symlink):
        what: Any = [] if build is build_directory else b"target"
        link, made = build(what, Profile(), encode_attributes(mode, mtime))
        block = made if isinstance(made, Block) else next(made)
        found = described(link.cid, block.data)
        assert (found.get("mode"), found["mtime"]) == (mode, [*mtime])


def test_attributes_do_not_change_leaves() -> None:
    profile, blocks = Profile(max_links=2).with_chunk(8), BlockDict()
    leaves = [blocks.put(raw(bytes([number]) * 8)) for number in range(5)]
    layout = BalancedLayout(profile, encode_attributes(0o600, (1, 2)))
    done = [block for leaf in leaves for block in layout.add(DagLink(leaf, 8, 8))]
    root, rest = layout.finish()
    for block in (*done, *rest):
        blocks.put(block)
    assert [span.cid for span in dag.spans(blocks.load, root.cid, 0, 40)] == leaves
    *others, found = [described(block.cid, block.data) for block in (*done, *rest)]
    assert found == {"type": "file", "size": 40, "mode": 0o600, "mtime": [1, 2]}
    assert not any("mode" in other for other in others)


def test_hamt_keeps_attributes_in_root() -> None:
    entries = [DirEntry(b"%0200d" % number, raw(b"").cid, 0) for number in range(2000)]
    plain, _ = build_directory(entries, Profile())
    link, made = build_directory(entries, Profile(), encode_attributes(0o755, (1, 2)))
    *others, found = [described(block.cid, block.data) for block in made]
    assert found == {"type": "directory", "size": None, "mode": 0o755, "mtime": [1, 2]}
    assert len(others) > 1 and not any("mode" in other for other in others)
    assert link.cid != plain.cid


def described(cid, block):
    return {name: it for name, it in dag.describe(cid, block)._asdict().items() if it is not None or name == "size"}
