"""Tests that pages of names and of stored directories are complete, and that their cost is bounded."""

from bisect import bisect_left
from itertools import islice

import pytest
from hypothesis import given
from hypothesis import strategies as st

from p2pfs.buckets.folder_scan import MAX_BATCH, MAX_WORK
from p2pfs.formats.ipld import dag
from p2pfs.formats.ipld.cid import CID, RAW
from p2pfs.formats.ipld.dag import entries_from
from p2pfs.formats.ipld.directory import DirEntry, build_directory
from p2pfs.formats.ipld.import_profile import profile
from p2pfs.formats.ipld.multihash import SHA2_256, multihash
from p2pfs.pins.browse import scan_folder
from p2pfs.pins.gateway_verbs import BrowsedName, Scan


class Names:
    """Sorted names that count how many were read."""

    def __init__(self, names: list[str]) -> None:
        self.names, self.read = sorted(names), 0

    def page(self, scan: Scan) -> tuple[list[str], str | None]:
        entries, start = scan_folder(scan, self._from, lambda name: BrowsedName(name, 1))
        return [entry.key for entry in entries], start

    def all_pages(self, scan: Scan) -> list[str]:
        keys, start = self.page(scan)
        return keys if start is None else keys + self.all_pages(scan._replace(start=start))

    def _from(self, start: str, count: int) -> list[str]:
        first = bisect_left(self.names, start)
        self.read += len(batch := self.names[first : first + count])
        return batch


@given(st.lists(st.text("a/.0\0", min_size=1, max_size=5), max_size=60), st.sampled_from(["", "a/", "/"]),
       st.integers(1, 5))
def test_pages_list_each_file_and_subfolder_once(names: list[str], folder: str, limit: int) -> None:
    inside = {name for name in names if name.startswith(folder)}
    children = {folder + "".join(name[len(folder) :].partition("/")[:2]) for name in inside}
    assert Names(names).all_pages(Scan(folder, limit)) == sorted(children)
    assert Names(names).all_pages(Scan(folder, limit, is_recursive=True)) == sorted(inside)


@pytest.mark.trouble
def test_work_does_not_grow_with_the_names() -> None:
    names = Names([f"{number % 3}/{number:06}" for number in range(90_000)])
    assert names.page(Scan("", 100)) == (["0/", "1/", "2/"], None) and names.read < 100
    search = Scan("", 100, search="089999", is_recursive=True)
    assert names.page(search)[0] == [] and names.read < MAX_WORK + MAX_BATCH
    assert names.all_pages(search) == ["2/089999"]


def test_a_sharded_directory_resumes_without_reading_earlier_shards() -> None:
    leaf = CID(RAW, multihash(SHA2_256, b""))
    link, built = build_directory((DirEntry(b"%060d" % number, leaf, 0) for number in range(4000)), profile())
    blocks, loaded = {block.cid: block.data for block in built}, []

    def load(cid: CID) -> bytes:
        loaded.append(cid)
        return blocks[cid]

    everything = list(dag.entries(load, link.cid))
    assert len(blocks) > 256 and list(entries_from(load, link.cid, b"")) == everything
    for index in range(0, 4000, 97):
        loaded.clear()
        assert list(islice(entries_from(load, link.cid, everything[index].name), 5)) == everything[index : index + 5]
        assert len(loaded) < 10
