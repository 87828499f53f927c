"""Takes the buffers of whole runs from a pool."""

from contextlib import closing, suppress
from unittest import mock

import pytest

from p2pfs import errors, green
from p2pfs.content import buffer_slots
from p2pfs.content.buffer_slots import Slots, read_local
from p2pfs.disks import buffers
from p2pfs.disks.buffers import BufferPool
from p2pfs.disks.set.disk_queue import DiskStalled
from tests.green.world import MIB


@pytest.mark.parametrize(("sizes", "views", "buffers"), [
    ([MIB] * 9, 8, 4), ([2 * MIB] * 5, 4, 4), ([MIB + 1, MIB - 1], 2, 2), ([1, 0, 4097] * 5, 15, 1), ([0], 1, 1),
    ([2 * MIB, 0], 2, 1),
])
def test_views_have_their_sizes_and_do_not_overlap(sizes: list[int], views: int, buffers: int) -> None:
    pool = BufferPool("test", 32 * MIB)
    with closing(Slots(pool, sizes)) as slots:
        for number, view in enumerate(slots.views):
            view[:] = bytes([number]) * len(view)
        assert [bytes(it) for it in slots.views] == [bytes([number]) * sizes[number] for number in range(views)]
        assert pool.in_use == buffers
    assert pool.in_use == 0


def test_a_small_share_gets_a_shorter_run() -> None:
    with closing(Slots(BufferPool("test", 4 * MIB).share_for("peer"), [MIB] * 8, wait_s=0)) as slots:
        assert len(slots.views) == 2


def test_runs_get_all_their_buffers_in_turn_and_single_ones_do_not_overtake() -> None:
    def take(name: str, count: int) -> None:
        views = pool.acquire_many(count, 30)
        order.append((name, len(views)))
        green.sleep(0)
        for view in views:
            pool.release(view)

    pool, order, group = BufferPool("test", 8 * MIB), [], green.Group("test")
    held = pool.acquire_many(3)
    for name, count in (("a", 4), ("b", 1), ("c", 4)):
        group.spawn(name, take, name, count)
    green.sleep(0)
    assert pool.try_acquire() is None
    for view in held:
        pool.release(view)
        green.sleep(0)
    assert group.join(30)
    assert (order, pool.in_use) == ([("a", 4), ("b", 1), ("c", 4)], 0)


@pytest.mark.parametrize("end", ["killed", "timeout"])
def test_a_run_that_gives_up_passes_on_what_it_has_collected(end: str) -> None:
    def wait_for_run() -> None:
        with pytest.raises(errors.Busy):
            pool.acquire_many(4, 0.01 if end == "timeout" else 30)

    pool, group = BufferPool("test", 8 * MIB), green.Group("test")
    with pool.buffer():
        run, small = group.spawn("run", wait_for_run), group.spawn("small", pool.acquire_many, 3, 30)
        green.sleep(0)
        if end == "killed":
            run.kill()
        assert len(small.get()) == 3
    assert (pool.in_use, group.error_count) == (3, 0)


@pytest.mark.parametrize("ending", [DiskStalled, green.GreenletExit])
def test_memory_that_a_disk_may_still_write_to_leaves_the_pool(ending: type[BaseException]) -> None:
    pool, local = BufferPool("test", 16 * MIB), mock.Mock(**{"read_many.side_effect": ending})
    share = pool.share_for("peer")
    with closing(Slots(share, [MIB] * 6)) as slots, suppress(green.GreenletExit):
        old = {it.obj for it in slots.views}
        assert [type(it) for it in read_local(local, [(b"block", slots.views[0])], [slots])] == [errors.Busy]
    assert not old & {it.obj for it in share.acquire_many(4, 0)}
    assert pool.in_use == 4


def test_a_run_makes_do_with_one_buffer_while_the_others_are_stuck(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(buffer_slots, "STUCK_S", 0.01)
    pool = BufferPool("test", 8 * MIB)
    with pool.buffer(), closing(Slots(pool, [MIB] * 8, wait_s=30)) as slots:
        assert (len(slots.views), pool.in_use) == (2, 2)


def test_the_wait_for_a_share_does_not_use_up_the_wait_for_the_pool(monkeypatch: pytest.MonkeyPatch) -> None:
    pool, group, clock = BufferPool("test", 8 * MIB), green.Group("test"), mock.Mock(**{"monotonic.return_value": 0.0})
    monkeypatch.setattr(buffers, "time", clock)
    share = pool.share_for("peer")
    own, others = share.acquire(), pool.acquire_many(3)
    run = group.spawn("run", share.acquire_many, 2, 0.5)
    green.sleep(0)
    clock.monotonic.return_value = 0.6
    share.release(own)
    green.sleep(0.001)
    pool.release(others.pop())
    assert len(run.get()) == 2
