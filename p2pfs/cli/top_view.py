"""Renders the `top` screen. It is kept apart because importing rich takes longer than other commands take to run."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Sequence
from typing import TYPE_CHECKING

from rich.console import Console, Group, RenderableType
from rich.live import Live
from rich.table import Table
from rich.text import Text

from p2pfs.cli.context import counted, lasted, size
from p2pfs.cli.health import ledger_lines
from p2pfs.cli.output import one_line
from p2pfs.terminal import printable

if TYPE_CHECKING:
    from p2pfs.cli.top_state import NodeHistory, Rates
    from p2pfs.client.answers import Peer
    from p2pfs.client.reports import Status

STYLES = {"healthy": "bold green", "degraded": "bold yellow", "at-risk": "bold red", "lost": "bold red",
          "alive": "green", "draining": "cyan", "suspect": "yellow", "dead": "red", "no-disk": "red"}
BARS = " ▁▂▃▄▅▆▇█"
ROOM_BAR = 10
MAX_REASONS = 4
OTHER_LINES = 13
"""Screen lines used by everything other than nodes and reasons."""


class View:
    """Renders a `NodeHistory`."""

    @staticmethod
    def screen() -> Live:
        """Return a context manager that takes over the whole terminal."""
        return Live(console=Console(), screen=True, auto_refresh=False)

    @staticmethod
    def print(watched: NodeHistory, address: str) -> None:
        """Print one frame to standard output."""
        console = Console(height=10_000)
        console.print(View.picture(watched, address, console))

    @staticmethod
    def picture(watched: NodeHistory, address: str, console: Console | None = None) -> RenderableType:
        """Build the current frame for the console's width and height."""
        console = console or Console()
        if watched.last is None:
            return _line(watched.error or f"asking {address} ...", "red" if watched.error else "")
        status, peers = watched.last.status, watched.last.peers
        lines: list[RenderableType] = [*_verdict(watched, status, peers)]
        most = max(1, console.height - OTHER_LINES - min(MAX_REASONS, len(status.reasons)))
        most = max(1, most - 2 * (status.ledger is not None))
        lines += [Text(), _nodes(peers, most, console.width), Text(), *_work(watched, status), Text()]
        lines += _traffic(watched.rates, console.width)
        if console.is_terminal:
            lines.append(_line("q: quit", "dim"))
        return Group(*lines)


def _line(text: str, style: str = "") -> Text:
    return Text(one_line(printable(text)), style=style, no_wrap=True, overflow="ellipsis")


def _verdict(watched: NodeHistory, status: Status, peers: Sequence[Peer]) -> Iterator[Text]:
    assert watched.last is not None
    ago_s = time.monotonic() - watched.last.at
    if watched.error:
        yield _line(f"{status.node} does not answer; this view is {lasted(ago_s)} old: {watched.error}", "bold red")
    away = sum(peer.state not in ("alive", "draining") for peer in peers)
    first = _line(status.verdict, STYLES.get(status.verdict, ""))
    first.append(f"  {counted(len(peers), 'node')}{f', {away} of them unhealthy' if away else ''}", "default")
    seen = time.strftime("%H:%M:%S", time.localtime(time.time() - ago_s))
    first.append(f"; as {printable(status.node)} sees it, {seen}", "dim")
    yield first
    for reason in status.reasons[:MAX_REASONS]:
        yield _line(f"  {reason}")


def _nodes(peers: Sequence[Peer], most: int, width: int) -> Table:
    """Build the table of nodes. If not all fit, the unhealthy ones come first."""
    table = Table(box=None, pad_edge=False, header_style="dim", padding=(0, 2, 0, 0))
    columns: list[tuple[str, int, Callable[[Peer], Text]]] = [
        ("NODE", 0, lambda peer: _line(f"{peer.name}{'*' if peer.self else ''}")),
        ("STATE", 0, lambda peer: _line(peer.state, STYLES.get(peer.state, ""))),
        ("ROOM", 0, _room),
        ("ZONE", 70, lambda peer: _line(peer.zone or "-")),
        ("RTT", 80, lambda peer: _line("-" if peer.rtt_ms is None else f"{peer.rtt_ms:.1f} ms")),
        ("VERSION", 90, lambda peer: _line(peer.version)),
        ("TROUBLE", 110, lambda peer: _line(peer.error)),
    ]
    shown = [column for column in columns if width >= column[1]]
    for title, _, _ in shown:
        table.add_column(title, no_wrap=True, overflow="ellipsis")
    rows = sorted(peers, key=lambda peer: (peer.state == "alive", peer.name)) if len(peers) > most else peers
    for peer in rows[:most]:
        table.add_row(*(cell(peer) for _, _, cell in shown))
    if len(rows) > most:
        table.add_row(_line(f"and {len(rows) - most} more", "dim"))
    return table


def _room(peer: Peer) -> Text:
    if peer.used is None or peer.free is None or not peer.used + peer.free:
        return _line("-" if peer.used is None else f"{size(peer.used)} used")
    part = peer.used / (peer.used + peer.free)
    full = round(part * ROOM_BAR)
    bar = Text("█" * full, "red" if part > 0.9 else "blue", no_wrap=True)
    bar.append("░" * (ROOM_BAR - full), "dim")
    return bar.append(f" {size(peer.free)} free", "default")


def _work(watched: NodeHistory, status: Status) -> Iterator[Text]:
    rates = watched.rates[-1] if watched.rates else None
    if status.left_bytes:
        to_go = "time remaining unknown" if status.time_to_go_s is None else f"{lasted(status.time_to_go_s)} to go"
        here = f"; {size(int(rates.repaired))}/s here" if rates else ""
        yield _line(f"repair  {size(status.left_bytes)} to copy or move, {to_go}{here}")
    elif status.shortage:
        yield _line("repair  not possible until there is another node")
    else:
        yield _line("repair  nothing to do")
    if status.ledger is not None:
        yield from (_line(f"{title:<8}{text}") for title, text in ledger_lines(status.ledger))
    scrub = status.scrub
    if scrub is None:
        return
    if scrub.done is not None and scrub.total:
        pace = watched.scrubbed_shards_s
        to_go = f", {lasted((scrub.total - scrub.done) / pace)} to go" if pace else ""
        yield _line(f"scrub   {100 * scrub.done // scrub.total} % of this node's blocks{to_go}")
    elif scrub.oldest_s is None:
        yield _line("scrub   not every block has been verified yet")
    else:
        yield _line(f"scrub   every block verified within {lasted(scrub.oldest_s)} (target: {lasted(scrub.period_s)})")


def _traffic(rates: Sequence[Rates], width: int) -> Iterator[Text]:
    """Yield this node's user traffic and latency: the current values, and graphs of the last few minutes."""
    rows: tuple[tuple[str, Callable[[Rates], float], Callable[[float], str]], ...] = (
        ("in", lambda it: it.received, lambda value: f"{size(int(value))}/s"),
        ("out", lambda it: it.sent, lambda value: f"{size(int(value))}/s"),
        ("requests", lambda it: it.requests, lambda value: f"{value:.1f}/s"),
        ("wait", lambda it: it.answer_s, lambda value: lasted(value) if value else "-"),
    )
    for title, figure, worded in rows:
        values = [figure(it) for it in rates]
        line = _line(f"{title:<9}{worded(values[-1] if values else 0.0):>12}  ")
        line.append(bars(values, max(0, min(60, width - 40))), "blue")
        yield line.append(f"  max {worded(max(values, default=0.0))}", "dim")


def bars(values: Sequence[float], width: int) -> str:
    """Return a sparkline scaled to the highest value. If there are too many values, each bar shows several."""
    if not values or not width:
        return ""
    step = -(-len(values) // width)
    heights = [max(values[max(0, end - step) : end]) for end in range(len(values), 0, -step)][::-1]
    highest = max(heights) or 1.0
    return "".join(BARS[-(-int(1000 * height / highest) * (len(BARS) - 1) // 1000)] for height in heights)
