"""Summarizes where the blocks of a REF are, without a row for each block."""

from __future__ import annotations

from collections import Counter
from typing import NamedTuple

from p2pfs.client.answers import Explanation
from p2pfs.client.parity_text import coding_text, survives_text
from p2pfs.gateway.common.node_client import NodeClient


class PlacementSummary(NamedTuple):
    """How a REF is stored."""

    totals: Explanation
    holders: dict[str, int]
    """The number of its blocks, including parity, on each node."""
    policy: str | None
    """Its erasure code in words, or null with replicas."""
    safety: str | None
    """What its stripes survive, in words."""


def summarize(node: NodeClient, ref: str) -> PlacementSummary:
    """Ask the node about every block of a REF, and count them."""
    rows = node.explain(ref)
    holders: Counter[str] = Counter()
    stripes = 0
    for row in rows:
        holders.update(row.holders)
        if row.stripe is not None and row.stripe.number > stripes:
            stripes = row.stripe.number
            for block in row.stripe.blocks:
                holders.update({it.node for it in block.copies} if block.kind != "leaf" else ())
    end = rows.end
    safety = survives_text(end.survives) if end.survives else None
    return PlacementSummary(end, dict(sorted(holders.items())), end.coding and coding_text(end.coding), safety)
