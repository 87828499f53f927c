"""Implements `explain`, which shows where the blocks and stripes of a REF are."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import TYPE_CHECKING

from p2pfs.cli.invocation import Invocation, exact_bytes, jsonable, number, plural

if TYPE_CHECKING:
    from p2pfs.client.answers import Explanation, Placement
    from p2pfs.client.parity_answers import Copy, StripePlacement


def explain(call: Invocation) -> int:
    """Print a line for each block, then the totals. Exits with 1 if a block or stripe has too little redundancy."""
    explained = call.client.explain(call.ref)
    if call.output.is_json:
        call.output.rows((jsonable(block), "") for block in explained)
    else:
        call.output.rows(({}, line) for line in _lines(explained))
    end = explained.end
    call.output.result(jsonable(end), "\n".join(_summary(end)))
    return 1 if end.below_wanted or end.lost or _weak_stripes(end) else 0


def _lines(blocks: Iterable[Placement]) -> Iterator[str]:
    """Yield the lines of the blocks. A whole stripe is shown in place of its first leaf."""
    shown = 0
    for block in blocks:
        if block.stripe is None:
            places = ", ".join(block.holders) if block.copies is None else _places(block.copies)
            missing = f"; {block.missing} missing, owners {', '.join(block.owners)}" if block.missing else ""
            yield f"{block.cid!s:<59}  {block.kind:<6}  {number(block.bytes):>8}  on {places or 'nobody'}{missing}"
        elif block.stripe.number > shown:
            shown = block.stripe.number
            yield from _stripe_lines(block.stripe)


def _stripe_lines(stripe: StripePlacement) -> Iterator[str]:
    from p2pfs.client.parity_text import survives_text

    state = survives_text(stripe.survives) if stripe.survives.disks >= 0 else "too few blocks to rebuild the others"
    yield f"stripe {stripe.number}, parity {stripe.code}: {state}"
    for block in stripe.blocks:
        is_placed = block.owner is None or block.owner in [it.node for it in block.copies]
        yield (
            f"  {block.cid!s:<59}  {block.kind:<6}  {number(block.bytes):>8}  on {_places(block.copies) or 'nobody'}"
            + ("" if is_placed else f"; owner {block.owner}")
        )


def _places(copies: list[Copy]) -> str:
    return ", ".join(f"{it.node}:{it.disk}" if it.disk else it.node for it in copies)


def _weak_stripes(end: Explanation) -> int:
    stripes = end.stripes
    return 0 if stripes is None else stripes.degraded + stripes.at_risk + stripes.unreachable + stripes.lost


def _summary(end: Explanation) -> Iterator[str]:
    totals = f"{plural(end.blocks, 'block')}, {exact_bytes(end.bytes)}"
    silent = f"; did not answer: {', '.join(end.unreachable)}" if end.unreachable else ""
    asked = f"{plural(end.asked, 'member')} asked{silent}"
    if end.coding is None and end.stripes is None:
        yield (
            f"{totals}: {end.wanted} replicas wanted, each block has at least {end.fewest}; "
            f"{end.below_wanted} blocks under-replicated, {end.lost} lost; {asked}"
        )
        yield end.advice
        return
    from p2pfs.client.parity_text import coding_text, survives_text
    from p2pfs.content.stripes.rules.counts import cost_text

    policy = "" if end.coding is None else f"{coding_text(end.coding)}; "
    stripes = f"{plural(end.stripes.stripes, 'stripe')}, {_weak_stripes(end)} weakened; " if end.stripes else ""
    yield f"{totals}: {policy}{stripes}{plural(end.lost, 'block')} lost; {asked}"
    state = "" if end.survives is None else survives_text(end.survives)
    if end.stored_bytes is not None:
        yield f"it takes {cost_text(end.bytes, end.stored_bytes)}; {state}"
    if end.advice != state:
        yield end.advice
