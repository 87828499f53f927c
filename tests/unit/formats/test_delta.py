"""Comparing two versions by their chunks."""

import random

import pytest

from p2pfs import errors
from p2pfs.formats import delta
from p2pfs.formats.delta import Copy, FileRanges

MIB = 1 << 20


def chunks(data, ranges=None, chunk_bytes=512):
    file = FileRanges("file", [(0, len(data))] if ranges is None else ranges, chunk_bytes)
    signatures = b"".join(delta.sign([data[start:stop]], chunk_bytes) for start, stop in file.ranges)
    assert len(signatures) <= delta.max_signature_bytes([file])
    return delta.parse_chunks([file], signatures)[0]


@pytest.mark.parametrize("seed", range(30))
def test_copies_and_the_rest_give_the_new_version(seed):
    rng = random.Random(seed)
    new = old = b"".join(rng.choice([rng.randbytes, bytes])(rng.randrange(30_000)) for _ in range(rng.randrange(8)))
    for _ in range(edits := rng.randrange(5)):
        start = rng.randint(0, len(new))
        new = new[:start] + rng.randbytes(rng.randrange(100)) + new[start + rng.randrange(3000) :]
    copies, rebuilt = delta.find_copies(chunks(new), chunks(old)), bytearray(b"?" * len(new))
    for offset, length, source in copies:
        rebuilt[offset : offset + length] = old[source : source + length]
    rest = list(delta.uncovered([(0, len(new))], copies))
    for start, stop in rest:
        rebuilt[start:stop] = new[start:stop]
    assert rebuilt == new and sum(stop - start for start, stop in rest) <= edits * 5000


@pytest.mark.parametrize("size", [1, 127, 2048, 2049, 70_000])
def test_chunks_do_not_depend_on_how_the_bytes_arrive(size):
    data = random.Random(1).randbytes(60_000) + bytes(9000)
    data = data[: 3000 if size == 1 else None]
    assert delta.sign((data[it : it + size] for it in range(0, len(data), size)), 512) == delta.sign([data], 512)


def test_a_chunk_that_repeats_is_taken_from_nearby():
    old = [(10 * number, 10, digest) for number, digest in enumerate([7, 1, 2, 7, 3, 7])]
    assert delta.find_copies([(0, 10, 1), (10, 10, 99), (20, 10, 7)], old) == [Copy(0, 10, 10), Copy(20, 10, 30)]


def test_a_run_of_zeros_is_one_copy():
    assert delta.find_copies(chunks(bytes(MIB)), chunks(bytes(MIB))) == [Copy(0, MIB, 0)]


@pytest.mark.parametrize(
    "change", [lambda it: it[:-1], lambda it: it[:-10], lambda it: it + it[:10], lambda _: bytes(10)]
)
def test_a_description_must_fit_its_ranges(change):
    data = random.Random(2).randbytes(5000)
    with pytest.raises(errors.ProtocolError):
        delta.parse_chunks([FileRanges("file", [(0, len(data))], 512)], change(delta.sign([data], 512)))


@pytest.mark.parametrize(
    ("shared", "is_related"), [(slice(0), False), (slice(100_000), True), (slice(-100_000, None), True)]
)
def test_large_ranges_are_described_only_if_a_sample_matches(shared, is_related):
    def describe(files):
        asked.append(sum(it.size for it in files))
        return [chunks(remote, it.ranges, 4096) for it in files]

    rng, asked = random.Random(3), []
    remote = rng.randbytes(6 * MIB)
    local = chunks(rng.randbytes(MIB) + remote[shared] + rng.randbytes(9), chunk_bytes=4096)
    (found,) = delta.describe_related([(FileRanges("file", [(0, MIB), (2 * MIB, 6 * MIB)]), local)], describe)
    assert bool(found) == is_related and asked[0] <= MIB and asked[1:] == [5 * MIB] * is_related
