"""Buffer pools grow with the number of disks, up to a limit."""

from p2pfs.node.transfer.blocks_in_flight import MAX_DISKS, SERVE_PER_DISK, read_window, scale_pools
from p2pfs.node.transfer.buffers import BufferPool


def test_pools_and_shares_in_use_grow_with_the_disks() -> None:
    pools = [BufferPool(name, 16 * 2**20) for name in ("own", "serve", "paced")]
    share, held = pools[1].share_for("peer"), []
    for disks, counted in ((0, 0), (1, 1), (1, 1), (0, 1), (100, MAX_DISKS)):
        scale_pools(disks, *pools)
        while (view := share.try_acquire()) is not None:
            held.append(view)
        assert len(held) == pools[1].in_use == (8 + counted * SERVE_PER_DISK) // 2
    assert read_window(12, 0) == 12 < read_window(12, 100) == read_window(12, MAX_DISKS)
