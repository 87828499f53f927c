"""Tests the comparison of a directory with its previous version: what is sent, what is fetched, and the memory."""

import contextlib
import math
import os
import random
import tracemalloc

import pytest

from p2pfs.client.upload import compare
from p2pfs.client.upload.plan import Plan, Way
from p2pfs.client.upload.send_plan import PlanSender
from p2pfs.formats.ipld import dag, directory, hamt, unixfs, varint
from p2pfs.formats.ipld.balanced import DagLink
from p2pfs.formats.ipld.directory import DirEntry, build_directory
from p2pfs.formats.ipld.import_profile import Profile
from p2pfs.local.compute_cid import FileHasher
from p2pfs.local.file_selection import FileSelection
from p2pfs.local.tree_walk import Event
from tests.unit.formats.ipld.dags import BlockDict, node, raw

INFO = os.stat(__file__)


class World:
    """A node that has every file and only the given directory blocks, and a local directory that is on no disk."""

    def __init__(self, monkeypatch):
        self.store, self.records = BlockDict(), []
        monkeypatch.setattr(compare, "loader", lambda *_: self.store.load)
        monkeypatch.setattr(compare, "fetch_batch", lambda *_: {})
        monkeypatch.setattr(compare.chunks, "missing", lambda _, __, cids, ___: {it for it in cids if not it.is_leaf})

    def add(self, files):
        link, blocks = build_directory((DirEntry(name, raw(data).cid, 1) for name, data in files.items()), Profile())
        for block in blocks:
            self.store.put(block)
        return link.cid

    def link(self, path, info):
        """Stands in for `KnownFiles`."""
        return DagLink(raw(self._data).cid, 1, 1)

    def buffer_record(self, *record, body=None):
        """Stands in for `StoreStream`."""
        self.records.append((*record, body))

    def send(self, files, previous):
        def events():
            yield Event("enter", b"d", b"d", info=INFO)
            for name, self._data in files.items():
                yield Event("file", name, b"d/" + name, 1, info=INFO)
            yield Event("leave", b"d", b"d")

        self.records.clear()
        self.store.loaded.clear()
        selection = FileSelection()
        with FileHasher(Profile()) as hasher, contextlib.closing(Plan(hasher, self, selection, math.inf)) as plan:
            plan.scan(events(), lambda _: None)
            plan.start_over(Way.UNDECIDED, previous)
            compare.Comparison(None, None, plan, False).decide_entries()
            PlanSender(self, plan, selection).send()

    def check(self, files):
        """Follow the records as a node does, and compare the result. Return the names that were not kept."""
        named, kept = [it[1:3] for it in self.records if it[0] == "SAME"], []
        for _, cid, body in (it for it in self.records if it[0] == "ENTRIES"):
            assert len(body) <= compare.MAX_MESSAGE
            omitted = set(body.split(b"/"))
            kept += [it[:2] for it in dag.entries(self.store.load, cid) if it.name not in omitted]
        assert sorted(named + kept) == sorted((name, raw(data).cid) for name, data in files.items())
        return {name for name, _ in named}

    def shard(self, links, fanout=256):
        return self.store.put(node(links, b"\x08\x05\x12\x01\x01\x28\x22\x30" + varint.encode(fanout)))

    def trie(self, files, fanout, depth=0):
        shape, buckets = hamt.parse_params(unixfs.UnixFs(5, b"", None, [], 0x22, fanout)), {}
        for name, data in files.items():
            buckets.setdefault(hamt.prefix_at(hamt.name_hash(name), depth, shape), {})[name] = data
        return self.shard([
            (self.trie(it, fanout, depth + 1), at, 1) if len(it) > 1 else (raw(*it.values()).cid, at + min(it), 1)
            for at, it in sorted(buckets.items())
        ], fanout)


@pytest.fixture
def world(monkeypatch):
    return World(monkeypatch)


@pytest.fixture
def early_shards(monkeypatch):
    """Directories of over about 20 entries are sharded."""
    monkeypatch.setattr(directory, "HAMT_THRESHOLD_BYTES", 1000)
    monkeypatch.setattr(directory, "_ENTRIES_PER_TRY", 8)


def numbered(count):
    return {b"file-%d" % number: b"old" for number in range(count)}


@pytest.mark.trouble
def test_memory_and_fetches_do_not_grow_with_a_directory(world, early_shards):
    peaks = []
    for count in (2000, 8000):
        previous = world.add(files := numbered(count))
        files |= dict.fromkeys([b"file-1", b"file-2", b"new"], b"new")
        tracemalloc.start()
        try:
            world.send(files, previous)
            peaks.append(tracemalloc.get_traced_memory()[1])
        finally:
            tracemalloc.stop()
        assert len(world.store.loaded) <= 10 and len(world.check(files)) == 3
    assert peaks[1] - peaks[0] < 10 * 6000


@pytest.mark.parametrize("seed", range(30))
def test_exactly_the_unchanged_entries_are_kept(world, early_shards, seed):
    rng = random.Random(seed)
    old, new = numbered(rng.choice([0, 10, 30, 1000])), numbered(rng.choice([1, 10, 30, 990, 1000]))
    for name in rng.sample(sorted(new), min(len(new), rng.choice([1, 5, 300]))):
        new[rng.choice([name, name + b"~"])] = new.pop(name) + b"!"
    world.send(new, world.add(old))
    assert world.check(new) == {name for name in new if new[name] != old.get(name)}


@pytest.mark.parametrize("fanout", [8, 16, 64, 1024])
def test_entries_are_kept_of_a_base_with_another_fanout(world, early_shards, fanout):
    previous = world.trie(files := numbered(500), fanout)
    del files[b"file-7"]
    world.send(files := files | {b"file-8": b"new"}, previous)
    assert world.check(files) == {b"file-8"}


@pytest.mark.parametrize(("count", "max_bytes", "max_named"), [(3000, 500, 0), (3000, 20, 2000), (15, 20, 12)])
def test_omitted_names_that_fit_no_record_are_split_by_shard(
    world, early_shards, monkeypatch, count, max_bytes, max_named
):
    monkeypatch.setattr(compare, "MAX_MESSAGE", max_bytes)
    previous = world.add(files := numbered(count))
    for name in list(files)[::5]:
        del files[name]
    world.send(files, previous)
    assert len(world.check(files)) <= max_named


@pytest.mark.parametrize("fault", ["entry twice", "shard twice", "shard lifted", "bucket twice", "missing", "no shard"])
def test_a_malformed_sharded_base_is_done_without(world, early_shards, fault):
    root = world.add(files := numbered(3000))
    links = [(dag.branch.child(root, cid), *rest) for cid, *rest in dag.branch.links_of(root, world.store.block(root))]
    first, (_, label, _) = links[0][0], links[-1]
    if fault == "entry twice":
        links[-1] = raw(b"other").cid, label + next(dag.entries(world.store.load, first)).name, 1
    elif fault == "shard twice":
        links[-1] = first, label, 1
    elif fault == "shard lifted":
        below = ((it, dag.branch.links_of(it[0], world.store.block(it[0]))[0]) for it in links)
        link, (cid, _, _) = next(it for it in below if len(it[1][1]) == 2)
        links[links.index(link)] = dag.branch.child(root, cid), *link[1:]
    elif fault == "bucket twice":
        links[1] = links[0]
    else:
        block = node([], unixfs.DIRECTORY_DATA)
        links[-1] = block.cid if fault == "missing" else world.store.put(block), label, 1
    world.send(files, world.shard(links))
    world.check(files)


@pytest.mark.parametrize("names", [[b"a", b"a"], [b"a", b""], [b"a", b"a/b"]])
def test_a_base_with_unusable_names_is_done_without(world, names):
    previous = world.store.put(node([(raw(b"old").cid, name, 1) for name in names], unixfs.DIRECTORY_DATA))
    world.send(files := {b"a": b"old", b"new": b"new"}, previous)
    assert world.check(files) == set(files)


def test_a_base_that_repeats_an_empty_shard_is_not_expanded(world):
    cid = world.shard([])
    for _ in range(7):
        cid = world.shard([(cid, b"%02X" % bucket, 1) for bucket in range(256)])
    world.send(files := numbered(3), cid)
    assert len(world.store.loaded) <= 8 and world.check(files) == set(files)
