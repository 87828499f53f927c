"""Tests the comparison of sharded directories."""

import pytest

from p2pfs import errors
from p2pfs.formats.ipld import unixfs
from p2pfs.formats.ipld.cid import CID
from p2pfs.formats.ipld.tree_diff import TreeDiff
from tests.unit.formats.ipld.dags import BlockDict, node, raw, sharded_directory


def sharded(store: BlockDict, files: dict[bytes, bytes]) -> CID:
    root, blocks = sharded_directory([(raw(data).cid.encode(), name, len(data)) for name, data in files.items()])
    for block in blocks:
        store.put(block)
    return root.cid


def test_equal_shards_are_not_loaded() -> None:
    store, loaded = BlockDict(), set()
    files = {b"%d" % number: b"old" for number in range(5000)}
    old = sharded(store, files)
    del files[b"2"]
    new = sharded(store, files | {b"1": b"new", b"x": b"new"})

    def load(cid: CID) -> bytes:
        loaded.add(cid)
        return store.load(cid)

    changes = [(it.change, it.path) for it in TreeDiff(load).changes(old, new)]
    assert changes == [("changed", "1"), ("removed", "2"), ("added", "x")]
    assert len(loaded) <= 14  # of over 400


def test_a_repeated_shard_is_rejected() -> None:
    store = BlockDict()
    child = store.put(node([], unixfs.encode_shard(0)))
    root = store.put(node([(child, b"00", 0), (child, b"01", 0)], unixfs.encode_shard(3)))
    with pytest.raises(errors.Malformed):
        list(TreeDiff(store.load).changes(sharded(store, {b"a": b"a"}), root))
