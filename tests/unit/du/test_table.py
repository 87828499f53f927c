"""The sums of every name and folder, against sets of blocks."""

import contextlib
import random

import pytest

from p2pfs import errors
from p2pfs.du.table import Sums, UsageTable

PARTS = [b"a", b"a.b", b"ab", b"\xc3\xa4", b"", b"a\0"]


def expected(versions, name, is_inside):
    def blocks(chosen):
        return {block for it, _, uses in versions if is_inside(it) == chosen for block in uses}

    def space(blocks):
        return sum(block + 50 for block in blocks)

    size = sum(size for it, size, _ in versions if is_inside(it))
    return Sums(name, size, space(blocks(True)), space(blocks(True) - blocks(False)))


def of_entry(versions, entry):
    return expected(versions, entry, lambda it: it.startswith(entry) if entry.endswith(b"/") else it == entry)


@pytest.mark.parametrize("seed", range(20))
def test_shared_blocks_count_once_and_are_freed_only_with_their_last_name(seed):
    rng = random.Random(seed)
    versions = [
        (b"/".join(rng.choices(PARTS, k=rng.randint(1, 3))), rng.randrange(1000),
         {block: block + 50 for block in rng.sample(range(-40, 40), rng.randrange(6))})
        for _ in range(40)
    ]
    with contextlib.closing(UsageTable(2**30)) as table:
        for number, (name, size, uses) in enumerate(versions):
            table.add([(number, name, size)], [(number, *it) for it in uses.items()])
        table.sum_up()
        names = {name for name, _, _ in versions}
        for folder in {b""} | {it[: at + 1] for it in names for at in range(len(it)) if it[at : at + 1] == b"/"}:
            assert table.of_folder(folder) == expected(versions, folder, lambda it, it2=folder: it.startswith(it2))
            inside = {folder + b"".join(it[len(folder) :].partition(b"/")[:2]) for it in names if it.startswith(folder)}
            sums = [
                expected(versions, it, it.__eq__) if it == folder else of_entry(versions, it) for it in inside
            ]
            assert table.entries(folder, 3) == (sorted(sums, key=lambda it: (-it.space, it.name))[:3], len(inside))
        for name in names:
            assert table.of_name(name) == expected(versions, name, name.__eq__)
        assert table.of_name(b"b") is table.of_folder(b"b/") is None


def test_a_count_stops_at_its_share_of_the_disk():
    with contextlib.closing(UsageTable(100_000)) as table, pytest.raises(errors.NoSpace):
        table.add([], [(1, it, it) for it in range(100_000)])
