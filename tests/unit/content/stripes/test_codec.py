"""The erasure code: the same bytes as ISA-L and pyeclib, with and without ISA-L, and any k blocks suffice."""

import ctypes
import hashlib
import itertools
import json
import random
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from p2pfs import errors
from p2pfs.content.stripes import codec, isal
from p2pfs.formats.redundancy import Redundancy
from p2pfs.formats.stripes import reed_solomon
from tests.unit.content.stripes.encoding import encode
from tests.vectors import reed_solomon as reference

CASES = json.loads(Path(reference.__file__).with_suffix(".json").read_text())


@pytest.fixture(params=["isal", "portable"])
def _implementation(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    if request.param == "portable":
        monkeypatch.setattr(codec, "fastest_multiply_add", lambda: reed_solomon.multiply_add)


@pytest.mark.usefixtures("_implementation")
def test_golden_vectors() -> None:
    for case in CASES:
        stripe, blocks = encode(Redundancy(case["k"], len(case["parity"])), reference.leaves_of(case["sizes"]))
        assert [hashlib.sha256(it).hexdigest() for it in blocks[stripe.needed :]] == case["parity"], case
        assert [it[2:].hex() for it in stripe.blocks[stripe.needed :]] == case["parity"]


@given(st.integers(2, 8), st.integers(1, 3), st.lists(st.binary(min_size=1, max_size=300), min_size=1, max_size=8))
def test_parity_equals_that_of_isal_and_pyeclib(k: int, m: int, leaves: list[bytes]) -> None:
    parity = encode(Redundancy(k, m), leaves[:k])[1][-m:]
    assert parity == reference.by_isal(k, m, leaves[:k]) == reference.by_pyeclib(k, m, leaves[:k])


@pytest.mark.trouble
@pytest.mark.usefixtures("_implementation")
@pytest.mark.parametrize(("k", "m", "count"), [(2, 1, 2), (4, 2, 4), (4, 2, 1), (4, 2, 3), (2, 3, 2), (8, 3, 8)])
def test_any_k_blocks_give_all_others(k: int, m: int, count: int) -> None:
    stripe, blocks = encode(Redundancy(k, m), reference.leaves_of([65, 1, 129, 33, 7, 64, 15, 100][:count]))
    for kept in itertools.combinations(reversed(range(len(blocks))), count):
        lost = [it for it in range(len(blocks)) if it not in kept]
        rebuilt = codec.rebuild(stripe, {it: memoryview(blocks[it]) for it in kept}, lost)
        assert rebuilt == {it: blocks[it] for it in lost}


@pytest.mark.parametrize("wanted", [0, 5])
def test_a_wrong_source_gives_an_error_and_no_block(wanted: int) -> None:
    stripe, blocks = encode(Redundancy(4, 2), reference.leaves_of([100] * 4))
    blocks[4] = blocks[4][:-1] + bytes([blocks[4][-1] ^ 1])
    with pytest.raises(errors.Corrupt):
        codec.rebuild(stripe, {it: memoryview(blocks[it]) for it in (1, 2, 3, 4)}, [wanted])


def test_isal_equals_the_portable_twin_for_every_length_alignment_and_factor() -> None:
    fastest, rng = isal.fastest_multiply_add(), random.Random(0)
    assert fastest is not reed_solomon.multiply_add
    for length in [*range(260), 4095, 65_537]:
        factors, offset = bytes([length % 256, *rng.randbytes(length % 3)]), rng.randrange(64)
        content, before = rng.randbytes(offset + length), rng.randbytes(offset + length + 70)
        for source in (content[offset:], memoryview(content)[offset:], memoryview(bytearray(content))[offset:]):
            ours, theirs = ([memoryview(bytearray(before))[offset:] for _ in factors] for _ in range(2))
            reed_solomon.multiply_add(factors, source, ours)
            fastest(factors, source, theirs)
            assert ours == theirs and all(it[length:] == before[-70:] for it in theirs)


@pytest.mark.parametrize("multiply_add", [isal.fastest_multiply_add(), reed_solomon.multiply_add])
@pytest.mark.parametrize(("factors", "room"), [(b"\2", 99), (b"\2\3", 100)])
def test_outputs_that_do_not_fit_are_refused(multiply_add: isal.MultiplyAdd, factors: bytes, room: int) -> None:
    with pytest.raises(ValueError):  # noqa: PT011 - the messages differ
        multiply_add(factors, bytes(100), [memoryview(bytearray(room))])


def test_a_missing_library_is_skipped(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    libraries = list(isal._libraries())
    monkeypatch.setattr(isal, "_libraries", lambda: [str(tmp_path / "missing.so"), None])  # None has no such function
    assert isal.fastest_multiply_add.__wrapped__() is reed_solomon.multiply_add
    monkeypatch.setattr(isal, "_libraries", lambda: [str(tmp_path / "missing.so"), *libraries])
    assert isal.fastest_multiply_add.__wrapped__() is not reed_solomon.multiply_add


def test_a_library_with_other_results_is_not_used(monkeypatch: pytest.MonkeyPatch) -> None:
    def bind(_: ctypes.CDLL) -> isal.MultiplyAdd:
        def without_the_last_byte(factors: bytes, source: Any, outputs: Sequence[memoryview]) -> None:
            reed_solomon.multiply_add(factors, source[:-1], outputs)

        return without_the_last_byte

    monkeypatch.setattr(isal, "_bind", bind)
    assert isal.fastest_multiply_add.__wrapped__() is reed_solomon.multiply_add
