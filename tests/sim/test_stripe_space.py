"""The space that 4+2 takes with content-defined chunks, and with many versions of a file.

The chunker, the grouping, the reuse of stripes and the placement are the real ones. `pytest -s` prints the counts.
"""

import collections
import random
from collections.abc import Iterable, Sequence

import pytest

from p2pfs.content.stripes.leaf_planner import Grouping
from p2pfs.content.stripes.reuse import StripeReuse
from p2pfs.content.stripes.rules.placement import place
from p2pfs.formats.ipld.import_profile import MIB, Chunker, Profile
from p2pfs.formats.ipld.multihash import SHA2_256, Multihash, multihash
from p2pfs.formats.redundancy import Redundancy
from p2pfs.formats.stripes.stripe import Stripe
from tests.unit.content.stripes.rules.layouts import LAYOUTS, topology_of

POLICY = Redundancy(4, 2)
KIB = 1024
"""In the fast tests, a KiB stands for a MiB. FastCDC's lengths scale with its parameters."""
Leaves = dict[Multihash, int]


def chunk(content: bytes, unit: int) -> Leaves:
    """Return the size of each leaf, as `fastcdc-1MiB` cuts them if `unit` is a MiB."""
    leaves, view = {}, memoryview(content)
    for size in Chunker(Profile("fastcdc", unit, unit // 4, 2 * unit, is_fixed=False)).split(view, is_end=True):
        leaves[multihash(SHA2_256, view[:size])], view = size, view[size:]
    return leaves


class Store:
    """Forms stripes in the order of `CodedIngest`."""

    def __init__(self) -> None:
        self.maps: list[list[Stripe]] = []
        self._index: dict[Multihash, list[Stripe]] = collections.defaultdict(list)

    def add(self, leaves: Leaves) -> None:
        reuse = StripeReuse(lambda _: True)
        adopted: list[Stripe] = []
        fresh: list[Multihash] = []
        seen: set[Multihash] = set()
        for leaf in leaves:
            if leaf in seen:
                continue
            if not (stripes := reuse.usable(leaf, self._index[leaf])):
                fresh.append(leaf)
                continue
            stripe, given_up = reuse.add(leaf, stripes)
            fresh += given_up
            if stripe is not None:
                adopted.append(stripe)
                seen.update(stripe.leaves)
        adopted += reuse.take_partly_used()
        new = group({leaf: leaves[leaf] for leaf in (*fresh, *reuse.take_waiting())})
        assert leaves.keys() <= {leaf for stripe in (*adopted, *new) for leaf in stripe.leaves}
        self.maps.append(adopted + new)
        for stripe in new:
            for leaf in stripe.leaves:
                self._index[leaf].append(stripe)


def group(leaves: Leaves) -> list[Stripe]:
    """Group new leaves. The parity blocks get hashes, but no content."""
    groups: list[Leaves] = []
    grouping = Grouping()
    for leaf, size in leaves.items():
        unfilled = [it for it in groups if len(it) < POLICY.data]
        index = grouping.choose([max(it.values()) for it in unfilled], size)
        if index is None:
            groups.append({leaf: size})
        else:
            unfilled[index][leaf] = size
    parity = [[multihash(SHA2_256, b"".join([*it, bytes([row])])) for row in range(POLICY.parity)] for it in groups]
    return [Stripe(POLICY, (*it, *blocks), tuple(it.values())) for it, blocks in zip(groups, parity, strict=True)]


def overhead(maps: Iterable[Sequence[Stripe]], versions: Iterable[Leaves]) -> float:
    """Return the bytes on eight members for each distinct byte. A leaf in two stripes may be on two members."""
    topology = topology_of(LAYOUTS["8 nodes"])
    stripes = {stripe for stripes in maps for stripe in stripes}
    copies = {copy for it in stripes for copy in zip(place(topology, it), it.blocks, it.sizes, strict=True)}
    return sum(size for _, _, size in copies) / sum(dict(collections.ChainMap(*versions)).values())


@pytest.mark.parametrize("unit", [KIB, pytest.param(MIB, marks=pytest.mark.slow)])
@pytest.mark.parametrize(("mib", "limit"), [(64, 1.7), (256, 1.6), (1024, 1.57)])
def test_content_defined_chunks(mib: int, limit: float, unit: int) -> None:
    rng = random.Random(mib)
    leaves = chunk(b"".join(rng.randbytes(unit) for _ in range(mib)), unit)
    print(f"{mib} MiB: {(ratio := overhead([group(leaves)], [leaves])):.3f}")
    assert ratio < limit


def test_fixed_chunks_leave_at_most_one_short_stripe() -> None:
    stripes = group({multihash(SHA2_256, b"%d" % it): MIB if it < 202 else MIB // 3 for it in range(203)})
    assert [it.needed for it in stripes] == [4] * 50 + [3]


@pytest.mark.trouble
@pytest.mark.parametrize(("mib", "places", "limit"), [
    (256, 1, 1.7), (256, 3, 1.8), (256, 10, 2.05),
    *(pytest.param(1024, places, 1.7, marks=pytest.mark.slow) for places in (1, 10)),
])
def test_thirty_versions_with_one_percent_inserted(mib: int, places: int, limit: float) -> None:
    """Each place changes a leaf or two, so ten places in 256 MiB change about 6 % of the leaves."""
    rng, store, versions = random.Random(places), Store(), []
    content = rng.randbytes(mib * KIB)
    for _ in range(30):
        versions.append(chunk(content, KIB))
        store.add(versions[-1])
        for _ in range(places):
            at = rng.randrange(len(content))
            content = content[:at] + rng.randbytes(len(content) // 100 // places) + content[at:]
    every, newest = overhead(store.maps, versions), overhead(store.maps[-1:], versions[-1:])
    print(f"{mib} MiB, {places} places: all versions {every:.3f}, the newest alone {newest:.3f}")
    assert every < limit and newest < 2.4


def test_the_same_content_adds_no_stripe() -> None:
    store, leaves = Store(), chunk(random.Random(0).randbytes(100 * KIB), KIB)
    store.add(leaves)
    store.add(leaves)
    assert sorted(store.maps[0]) == sorted(store.maps[1])
