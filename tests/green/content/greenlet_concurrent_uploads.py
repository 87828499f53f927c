"""Tests what concurrent uploads share: the lanes of MD5, and the memory for runs that wait."""

import hashlib
import random
import threading
from collections.abc import Iterator
from contextlib import closing
from unittest import mock

import pytest

from p2pfs import errors, green
from p2pfs.content import concurrent_uploads
from p2pfs.content.concurrent_uploads import ConcurrentUploads, Md5Queue
from p2pfs.disks.local_store import LocalStore
from p2pfs.formats.ipld import multibuffer_hashes
from tests.contract.memory_store import MemoryStore


@pytest.fixture
def local(monkeypatch: pytest.MonkeyPatch) -> Iterator[LocalStore]:
    monkeypatch.setattr(multibuffer_hashes, "is_available", lambda: True)
    with closing(LocalStore(MemoryStore(), 4, lambda block: None)) as local:
        yield local


@pytest.mark.parametrize("seed", range(10))
def test_each_upload_gets_its_own_md5_although_its_memory_is_reused(local: LocalStore, seed: int) -> None:
    def upload(rng: random.Random) -> bool:
        queue, expected, size = Md5Queue(local, uploads), hashlib.md5(), 0
        for _ in range(rng.randrange(6)):
            leaves = [bytearray(rng.randbytes(rng.choice([0, 1, 64, 1000, 20_000]))) for _ in range(rng.randrange(12))]
            for leaf in leaves:
                queue.add([memoryview(leaf)])
                expected.update(leaf)
                green.sleep(0)
            queue.advance(size := size + sum(map(len, leaves)))
            for leaf in leaves:
                memoryview(leaf)[:] = bytes(len(leaf))
        return queue.digest(size) == expected.digest()

    uploads = ConcurrentUploads()
    with closing(green.Group("uploads")) as group:
        running = [group.spawn("upload", upload, random.Random(f"{seed} {it}")) for it in range(12)]
        assert [it.get() for it in running] == [True] * 12
    assert not uploads.md5_queues


def test_others_share_a_job_and_stay_right_if_its_upload_is_killed(local: LocalStore, monkeypatch) -> None:
    def update(updates):
        widths.append(len(updates))
        assert may_end.wait(30)
        together(updates)

    together = multibuffer_hashes.Md5.update_together
    widths, may_end, uploads = [], threading.Event(), ConcurrentUploads()
    monkeypatch.setattr(multibuffer_hashes.Md5, "update_together", update)
    queues, group = [Md5Queue(local, uploads) for _ in range(3)], green.Group("test")
    for number, queue in enumerate(queues):
        queue.add([memoryview(bytes([number]) * 100)] * (3 - number))
    first, second = group.spawn("first", queues[0].advance, 300), group.spawn("second", queues[1].advance, 200)
    green.sleep(0)
    first.kill(block=False)
    green.sleep(0)
    assert not second.dead, "its leaves are still being read"
    may_end.set()
    assert group.join(30)
    assert widths == [3, 2, 1]
    assert queues[1].digest(200) == hashlib.md5(b"\1" * 200).digest()


def test_a_digest_with_a_gap_is_refused(local: LocalStore) -> None:
    queue = Md5Queue(local, ConcurrentUploads())
    queue.add([memoryview(b"lost")])
    queue.close()
    queue.add([memoryview(b"rest")])
    queue.advance(8)
    with pytest.raises(errors.InternalError):
        queue.digest(8)


@pytest.mark.parametrize(("last_gap_s", "closed"), [(1.0, [False, False, True]), (0.01, [True, False, False])])
def test_the_fullest_run_gives_way_unless_another_is_much_slower(monkeypatch, last_gap_s, closed) -> None:
    uploads, runs, clock = ConcurrentUploads(), [green.Event() for _ in range(3)], mock.Mock()
    monkeypatch.setattr(concurrent_uploads, "time", clock)
    clock.monotonic.side_effect = [0.0, 0.5, 1.0, 1.0 + last_gap_s]
    for number, buffers in ((0, 1), (1, 1), (2, 2), (2, 3)):
        assert not any(it.is_set() for it in runs)
        uploads.keep_waiting(runs[number], buffers, pool_size=8)
    assert [it.is_set() for it in runs] == closed
