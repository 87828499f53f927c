"""Tests that a peer's transfer window grows with latency, but only while blocks do not queue on the link."""

import math

from hypothesis import given
from hypothesis import strategies as st

from p2pfs.cluster.connection_pool import MAX_WINDOW, MIN_WINDOW, RTT_SAMPLES, PeerWindow
from p2pfs.cluster.peer_client import POOL_SIZES
from p2pfs.net.connection_limits import CONNECTIONS_PER_MEMBER

round_trips = st.floats(0, 60)


def size_after(*round_trips_s: float, blocks_s: tuple[float, ...] = (0.1,) * MAX_WINDOW) -> int:
    """Return the window size after these round trips and block transfers."""
    window = PeerWindow()
    for round_trip_s in round_trips_s:
        window.record_rtt(round_trip_s)
    for seconds in blocks_s:
        window.record_block(seconds)
    return window.size


def test_grows_with_latency() -> None:
    assert [
        size_after(),
        size_after(0.0005),
        size_after(0.010),
        size_after(0.030),
        size_after(0.050),
        size_after(0.2),
    ] == [4, 4, 4, 8, 12, 12]


def test_latency_spike_is_ignored() -> None:
    assert size_after(0.001, *[0.5] * (RTT_SAMPLES - 1)) == MIN_WINDOW


def test_follows_latency_changes() -> None:
    assert size_after(0.001, *[0.1] * RTT_SAMPLES) == MAX_WINDOW
    assert size_after(*[0.1] * RTT_SAMPLES, 0.001) == MIN_WINDOW


def test_grows_per_block_and_resets_on_slow_one() -> None:
    assert [size_after(0.1, blocks_s=(0.2,) * count) for count in (0, 1, 2, 50)] == [4, 5, 6, 12]
    assert size_after(0.1, blocks_s=(*[0.2] * 50, 3.0)) == MIN_WINDOW


def test_high_latency_is_not_mistaken_for_congestion() -> None:
    assert size_after(1.0, blocks_s=(2.5,) * MAX_WINDOW) == MAX_WINDOW


def worst_transfer_s(line_bytes_s: float, delay_s: float) -> float:
    """Return the longest transfer time, after the first hundred blocks, on a link whose bandwidth they share."""
    window = PeerWindow()
    window.record_rtt(delay_s)
    longest = 0.0
    for number in range(500):
        seconds = 2 * delay_s + window.size * 2**20 / line_bytes_s
        window.record_block(seconds)
        if number > 100:
            longest = max(longest, seconds)
    return longest


def test_blocks_do_not_queue_on_slow_link() -> None:
    for line_bytes_s in (0.5e6, 1e6, 4e6):
        assert math.isclose(worst_transfer_s(line_bytes_s, 0.1), 0.2 + MIN_WINDOW * 2**20 / line_bytes_s)
    assert worst_transfer_s(10e6, 0.1) < 2.0


@given(st.lists(round_trips), round_trips, round_trips)
def test_size_is_bounded_and_monotonic(before: list[float], one_s: float, other_s: float) -> None:
    near, far = sorted((one_s, other_s))
    assert MIN_WINDOW <= size_after(*before, near) <= size_after(*before, far) <= MAX_WINDOW


def test_pools_use_at_most_half_of_connection_limit() -> None:
    assert 2 * (MAX_WINDOW + sum(POOL_SIZES.values())) <= CONNECTIONS_PER_MEMBER


def test_a_nearby_peer_with_disks_gets_the_whole_window_until_a_block_is_slow():
    window = PeerWindow()
    for _ in range(MAX_WINDOW):
        window.record_block(0.1)
    assert (window.size_for(0), window.size_for(1)) == (MIN_WINDOW, MAX_WINDOW)
    window.record_block(5.0)
    assert window.size_for(1) == MIN_WINDOW
