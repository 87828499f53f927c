"""The pieces of a cut leaf, and the allowance that decides which leaves are cut."""

import random

import pytest

from p2pfs.content.stripes.rules.waste_limit import Allowance
from p2pfs.formats.ipld.multihash import SHA2_256, SHA2_512, multihash
from p2pfs.formats.redundancy import Redundancy
from p2pfs.formats.stripes import pieces

MIB = 1024 * 1024


@pytest.mark.parametrize("k", range(2, 9))
@pytest.mark.parametrize("code", [SHA2_256, SHA2_512])
def test_pieces_are_as_documented_and_waste_less_than_a_page_each(k, code):
    rng, leaf = random.Random(k), multihash(code, b"")
    for size in (pieces.MIN_LEAF_BYTES + 1, k * 65536 - 999, k * 65536, rng.randrange(65536, MIB), 2 * MIB):
        cut = pieces.cut(leaf, memoryview(data := rng.randbytes(size)), Redundancy(k, 2))
        header = 6 + len(leaf)
        assert [it[:header] for it in cut] == [b"\xf7ct" + bytes([k, 2, it]) + leaf for it in range(k)]
        assert b"".join(it[header:] for it in cut) == data
        assert all(header < len(it) <= header + size / k + 4096 for it in cut)
        assert len(cut[0]) <= 65536 or not len(cut[0]) % 4096


def test_a_short_stripe_is_admitted_once_full_ones_have_made_up_for_it():
    allowance = Allowance(Redundancy(3, 1))
    assert not allowance.admit_group([MIB, MIB]) and not allowance.admit_group([MIB, MIB // 2, MIB])
    assert allowance.admit_group([MIB, MIB // 2, MIB, MIB]) == [0, 2, 3] and not allowance.admit([MIB, MIB])
    assert allowance.admit([MIB] * 3) and allowance.admit([MIB, MIB]) and not allowance.admit([MIB])
    assert not allowance.admit([2 * MIB], longest=MIB // 2) and allowance.admit([999], longest=MIB)
