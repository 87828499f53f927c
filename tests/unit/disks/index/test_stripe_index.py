"""The index of stripes follows the maps of the live set, and starts again after a failure."""

from pathlib import Path

import pytest

from p2pfs.disks.index.stripe_index import ListedMap, StripeIndex, StripeIndexLost
from p2pfs.formats.ipld.multihash import SHA2_256, multihash, shard_of
from p2pfs.formats.redundancy import Redundancy
from p2pfs.formats.stripes.stripe import Stripe

A, B, C, D, E, OLD_MAP, NEW_MAP = (multihash(SHA2_256, bytes([number])) for number in range(7))
SHARED, ONLY_OLD = Stripe(Redundancy(2, 1), (A, B, C), (5, 6)), Stripe(Redundancy(2, 1), (D, A, E), (7, 5))


def test_a_stripe_stays_while_any_map_lists_it(tmp_path: Path) -> None:
    index = StripeIndex(tmp_path / "index")
    assert (index.containing(A), index.is_used) == ([], False)
    index.add_maps([ListedMap(OLD_MAP, [SHARED, ONLY_OLD], is_live=True)])
    index.add_maps([ListedMap(NEW_MAP, [SHARED], is_live=True)])
    index.add_maps([ListedMap(NEW_MAP, [SHARED], is_live=False)])
    assert index.occupied_shards() == {SHARED.shard, ONLY_OLD.shard}
    assert index.sync_maps(shard_of(OLD_MAP), {OLD_MAP: False}) == []
    assert index.take_changed_shards() == {SHARED.shard, ONLY_OLD.shard}
    assert index.containing(A) == [(SHARED, True), (ONLY_OLD, False)]
    index.sync_maps(shard_of(OLD_MAP), {})
    assert index.containing(A) == index.stripes(SHARED.shard) == [(SHARED, True)]
    assert index.striped_blocks(shard_of(D)) == set()
    assert index.sync_maps(shard_of(OLD_MAP), {OLD_MAP: True}) == [OLD_MAP]


@pytest.mark.parametrize("is_damaged", [False, True])
def test_the_file_of_an_earlier_process_is_not_read(tmp_path: Path, is_damaged: bool) -> None:
    StripeIndex(tmp_path / "index").add_maps([ListedMap(OLD_MAP, [ONLY_OLD], is_live=True)])
    if is_damaged:
        (tmp_path / "index").write_bytes(b"\xff" * 9000)
    index = StripeIndex(tmp_path / "index")
    index.add_maps([ListedMap(NEW_MAP, [SHARED], is_live=True)])
    assert index.containing(A) == [(SHARED, True)]


def test_without_a_writable_file_it_reports_the_loss_and_uses_memory(tmp_path: Path) -> None:
    index = StripeIndex(tmp_path / "missing" / "index")
    with pytest.raises(StripeIndexLost):
        index.add_maps([ListedMap(NEW_MAP, [SHARED], is_live=True)])
    index.add_maps([ListedMap(NEW_MAP, [SHARED], is_live=True)])
    assert (index.resets, index.containing(B)) == (1, [(SHARED, True)])


def test_a_stripe_is_new_exactly_once(tmp_path):
    index = StripeIndex(tmp_path / "index")
    index.add_maps([ListedMap(OLD_MAP, [SHARED, ONLY_OLD], is_live=False)], is_marked=False)
    assert not index.has_changes
    index.add_maps([ListedMap(OLD_MAP, [SHARED, ONLY_OLD], is_live=True)])
    index.touch({shard_of(A): None})
    assert index.take_shard(ONLY_OLD.shard, skips_covered=False) == ([(ONLY_OLD, True)], [])
    assert index.take_changed(9) == {(SHARED, True): True}
    index.add_maps([ListedMap(NEW_MAP, [SHARED], is_live=True)])
    index.touch({shard_of(D): {D}})
    assert index.take_changed(9) == {(SHARED, True): False, (ONLY_OLD, True): False}
