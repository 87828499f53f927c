"""An idle loop wakes for a change or a deadline, and for nothing else."""

import time

from p2pfs import green


def start_loop():
    def step():
        times.append(round(time.monotonic() - start, 3))
        green.sleep(1)
        return green.Idle(min_s=5, max_s=100)

    group, signal, times, start = green.Group("test"), green.Signal(), [], time.monotonic()
    group.loop("idle", step, wakes_on=[signal])
    return signal, times


def test_without_a_change_it_waits_for_its_deadline():
    _, times = start_loop()
    green.sleep(250)
    assert times == [0, 101, 202]


def test_a_change_wakes_it_at_once():
    signal, times = start_loop()
    green.sleep(30)
    signal.notify()
    green.sleep(50)
    assert times == [0, 30]


def test_changes_share_the_next_step():
    signal, times = start_loop()
    for _ in range(8):
        green.sleep(0.5)
        signal.notify()
    green.sleep(50)
    assert times == [0, 6]


def test_a_change_during_a_step_is_not_missed():
    signal, times = start_loop()
    green.sleep(0.5)
    signal.notify()
    green.sleep(50)
    assert times == [0, 6]
