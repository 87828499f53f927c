"""The resync queue counts missing blocks correctly, hands each out once, and defers those that failed."""

from collections.abc import Iterator

import pytest
from hypothesis import given
from hypothesis import strategies as st

from p2pfs.disks.index.live_block import LiveBlock
from p2pfs.formats.ipld.multihash import SHA2_256, multihash, shard_of
from p2pfs.formats.placement import SHARDS
from p2pfs.repair import resync_queue
from p2pfs.repair.resync_queue import ZERO_AMOUNT, Amount, ResyncQueue


def live(number: int, size: int = 10) -> LiveBlock:
    return LiveBlock(multihash(SHA2_256, b"%d" % number), 2, size, False)


def test_block_is_taken_once_and_missing_until_done() -> None:
    queue = ResyncQueue()
    queue.add([live(1), live(2), live(1)])
    assert queue.missing == Amount(2, 20)
    first, second = queue.take(), queue.take()
    assert {first, second} == {live(1), live(2)}
    assert queue.take() is None
    assert not queue.is_idle, "both are being fetched"
    assert first
    assert second
    queue.done(first)
    queue.set_aside(second, "failed")
    assert queue.is_idle
    assert queue.missing == Amount(1, 10)
    assert queue.displaced == ZERO_AMOUNT
    assert queue.is_missing_in(shard_of(second.block))
    assert not queue.is_missing_in(shard_of(first.block))


def test_failed_block_is_retried_after_next_comparison() -> None:
    queue = ResyncQueue()
    queue.add([live(1)])
    queue.set_aside(queue.take() or live(0), "failed")
    queue.add([live(1)])
    assert queue.take() is None
    queue.replace(shard_of(live(1).block), [live(1)])
    assert queue.take() == live(1)
    assert queue.missing == Amount(1, 10)


def test_displaced_block_leaves_no_work_in_its_partition() -> None:
    queue = ResyncQueue()
    part = shard_of(live(1).block)
    queue.add([live(1)])
    queue.set_aside(queue.take() or live(0), "displaced")
    assert (queue.missing, queue.displaced) == (Amount(1, 10), Amount(1, 10))
    assert not queue.is_missing_in(part)
    queue.replace(part, [live(1)])
    assert (queue.missing, queue.displaced) == (Amount(1, 10), ZERO_AMOUNT)
    assert queue.is_missing_in(part)


def test_in_flight_block_is_not_requeued() -> None:
    queue = ResyncQueue()
    queue.add([live(1)])
    taken = queue.take()
    assert taken
    queue.replace(shard_of(taken.block), [live(1)])
    assert queue.take() is None
    queue.done(taken)
    assert queue.missing == ZERO_AMOUNT


def test_untracked_overflow_is_counted(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(resync_queue, "MAX_TRACKED_BLOCKS", 3)
    queue = ResyncQueue()
    lives = [live(number) for number in range(10)]
    queue.add(lives)
    assert queue.missing == Amount(10, 100)
    handed = 0
    while taken := queue.take():
        queue.done(taken)
        handed += 1
    assert handed == 3
    assert queue.missing == Amount(7, 70)
    assert any(queue.is_missing_in(part) for part in range(SHARDS))
    for part in range(SHARDS):
        queue.replace(part, [item for item in lives[3:] if shard_of(item.block) == part])
    assert queue.missing == Amount(7, 70)
    assert queue.take()


def in_part(part: int, number: int = 0) -> LiveBlock:
    return LiveBlock(b"\x12\x20" + (part << 244 | number).to_bytes(32, "big"), 2, 10, False)


def compare(queue: ResyncQueue, missing: list[LiveBlock]) -> None:
    """Update the queue as a comparison of all partitions does."""
    by_part: dict[int, list[LiveBlock]] = {}
    for item in missing:
        by_part.setdefault(shard_of(item.block), []).append(LiveBlock(*item))
    for part in queue.rotate(range(SHARDS)):
        queue.replace(part, by_part.get(part, []))
    assert queue.missing == Amount(len(missing), 10 * len(missing))
    assert queue.displaced == ZERO_AMOUNT


def failed_attempts(queue: ResyncQueue, reason: str, limit: int) -> Iterator[LiveBlock]:
    """Yield the blocks that are tried without success between two comparisons."""
    for _ in range(limit):
        taken = queue.take()
        if taken is None:
            break
        queue.set_aside(taken, reason)
        yield taken


@pytest.mark.trouble
@pytest.mark.parametrize("why", ["failed", "displaced"])
@pytest.mark.parametrize("most", [1, 2, 100])
@pytest.mark.parametrize("parts", [[0, 1, 2, 3], [0, 1, 2, 3, 4, 5, 6], [0] * 10, [0, 9, 9, 9, 9, 9], [*range(11)] * 3])
def test_unavailable_blocks_do_not_starve_others(
    monkeypatch: pytest.MonkeyPatch, parts: list[int], most: int, why: str
) -> None:
    """Only `most` blocks can be tried before the next comparison."""
    monkeypatch.setattr(resync_queue, "MAX_TRACKED_BLOCKS", 3)
    queue = ResyncQueue()
    missing = [in_part(part, number) for number, part in enumerate(parts)]
    tried: set[LiveBlock] = set()
    for _ in range(3 * len(missing)):
        compare(queue, missing)
        tried.update(failed_attempts(queue, why, most))
    assert tried == set(missing)


def test_retry_order_is_kept_across_comparisons() -> None:
    queue = ResyncQueue()
    missing = [in_part(part) for part in range(10)]
    tried: list[LiveBlock] = []
    for _ in range(10):
        compare(queue, missing)
        tried += failed_attempts(queue, "failed", 1)
    assert tried == missing


def test_deferred_blocks_are_evicted_first_and_still_counted(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(resync_queue, "MAX_TRACKED_BLOCKS", 2)
    queue = ResyncQueue()
    queue.add([in_part(0), in_part(1)])
    queue.set_aside(queue.take() or live(0), "failed")
    queue.set_aside(queue.take() or live(0), "displaced")
    queue.add([in_part(2), in_part(3), in_part(4)])
    assert {queue.take(), queue.take()} == {in_part(2), in_part(3)}
    assert (queue.missing, queue.displaced) == (Amount(5, 50), Amount(1, 10))
    assert [part for part in range(SHARDS) if queue.is_missing_in(part)] == [0, 2, 3, 4], (
        "there is no room for that of 1"
    )
    queue.replace(1, [])
    assert (queue.missing, queue.displaced) == (Amount(4, 40), ZERO_AMOUNT)


def test_promoted_blocks_come_first_and_count_once(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(resync_queue, "MAX_TRACKED_BLOCKS", 4)
    queue = ResyncQueue()
    queue.add(blocks := [in_part(0, it) for it in range(7)])
    queue.set_aside(queue.take() or live(0), "failed")
    assert queue.take() == blocks[1]
    assert queue.promote(blocks[it] for it in (5, 0, 1, 3)) == [blocks[5].block, blocks[3].block]
    assert list(iter(queue.take, None)) == [blocks[5], blocks[3], blocks[2]]
    assert queue.missing == Amount(7, 70)


def test_promoting_a_block_that_has_just_arrived_hides_no_other(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(resync_queue, "MAX_TRACKED_BLOCKS", 1)
    queue = ResyncQueue()
    queue.add([in_part(0, 0), in_part(0, 1)])
    queue.done(queue.take() or live(0))
    queue.promote([in_part(0, 0)])
    queue.done(queue.take() or live(0))
    assert (queue.missing, queue.missing_shards) == (Amount(1, 10), [0])


@pytest.mark.parametrize("why", ["failed", "displaced"])
def test_promoted_blocks_that_fail_do_not_pile_up(monkeypatch: pytest.MonkeyPatch, why: str) -> None:
    monkeypatch.setattr(resync_queue, "MAX_TRACKED_BLOCKS", 1)
    queue, tried = ResyncQueue(), 0
    for part in range(10):
        queue.promote(in_part(part, it) for it in range(1000))
        tried += len(list(failed_attempts(queue, why, 1000)))
    assert 4096 <= tried < 10_000


STEPS = st.lists(st.tuples(
    st.sampled_from(["add", "promote", "replace", "take", "done", "failed", "displaced"]), st.integers(0, 12)
), max_size=60)


@given(STEPS)
def test_totals_stay_consistent(steps: list[tuple[str, int]]) -> None:
    queue = ResyncQueue()
    missing: set[int] = set()
    in_flight: list[LiveBlock] = []
    number_of = {live(number).block: number for number in range(13)}
    for action, number in steps:
        part = shard_of(live(number).block)
        if action == "add":
            queue.add([live(number)])
            missing.add(number)
        elif action == "promote":
            if queue.promote([live(number)]):
                assert queue.first == live(number)
                missing.add(number)
        elif action == "replace":
            queue.replace(part, [live(number)])
            missing = {item for item in missing if shard_of(live(item).block) != part} | {number}
        elif action == "take":
            taken = queue.take()
            if taken:
                assert taken not in in_flight, "nothing is fetched twice at once"
                in_flight.append(taken)
        elif in_flight:
            item = in_flight.pop()
            if action == "done":
                queue.done(item)
                missing.discard(number_of[item.block])
            else:
                queue.set_aside(item, action)
        assert queue.missing == Amount(len(missing), 10 * len(missing))
        assert 0 <= queue.displaced.blocks <= queue.missing.blocks
    assert {part for part in range(SHARDS) if queue.is_missing_in(part)} <= {
        shard_of(live(item).block) for item in missing
    }
