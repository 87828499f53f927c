import pytest

from p2pfs.config import Config
from p2pfs.config.options import RepairSection
from p2pfs.repair.repair_pace import ClientLoad, Countdown, RepairPace

MIB = 1024**2


@pytest.mark.parametrize(("request_s", "is_busy"), [(0.01, False), (0.2, True)])
def test_a_probe_each_second_is_no_load_and_a_load_is_soon_forgotten(request_s, is_busy):
    load = ClientLoad()
    for second in range(60):
        load.count(second, 1)
        load.count(second + request_s, -1)
    assert load.is_busy(60) == is_busy
    assert not load.is_busy(75)


def test_a_request_that_still_runs_counts():
    (load := ClientLoad()).count(0, 1)
    assert load.is_busy(0.5)


def test_the_time_left_follows_the_speed_since_the_work_began_to_fall():
    countdown = Countdown()
    for now, left in ((0, 0), (15, 500), (30, 1000), (45, 1000)):
        countdown.note(now, left)
    assert countdown.left_s(1000) is None
    countdown.note(60, 900)
    assert (countdown.left_s(900), countdown.left_s(0)) == (135, 0)
    countdown.note(75, 990)
    assert countdown.left_s(990) == 297


def test_the_speed_is_known_while_more_work_is_still_found():
    countdown = Countdown()
    for now, left, done in ((0, 500, 0), (15, 900, 100), (30, 1300, 200)):
        countdown.note(now, left, done)
    assert countdown.left_s(1300) == 195


@pytest.mark.parametrize(("settings", "mib"), [
    ({}, 1024), ({"rate": 8 * MIB}, 8), ({"idle_rate": 64 * MIB}, 64), ({"rate": 8 * MIB, "idle_rate": 99 * MIB}, 99),
])
def test_a_chosen_rate_also_holds_while_the_cluster_is_idle(settings, mib):
    assert RepairPace(lambda: Config(repair=RepairSection(**settings)), bool).rate == mib * MIB
