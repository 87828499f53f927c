"""Asking for the order of packs only saves time, so a member that does not answer must not cost any."""

from unittest.mock import Mock

import pytest

from p2pfs import errors
from p2pfs.disks.index.live_block import LiveBlock
from p2pfs.formats.ipld.cid import CID
from p2pfs.formats.ipld.multihash import SHA2_256, multihash
from p2pfs.repair.resync_order import MIN_MISSING, PAUSE_BATCHES, ResyncOrder
from p2pfs.repair.resync_queue import ResyncQueue


@pytest.mark.parametrize(("is_avoided", "calls"), [(False, 1), (True, 0)])
def test_a_member_that_hangs_is_not_asked_again(is_avoided: bool, calls: int) -> None:
    peer, queue = Mock(is_avoided=is_avoided), ResyncQueue()
    peer.blocks_behind.side_effect = errors.Unreachable("timed out")
    queue.add(LiveBlock(multihash(SHA2_256, b"%d" % it), 2, 10, False) for it in range(MIN_MISSING))
    order = ResyncOrder(Mock(owner_peers=lambda *_: [peer]), lambda blocks: [])
    for _ in range(3 * PAUSE_BATCHES):
        order.arrange(queue)
    assert peer.blocks_behind.call_count == calls


def test_a_listed_cid_without_a_shard_is_not_looked_up() -> None:
    peer, queue = Mock(is_avoided=False), ResyncQueue()
    peer.blocks_behind.return_value = [CID.parse("bafkqaaa")]
    queue.add(LiveBlock(multihash(SHA2_256, b"%d" % it), 2, 10, False) for it in range(MIN_MISSING))
    ResyncOrder(Mock(owner_peers=lambda *_: [peer]), missing_among := Mock(return_value=[])).arrange(queue)
    missing_among.assert_called_once_with([])
