"""Buffer pools grow with the number of disks, up to a limit."""

import pytest

from p2pfs.config import load, machine
from p2pfs.content.blocks_in_flight import MAX_DISKS, SERVE_PER_DISK, busy_disks, read_window, scale_pools
from p2pfs.disks.buffers import BufferPool
from p2pfs.repair.repair_pace import RepairPace


def test_pools_and_shares_in_use_grow_with_the_disks() -> None:
    pools = [BufferPool(name, 16 * 2**20) for name in ("own", "serve", "paced")]
    share, held = pools[1].share_for("peer"), []
    for disks, counted in ((0, 0), (1, 1), (1, 1), (0, 1), (100, MAX_DISKS)):
        scale_pools(disks, *pools)
        while (view := share.try_acquire()) is not None:
            held.append(view)
        assert len(held) == pools[1].in_use == (8 + counted * SERVE_PER_DISK) // 2
    assert read_window(12, 0) == 12 < read_window(12, 100) == read_window(12, MAX_DISKS)


@pytest.mark.parametrize(("memory_mib", "buffers_mib", "disks", "busy", "repairs"), [
    (256, 64, 4, 0, 3), (512, 64, 4, 0, 3), (950, 64, 4, 1, 27), (1900, 64, 4, 4, 48), (1900, 512, 4, 0, 3),
    (3800, 64, 8, 8, 48), (3800, 64, 1, 1, 48), (3800, 64, 0, 0, 3),
])
def test_a_small_machine_keeps_fewer_blocks_in_flight(
    monkeypatch: pytest.MonkeyPatch, memory_mib: int, buffers_mib: int, disks: int, busy: int, repairs: int
) -> None:
    monkeypatch.setattr(machine, "memory_bytes", lambda: memory_mib << 20)
    paths = ",".join(f"/mnt/{it}" for it in range(disks))
    config = load(None, [f"node.buffers={buffers_mib}MiB", f"storage.disks={paths}"], {})
    assert (busy_disks(config), RepairPace(lambda: config, bool).workers) == (busy, repairs)
