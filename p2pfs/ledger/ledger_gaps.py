"""Gaps: the ledger was continued without a majority of its voters, which may have acknowledged later changes.

A gap is a row, so that every member knows of it, also after a restart. Buckets stay open, but nothing is collected
until the operator accepts the loss: the blocks of the missing objects may still be there.
"""

import json
from collections.abc import Iterable, Mapping, Sequence

from p2pfs.formats.problems import Advice, Problem, run
from p2pfs.ledger.rows import GAP, Row, RowKey, value_of
from p2pfs.units import format_time

ACCEPT_LOSS = run("ledger", "accept-loss", only_if="accept-loss")
_MAX_MS = 2**45


def gap_rows(names: Mapping[str, str], since_ms: int, term: int) -> list[Row]:
    """Return a row for each forgotten voter. `names` is by member id. The term keeps earlier gaps from being replaced.
    """
    return [
        Row(RowKey(GAP, "", id, term), 0, json.dumps({"node": name, "since": since_ms}))
        for id, name in sorted(names.items())
    ]


def last_change_ms(rows: Iterable[Row]) -> int:
    """Return the latest time in these rows, or 0. Changes that a ledger with them lacks were made later."""
    return max((at for row in rows if type(at := value_of(row).get("at")) is int and 0 < at < _MAX_MS), default=0)


def loss_text(since_ms: int) -> str:
    """Say what may be lost."""
    since = format_time(since_ms // 1000) if since_ms else "the first one"
    return f"acknowledged changes to buckets since {since} may be lost"


def gap_problem(gaps: Sequence[Row]) -> Problem | None:
    """Return the problem that these rows record, if there are any."""
    if not gaps:
        return None
    values = list(map(value_of, gaps))
    names = sorted({str(it.get("node")) for it in values})
    return Problem("degraded", (
        f"{loss_text(min(it.get('since', 0) for it in values))}: the ledger went on without {', '.join(names)}, and so "
        "without a majority of its voters. No garbage is collected. Start those nodes if you can, or import a backup "
        "or their ledger.jsonl with `p2pfs-cli s3 import`; then `p2pfs-cli ledger accept-loss` gives up the rest"
    ), (*(Advice("bring-back-node", name) for name in names[:5]), ACCEPT_LOSS))
