"""A disk's queue: results, stalls, and its limit of threads."""

import threading
import types

import pytest

from devtools.harness.cluster import wait_until
from p2pfs.disks.set import disk_queue
from p2pfs.disks.set.disk_queue import DiskQueue, DiskStalled


@pytest.fixture
def resumed():
    event = threading.Event()
    yield event
    event.set()


def test_a_job_returns_its_value_or_raises_its_error():
    queue = DiskQueue("test", 60)
    assert queue.submit(lambda: 7).result() == 7
    with pytest.raises(ZeroDivisionError):
        queue.submit(lambda: 1 / 0).result()


def test_a_stalled_disk_takes_no_jobs_and_no_more_threads_until_it_resumes(resumed, monkeypatch):
    monkeypatch.setattr(disk_queue, "MAX_THREADS", 2)
    queue, calls = DiskQueue("stalling", 60), []
    jobs = [queue.submit(lambda: (calls.append("ran"), resumed.wait(60))) for _ in range(5)]
    wait_until(lambda: len(calls) == 2, 60, "both threads hang")
    queue.timeout_s = 0
    for job in [*jobs, queue.submit(lambda: calls.append("late"))]:
        with pytest.raises(DiskStalled):
            job.result()
    assert sum(thread.name == "stalling" for thread in threading.enumerate()) == 2
    queue.timeout_s = 60
    resumed.set()
    assert all(job.wait(60) for job in jobs) and queue.submit(lambda: 7).result() == 7
    assert calls == ["ran", "ran"]


def test_regular_checks_keep_only_the_spare_threads(monkeypatch):
    def threads():
        return sum(thread.name == "checked" for thread in threading.enumerate())

    now, barrier = [100.0], threading.Barrier(10)
    monkeypatch.setattr(disk_queue, "time", types.SimpleNamespace(monotonic=lambda: now[0]))
    monkeypatch.setattr(disk_queue, "IDLE_S", 3600)
    queue = DiskQueue("checked", 60)
    assert all(job.wait(60) for job in [queue.submit(lambda: barrier.wait(60)) for _ in range(10)])
    assert queue.submit(int).result() == 0 and threads() >= 10

    def check():
        now[0] += 3601
        return queue.submit(int).result() == 0 and threads() <= disk_queue.SPARE_THREADS

    wait_until(check, 60, "the other threads have ended")


def test_a_long_job_is_no_stall(resumed):
    queue, started = DiskQueue("test", 0), threading.Event()
    job = queue.submit(lambda: (started.set(), resumed.wait(60))[1], is_long=True)
    assert started.wait(60) and not queue.stalled_s
    resumed.set()
    assert job.result()


def test_waiting_behind_jobs_that_finish_is_no_stall_but_cached_answers_hide_none(resumed, monkeypatch):
    now, first_done = [100.0], threading.Event()
    monkeypatch.setattr(disk_queue, "time", types.SimpleNamespace(monotonic=lambda: now[0]))
    queue = DiskQueue("test", 4)
    for count, event in enumerate((first_done, resumed), 1):
        queue.submit(lambda event=event: event.wait(60))
        wait_until(lambda count=count: len(queue._started) == count, 60, "it runs")
    now[0] = 103.0
    first_done.set()
    wait_until(lambda: len(queue._started) == 1, 60, "the first job has ended")
    now[0] = 106.0
    assert not queue.stalled_s and queue.submit(lambda: 7).result() == 7
    wait_until(lambda: len(queue._started) == 1, 60, "the quick job has ended")
    now[0] = 108.0
    assert queue.stalled_s == 8
