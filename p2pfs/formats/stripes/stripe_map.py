"""Encodes the stripe map, an immutable DAG of dag-json blocks that lists the stripes of a pin.

See docs/internals/STORE.md.
"""

import contextlib
import json
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any, NamedTuple

from p2pfs import errors
from p2pfs.formats.ipld import dag_cbor_json
from p2pfs.formats.ipld.balanced import Block
from p2pfs.formats.ipld.cid import CID, DAG_JSON, RAW
from p2pfs.formats.ipld.multihash import SHA2_256, Buffer, multihash
from p2pfs.formats.redundancy import Redundancy, is_map_cid
from p2pfs.formats.stripes.pieces import header_bytes
from p2pfs.formats.stripes.stripe import Stripe

CODE = "rs-cauchy-gf256"
MAX_STRIPES = 256
MAX_MAPS = 1024
"""The most stripes, and the most links to other map blocks, in one block."""
MAX_WITH_CUTS = 32
"""A new block with cut leaves has no more entries. So it is a small one, which a search can afford to read."""
MAX_LEAF_BYTES = 2 * 1024 * 1024


class MapBlock(NamedTuple):
    """The content of one block of a map."""

    stripes: Sequence[Stripe] = ()
    maps: Sequence[CID] = ()


def encode(content: MapBlock) -> Block:
    """Encode a map block."""
    stripes = [
        {
            **({"cut": _link(CID(RAW, it.cut))} if it.cut else {}),
            "k": it.policy.data,
            "leaves": [[_link(CID(RAW, block)), size] for block, size in zip(it.data, it.data_sizes, strict=True)],
            "parity": [_link(CID(RAW, block)) for block in it.blocks[it.needed :]],
        }
        for it in content.stripes
    ]
    value = {"code": CODE, "maps": [*map(_link, content.maps)], "stripes": stripes}
    data = json.dumps(value, separators=(",", ":")).encode("ascii")
    return Block(CID(DAG_JSON, multihash(SHA2_256, data)), data)


def _link(cid: CID) -> dict[str, str]:
    return {"/": str(cid)}


def decode(cid: CID, data: Buffer) -> MapBlock:
    """Decode a map block. Raises Malformed, also for a code or field that this version does not know."""
    match dag_cbor_json.parse(cid, data)[0]:
        case {"code": code, "maps": list(maps), "stripes": list(stripes), **unknown} if (
            code == CODE and not unknown and len(maps) <= MAX_MAPS and len(stripes) <= MAX_STRIPES
            and all(isinstance(it, CID) and is_map_cid(it) for it in maps)
        ):
            return MapBlock([_stripe(cid, it) for it in stripes], maps)
    raise errors.Malformed(f"{cid} is not a stripe map with the code {CODE}")


def _stripe(cid: CID, value: Any) -> Stripe:
    match value:
        case {"k": int(k), "leaves": list(leaves), "parity": list(parity), **rest} if (
            rest.keys() <= {"cut"} and 0 < len(leaves) <= k and all(type(it) is list and len(it) == 2 for it in leaves)
        ):
            links, sizes = [*(link for link, _ in leaves), *parity, *rest.values()], tuple(size for _, size in leaves)
            blocks = tuple(it.multihash for it in links if isinstance(it, CID) and it.is_leaf and not it.is_identity)
            policy = Redundancy(k, len(parity))
            has_sizes = all(type(it) is int and 0 < it <= MAX_LEAF_BYTES for it in sizes)
            if policy.is_valid_code and has_sizes and len(set(blocks)) == len(links):
                if not rest:
                    return Stripe(policy, blocks, sizes)
                stripe = Stripe(policy, blocks[:-1], sizes, blocks[-1])
                if min(sizes) > header_bytes(stripe.cut) and stripe.leaf_sizes[0] <= MAX_LEAF_BYTES:
                    return stripe
    raise errors.Malformed(f"the stripe map {cid} has an invalid stripe")


def cuts_in(cid: CID, data: Buffer) -> list[Stripe]:
    """Return the stripes of cut leaves in a block of any kind."""
    if is_map_cid(cid) and b'{"cut":' in bytes(data):
        with contextlib.suppress(errors.Malformed):
            return [it for it in decode(cid, data).stripes if it.cut]
    return []


def walk(
    load: Callable[[CID], bytes], roots: Iterable[CID],
    on_unreadable: Callable[[CID, errors.P2pfsError], None] | None = None,
) -> Iterator[tuple[CID, MapBlock]]:
    """Yield each block of these maps once. Raises Malformed and what `load` raises, or else tells `on_unreadable`."""
    pending, seen = list(roots), set[CID]()
    while pending:
        if (cid := pending.pop()) not in seen:
            seen.add(cid)
            try:
                content = decode(cid, load(cid))
            except errors.P2pfsError as error:
                if on_unreadable is None:
                    raise
                on_unreadable(cid, error)
                continue
            yield cid, content
            pending += reversed(content.maps)


class MapBuilder:
    """Builds a map in bounded memory. Its methods return the blocks that have become complete."""

    def __init__(self, stripes: Iterable[Stripe] = (), maps: Iterable[CID] = ()) -> None:
        """It may begin with what another builder has, or with a few stripes."""
        self.stripes = list(stripes)
        self.maps = list(maps)
        """Together with `stripes`, everything that was added."""

    def add(self, stripe: Stripe) -> list[Block]:
        """Add a stripe."""
        self.stripes.append(stripe)
        if len(self.stripes) >= MAX_STRIPES:
            return self._flush(cut=True) + self._flush(cut=False)
        is_due = stripe.cut and sum(bool(it.cut) for it in self.stripes) >= MAX_WITH_CUTS
        return self._flush(cut=True) if is_due else []

    def _flush(self, cut: bool) -> list[Block]:
        if not (stripes := [it for it in self.stripes if bool(it.cut) == cut]):
            return []
        block, self.stripes = encode(MapBlock(stripes)), [it for it in self.stripes if bool(it.cut) != cut]
        return [block, *self.link(block.cid)]

    def link(self, root: CID) -> list[Block]:
        """Include another map."""
        self.maps.append(root)
        if len(self.maps) < MAX_MAPS:
            return []
        block = encode(MapBlock(maps=self.maps))
        self.maps = [block.cid]
        return [block]

    def finish(self) -> tuple[CID | None, list[Block]]:
        """Return the root, which is None if nothing was added."""
        if not self.stripes and len(self.maps) <= 1:
            return next(iter(self.maps), None), []
        self.stripes.sort()
        blocks = self._flush(cut=True) if len(self.stripes) + len(self.maps) > MAX_WITH_CUTS else []
        block = encode(MapBlock(self.stripes, self.maps))
        return block.cid, [*blocks, block]
