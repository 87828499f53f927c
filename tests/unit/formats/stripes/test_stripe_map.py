"""The stripe map: its bytes, what is refused, and maps of several blocks."""

import json
from typing import Any

import pytest

from p2pfs import errors
from p2pfs.formats.ipld import dag
from p2pfs.formats.ipld.cid import CID, DAG_JSON, DAG_PB, RAW
from p2pfs.formats.ipld.multihash import SHA2_512, multihash
from p2pfs.formats.redundancy import Redundancy
from p2pfs.formats.stripes import stripe_map
from p2pfs.formats.stripes.stripe import Stripe
from p2pfs.formats.stripes.stripe_map import MapBlock, MapBuilder
from p2pfs.protocol.wire import MAX_BLOCK
from tests.unit.catalog.sample_pins import cid
from tests.unit.content.stripes.rules.layouts import stripe_of

A, B, C, P = ({"/": str(cid(number))} for number in range(4))
MAP = cid(9, DAG_JSON)
STRIPE = {"k": 2, "leaves": [[A, 5], [B, 7]], "parity": [P]}
CUT = {"cut": C, "k": 2, "leaves": [[A, 47], [B, 45]], "parity": [P]}
BLOCK = {"code": "rs-cauchy-gf256", "maps": [{"/": str(MAP)}], "stripes": [STRIPE]}


def test_a_map_block_is_canonical_dag_json_that_links_its_blocks() -> None:
    content = MapBlock([Stripe(Redundancy(2, 1), tuple(cid(it).multihash for it in (0, 1, 3)), (5, 7))], [MAP])
    block = stripe_map.encode(content)
    assert block.data == json.dumps(BLOCK, sort_keys=True, separators=(",", ":")).encode()
    assert stripe_map.decode(*block) == content and content.stripes[0].sizes == (5, 7, 7)
    assert {child for child, _ in dag.children(*block)} == {MAP, cid(0), cid(1), cid(3)}


def test_a_cut_leaf_is_listed_with_its_pieces() -> None:
    data = json.dumps(BLOCK | {"stripes": [STRIPE, CUT]}, sort_keys=True, separators=(",", ":")).encode()
    assert stripe_map.encode(stripe_map.decode(MAP, data)).data == data
    (stripe,) = stripe_map.cuts_in(MAP, data)
    assert (stripe.leaves, stripe.leaf_sizes, stripe.sizes) == ((cid(2).multihash,), (12,), (47, 45, 47))
    assert stripe_map.cuts_in(cid(9), data) == stripe_map.cuts_in(MAP, data[:-1]) == []


@pytest.mark.parametrize("change", [
    {"code": "rs-vandermonde"}, {"later": 1}, {"maps": [A]}, {"maps": None}, {"stripes": [1]},
    {"stripes": [STRIPE] * (stripe_map.MAX_STRIPES + 1)}, {"maps": [{"/": str(MAP)}] * (stripe_map.MAX_MAPS + 1)},
    *({"stripes": [STRIPE | it]} for it in [
        {"k": 1}, {"k": 9}, {"k": True}, {"k": 2.0}, {"later": 1}, {"parity": []}, {"parity": [A]}, {"parity": [7]},
        {"leaves": []}, {"leaves": [A]}, {"leaves": [[A, 5], [A, 5]]}, {"leaves": [[A, 5], [B, 5], [C, 5]]},
        {"leaves": [[A, 0]]}, {"leaves": [[A, True]]}, {"leaves": [[A, MAX_BLOCK + 1]]},
        {"leaves": [[{"/": str(cid(0, DAG_PB))}, 5]]}, {"leaves": [[{"/": str(CID(RAW, b"\0\1x"))}, 1]]},
    ]),
    *({"stripes": [CUT | it]} for it in [
        {"cut": None}, {"cut": A}, {"cut": {"/": str(MAP)}}, {"leaves": [[A, 47], [B, 40]]}, {"later": C},
        {"leaves": [[A, MAX_BLOCK], [B, 81]]},
    ]),
])
def test_what_this_version_does_not_know_is_refused(change: dict[str, Any]) -> None:
    with pytest.raises(errors.Malformed):
        stripe_map.decode(MAP, json.dumps(BLOCK | change).encode())


def test_the_largest_map_block_is_a_valid_block() -> None:
    blocks = tuple(multihash(SHA2_512, bytes([it])) for it in range(11))
    stripes = [Stripe(Redundancy(8, 3), blocks, (MAX_BLOCK,) * 8)] * stripe_map.MAX_STRIPES
    block = stripe_map.encode(MapBlock(stripes, [MAP] * stripe_map.MAX_MAPS))
    assert len(block.data) <= MAX_BLOCK and stripe_map.decode(*block).stripes == stripes


@pytest.mark.parametrize("count", range(30))
def test_a_built_map_has_each_stripe_once(count: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(stripe_map, "MAX_STRIPES", 3)
    monkeypatch.setattr(stripe_map, "MAX_MAPS", 3)
    builder, stripes = MapBuilder(), [stripe_of(Redundancy(4, 2), seed) for seed in range(count)]
    blocks = dict(block for stripe in stripes for block in builder.add(stripe))
    root, last = builder.finish()
    blocks.update(last)
    assert (root is None) == (count == 0)
    walked = dict(stripe_map.walk(blocks.__getitem__, [root] if root else []))
    assert walked.keys() == blocks.keys()
    assert sorted(stripe for content in walked.values() for stripe in content.stripes) == sorted(stripes)


def test_a_map_that_is_linked_twice_is_read_once() -> None:
    part, builder = stripe_map.encode(MapBlock([stripe_of(Redundancy(4, 2), 0)])), MapBuilder()
    assert builder.link(part.cid) == [] and builder.finish() == (part.cid, [])
    builder.link(part.cid)
    _, (root,) = builder.finish()
    assert [it for it, _ in stripe_map.walk(dict([part, root]).__getitem__, [root.cid])] == [root.cid, part.cid]


@pytest.mark.parametrize(("count", "every"), [(32, 1), (33, 1), (200, 50), (600, 7), (600, 100)])
def test_cut_leaves_are_only_in_small_blocks(count: int, every: int) -> None:
    builder, stripes = MapBuilder(), []
    for number in range(count):
        leaf, *blocks = (multihash(SHA2_512, b"%d %d" % (number, it)) for it in range(12))
        stripes.append(Stripe(Redundancy(8, 3), tuple(blocks), (200_000,) * 8, b"" if number % every else leaf))
    blocks = dict(block for stripe in stripes for block in builder.add(stripe))
    root, last = builder.finish()
    blocks.update(last)
    assert sorted(it for _, content in stripe_map.walk(blocks.get, [root]) for it in content.stripes) == sorted(stripes)
    assert all(len(data) <= 65536 for cid, data in blocks.items() if stripe_map.cuts_in(cid, data))
