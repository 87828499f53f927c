"""Compares the hashes in lanes with hashlib, with each set of instructions and without the extension."""

import hashlib
import random
from types import SimpleNamespace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from p2pfs.formats.ipld import multibuffer_hashes
from tests.plugins.skips import HAS_AVX2, NO_AVX2

EDGES = (0, 1, 55, 56, 63, 64, 65, 119, 120, 128, 4095, 4096, 16_384, 70_001)


@pytest.fixture(scope="module")
def extension():
    reason = "the extension was not built" if HAS_AVX2 else NO_AVX2
    return pytest.importorskip("p2pfs.formats.ipld._lanes", reason=reason, exc_type=ImportError)


@pytest.fixture(scope="module", params=["fastest", "avx2", "hashlib"])
def variant(request):
    chosen = None if request.param == "hashlib" else request.getfixturevalue("extension")
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(multibuffer_hashes, "_lanes", chosen if request.param != "avx2" else SimpleNamespace(
            HAS_AVX512=False, advance_sha256=lambda *it: chosen.advance_sha256(*it, False),
            advance_md5=lambda *it: chosen.advance_md5(*it, False),
        ))
        yield


def unaligned(seed, length):
    return memoryview(random.Random(f"{seed} {length}").randbytes(length + 1))[1:]


@given(st.lists(st.sampled_from(EDGES), max_size=20))
def test_sha256_of_any_number_of_inputs(variant, lengths):
    inputs = [unaligned(*it) for it in enumerate(lengths)]
    assert multibuffer_hashes.sha256_digests(inputs) == [hashlib.sha256(it).digest() for it in inputs]


@given(st.lists(st.sampled_from(EDGES), max_size=20))
def test_md5_of_any_number_of_inputs(variant, lengths):
    inputs = [unaligned(*it) for it in enumerate(lengths)]
    assert multibuffer_hashes.md5_digests(inputs) == [hashlib.md5(it).digest() for it in inputs]


@given(st.lists(st.sampled_from(EDGES), max_size=multibuffer_hashes.LANES))
def test_sha256_of_short_and_uneven_inputs_in_lanes(extension, lengths):
    inputs = [unaligned(*it) for it in enumerate(lengths)]
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(multibuffer_hashes, "_lanes", extension)
        assert multibuffer_hashes._sha256_in_lanes(inputs) == [hashlib.sha256(it).digest() for it in inputs]


@given(st.lists(
    st.dictionaries(st.integers(0, 9), st.sampled_from(EDGES), max_size=multibuffer_hashes.LANES), max_size=6
))
def test_md5_of_streams_that_meet_in_any_way(variant, rounds):
    ours, theirs = [multibuffer_hashes.Md5() for _ in range(10)], [hashlib.md5() for _ in range(10)]
    for number, lengths in enumerate(rounds):
        pieces = {stream: unaligned((number, stream), length) for stream, length in lengths.items()}
        multibuffer_hashes.Md5.update_together([(ours[stream], data) for stream, data in pieces.items()])
        for stream, data in pieces.items():
            theirs[stream].update(data)
        assert [it.digest() for it in ours] == [it.digest() for it in theirs]


@pytest.mark.parametrize(("lengths", "groups"), [
    ([9000], []), ([9000] * 3, [3]), ([9000] * 12, [8, 4]), ([90_000] + [9000] * 4, [4]), ([100] * 8, []),
])
def test_lanes_are_used_only_where_they_save_time(extension, monkeypatch, lengths, groups):
    used, hash_group = [], multibuffer_hashes._sha256_in_lanes
    monkeypatch.setattr(multibuffer_hashes, "_lanes", extension)
    monkeypatch.setattr(
        multibuffer_hashes, "_sha256_in_lanes", lambda group: used.append(len(group)) or hash_group(group)
    )
    multibuffer_hashes.sha256_digests(list(map(bytes, lengths)))
    assert used == groups


def test_wrong_arguments_are_refused_and_leave_no_buffer_exported(extension):
    data = bytearray(64)
    for states, inputs, error in (
        (bytearray(31), (data,), ValueError), (bytearray(9 * 32), (data,) * 9, ValueError),
        (bytearray(64), (data, "text"), TypeError), (bytes(32), (data,), TypeError),
        (bytearray(64), (data, memoryview(bytes(256))[::2]), BufferError),
    ):
        with pytest.raises(error):
            extension.advance_sha256(states, inputs)
        data.append(0)
