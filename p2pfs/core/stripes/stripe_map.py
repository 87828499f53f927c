"""Encodes the stripe map, an immutable DAG of dag-json blocks that lists the stripes of a pin.

See docs/internals/STORE.md.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any, NamedTuple

from p2pfs import errors
from p2pfs.core.ipld import dag_cbor_json
from p2pfs.core.ipld.balanced import Block
from p2pfs.core.ipld.cid import CID, DAG_JSON, RAW
from p2pfs.core.ipld.multihash import SHA2_256, Buffer, multihash
from p2pfs.core.redundancy import Redundancy, is_map_cid
from p2pfs.core.stripes.stripe import Stripe

CODE = "rs-cauchy-gf256"
MAX_STRIPES = 256
MAX_MAPS = 1024
"""The most stripes, and the most links to other map blocks, in one block."""
MAX_LEAF_BYTES = 2 * 1024 * 1024


class MapBlock(NamedTuple):
    """The content of one block of a map."""

    stripes: Sequence[Stripe] = ()
    maps: Sequence[CID] = ()


def encode(content: MapBlock) -> Block:
    """Encode a map block."""
    stripes = [
        {
            "k": it.policy.data,
            "leaves": [[_link(CID(RAW, leaf)), size] for leaf, size in zip(it.leaves, it.leaf_sizes, strict=True)],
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
        case {"k": int(k), "leaves": list(leaves), "parity": list(parity), **unknown} if (
            not unknown and 0 < len(leaves) <= k and all(type(it) is list and len(it) == 2 for it in leaves)
        ):
            links, sizes = [*(link for link, _ in leaves), *parity], tuple(size for _, size in leaves)
            blocks = tuple(it.multihash for it in links if isinstance(it, CID) and it.is_leaf and not it.is_identity)
            policy = Redundancy(k, len(parity))
            has_sizes = all(type(it) is int and 0 < it <= MAX_LEAF_BYTES for it in sizes)
            if policy.is_valid_code and has_sizes and len(set(blocks)) == len(links):
                return Stripe(policy, blocks, sizes)
    raise errors.Malformed(f"the stripe map {cid} has an invalid stripe")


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

    def __init__(self) -> None:
        self.stripes: list[Stripe] = []
        self.maps: list[CID] = []
        """Together with `stripes`, everything that was added."""

    def add(self, stripe: Stripe) -> list[Block]:
        """Add a stripe."""
        self.stripes.append(stripe)
        if len(self.stripes) < MAX_STRIPES:
            return []
        block, self.stripes = encode(MapBlock(self.stripes)), []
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
        block = encode(MapBlock(sorted(self.stripes), self.maps))
        return block.cid, [block]
