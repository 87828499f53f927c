"""Compares the C implementation of SHA-256 with hashlib, also under concurrent use."""

import hashlib
import hmac
import itertools
import os
import random
import signal
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.plugins.skips import HAS_SHA, NO_SHA

extension = pytest.importorskip(
    "p2pfs.formats.ipld._sha256", reason="the extension was not built" if HAS_SHA else NO_SHA, exc_type=ImportError
)
sha256 = extension.sha256


@given(st.lists(st.binary(max_size=300)))
def test_parts_of_any_length(parts):
    running = sha256()
    for number, part in enumerate(parts):
        running.update(part)
        assert running.digest() == hashlib.sha256(b"".join(parts[: number + 1])).digest()


@pytest.mark.parametrize("length", [0, 1, 55, 56, 63, 64, 65, 119, 120, 16_383, 16_384, 65_535, 65_536, 300_001])
def test_boundary_lengths(length):
    data = random.Random(length).randbytes(length)
    assert sha256(data).digest() == sha256(memoryview(data)).digest() == hashlib.sha256(data).digest()


def test_pairs_of_uneven_lengths():
    lengths = (0, 1, 55, 56, 63, 64, 65, 128, 16_383, 65_536, 70_001)
    inputs = [random.Random(length).randbytes(length) for length in lengths]
    for one, other in itertools.product(inputs, repeat=2):
        expected = hashlib.sha256(one).digest(), hashlib.sha256(other[1:]).digest()
        assert extension.digest_pair(one, memoryview(other)[1:]) == expected


def test_non_bytes_are_rejected():
    with pytest.raises(TypeError):
        sha256("text")
    with pytest.raises(TypeError):
        sha256().update(None)


def test_concurrent_one_shot_hashes():
    """Threads may hash blocks for each other, but each must get the digests of its own input."""
    rng = random.Random(7)
    blocks = [rng.randbytes(rng.choice([70_000, 200_001, 1_048_576])) for _ in range(12)]
    expected = [hashlib.sha256(block).digest() for block in blocks]
    results: list[list[bytes]] = [[] for _ in range(8)]

    def work(mine: list[bytes]) -> None:
        for _ in range(4):
            mine += [sha256(block).digest() for block in blocks]

    threads = [threading.Thread(target=work, args=(mine,)) for mine in results]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(60)
    assert results == [expected * 4] * 8


def test_concurrent_incremental_hashes():
    block = random.Random(8).randbytes(300_001)

    def work(times: int) -> bytes:
        running = sha256()
        for _ in range(times):
            running.update(block)
        return running.digest()

    counts = [20, 1, 1, 1, 7, 1, 1, 1] * 10
    with ThreadPoolExecutor(6) as threads:
        assert list(threads.map(work, counts)) == [hashlib.sha256(block * times).digest() for times in counts]


def test_a_child_that_was_forked_while_a_thread_hashed_can_hash():
    """The child does not inherit that thread, so it must not wait for it."""
    block, is_over = bytes(4 * 1024 * 1024), threading.Event()
    expected = hashlib.sha256(block).digest()

    def work() -> None:
        while not is_over.is_set():
            sha256(block)

    with ThreadPoolExecutor(1) as thread:
        thread.submit(work)
        try:
            for _ in range(10):
                if not (child := os.fork()):
                    signal.signal(signal.SIGALRM, signal.SIG_DFL)
                    signal.alarm(20)
                    os._exit(sha256(block).digest() != expected)
                assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 0
        finally:
            is_over.set()


@pytest.mark.parametrize("named", [{"data": b"abc"}, {"data": b"abc", "usedforsecurity": False}])
def test_arguments_by_the_names_that_hashlib_has(named):
    assert sha256(**named).digest() == hashlib.sha256(b"abc").digest()


@pytest.mark.parametrize(("given", "named"), [
    ((), {"date": b"abc"}), ((b"a",), {"data": b"b"}), ((b"a",), {"string": b"b"}), ((b"a", True), {}),
    ((), {"data": None}),
])
def test_other_arguments_are_refused(given, named):
    with pytest.raises(TypeError):
        sha256(*given, **named)


def test_api_matches_hashlib():
    ours, theirs = sha256(b"abc" * 30), hashlib.sha256(b"abc" * 30)
    assert {name for name in dir(theirs) if not name.startswith("_")} <= set(dir(ours))
    assert (ours.name, ours.digest_size, ours.block_size) == (theirs.name, theirs.digest_size, theirs.block_size)
    copy = ours.copy()
    copy.update(b"more")
    assert ours.hexdigest() == theirs.hexdigest()
    assert copy.hexdigest() == hashlib.sha256(b"abc" * 30 + b"more").hexdigest()
    assert hmac.new(b"key", b"text", sha256).digest() == hmac.digest(b"key", b"text", "sha256")
