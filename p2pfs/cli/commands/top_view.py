"""Renders the `top` screen. It is kept apart because importing rich takes longer than other commands take to run."""

import time
from collections.abc import Callable, Iterator, Sequence

from rich.console import Console, Group, RenderableType
from rich.live import Live
from rich.table import Table
from rich.text import Text

from p2pfs.base.terminal import printable
from p2pfs.cli.commands.status import ledger_lines
from p2pfs.cli.invocation import format_seconds, plural, size
from p2pfs.cli.output import one_line
from p2pfs.client.parity_text import stripes_text
lazy from p2pfs.admin.status_verbs import Peer, Status
lazy from p2pfs.cli.commands.top_state import NodeHistory, Rates

STYLES = {"healthy": "bold green", "degraded": "bold yellow", "at-risk": "bold red", "lost": "bold red",
          "alive": "green", "draining": "cyan", "suspect": "yellow", "dead": "red", "no-disk": "red", "away": "dim"}
BARS = " ▁▂▃▄▅▆▇█"
USAGE_BAR_WIDTH = 10
NEARLY_FULL = 0.9
MAX_REASONS = 4
OTHER_LINES = 13
"""Screen lines used by everything other than nodes and reasons."""


class TopView:
    """Renders a `NodeHistory`."""

    @staticmethod
    def screen() -> Live:
        """Return a context manager that takes over the whole terminal."""
        return Live(console=Console(), screen=True, auto_refresh=False)

    @staticmethod
    def print(history: NodeHistory, address: str) -> None:
        """Print one frame to standard output."""
        console = Console(height=10_000)
        console.print(TopView.render(history, address, console))

    @staticmethod
    def render(history: NodeHistory, address: str, console: Console | None = None) -> RenderableType:
        """Build the current frame for the console's width and height."""
        console = console or Console()
        if history.last is None:
            return _line(history.error or f"asking {address} ...", "red" if history.error else "")
        status, peers = history.last.status, history.last.peers
        lines: list[RenderableType] = [*_verdict(history, status, peers)]
        max_rows = max(1, console.height - OTHER_LINES - min(MAX_REASONS, len(status.reasons)))
        max_rows = max(1, max_rows - 2 * (status.ledger is not None) - bool(stripes_text(status.stripes)))
        lines += [Text(), _nodes(peers, max_rows, console.width), Text(), *_background_work(history, status), Text()]
        lines += _traffic(history.rates, console.width)
        if console.is_terminal:
            lines.append(_line("q: quit", "dim"))
        return Group(*lines)


def _line(text: str, style: str = "") -> Text:
    return Text(one_line(printable(text)), style=style, no_wrap=True, overflow="ellipsis")


def _verdict(history: NodeHistory, status: Status, peers: Sequence[Peer]) -> Iterator[Text]:
    assert history.last is not None
    ago_s = time.monotonic() - history.last.at
    if history.error:
        yield _line(
            f"{status.node} does not answer; this view is {format_seconds(ago_s)} old: {history.error}", "bold red"
        )
    unhealthy = sum(peer.state not in ("alive", "draining", "away") for peer in peers)
    first = _line(status.verdict, STYLES.get(status.verdict, ""))
    first.append(f"  {plural(len(peers), 'node')}{f', {unhealthy} of them unhealthy' if unhealthy else ''}", "default")
    if full := sum(peer.state == "alive" and _used_share(peer) > NEARLY_FULL for peer in peers):
        first.append(f", {full} nearly full", "bold yellow")  # its reason is among the last, which may not fit
    seen = time.strftime("%H:%M:%S", time.localtime(time.time() - ago_s))
    first.append(f"; as {printable(status.node)} sees it, {seen}", "dim")
    yield first
    shown = status.reasons if len(status.reasons) <= MAX_REASONS else status.reasons[: MAX_REASONS - 1]
    for reason in shown:
        yield _line(f"  {reason}")
    if more := len(status.reasons) - len(shown):
        yield _line(f"  and {more} more; p2pfs-cli status lists them", "dim")


def _nodes(peers: Sequence[Peer], max_rows: int, width: int) -> Table:
    """Build the table of nodes. If not all fit, the unhealthy ones come first."""
    table = Table(box=None, pad_edge=False, header_style="dim", padding=(0, 2, 0, 0))
    columns: list[tuple[str, int, Callable[[Peer], Text]]] = [
        ("NODE", 0, lambda peer: _line(f"{peer.name}{'*' if peer.self else ''}")),
        ("STATE", 0, lambda peer: _line(peer.state, STYLES.get(peer.state, ""))),
        ("ROOM", 0, _usage_bar),
        ("ZONE", 70, lambda peer: _line(peer.zone or "-")),
        ("RTT", 80, lambda peer: _line("-" if peer.rtt_ms is None else f"{peer.rtt_ms:.1f} ms")),
        ("VERSION", 90, lambda peer: _line(peer.version)),
        ("TROUBLE", 110, lambda peer: _line(peer.error)),
    ]
    shown = [column for column in columns if width >= column[1]]
    for title, _, _ in shown:
        table.add_column(title, no_wrap=True, overflow="ellipsis")
    rows = peers if len(peers) <= max_rows else sorted(peers, key=lambda it: (it.state in ("alive", "away"), it.name))
    for peer in rows[:max_rows]:
        table.add_row(*(cell(peer) for _, _, cell in shown))
    if len(rows) > max_rows:
        table.add_row(_line(f"and {len(rows) - max_rows} more", "dim"))
    return table


def _used_share(peer: Peer) -> float:
    return peer.used / (peer.used + peer.free) if peer.used and peer.free is not None else 0.0


def _usage_bar(peer: Peer) -> Text:
    if peer.used is None or peer.free is None or not peer.used + peer.free:
        return _line("-" if peer.used is None else f"{size(peer.used)} used")
    fraction = _used_share(peer)
    full = round(fraction * USAGE_BAR_WIDTH)
    bar = Text("█" * full, "red" if fraction > NEARLY_FULL else "blue", no_wrap=True)
    bar.append("░" * (USAGE_BAR_WIDTH - full), "dim")
    return bar.append(f" {size(peer.free)} free", "default")


def _background_work(history: NodeHistory, status: Status) -> Iterator[Text]:
    rates = history.rates[-1] if history.rates else None
    if status.left_bytes:
        eta = (
            "time remaining unknown" if status.time_to_go_s is None else f"{format_seconds(status.time_to_go_s)} to go"
        )
        local_rate = f"; {size(int(rates.repaired))}/s here" if rates else ""
        yield _line(f"repair  {size(status.left_bytes)} to copy or move, {eta}{local_rate}")
    elif status.shortage:
        yield _line("repair  not possible until there is another node")
    elif status.stripes and (status.stripes.degraded or status.stripes.at_risk):
        yield _line("repair  not possible until there is another disk or node")
    else:
        yield _line("repair  nothing to do")
    if stripes := stripes_text(status.stripes):
        yield _line(f"parity  {stripes}")
    if status.ledger is not None:
        yield from (_line(f"{title:<8}{text}") for title, text in ledger_lines(status.ledger))
    scrub = status.scrub
    if scrub is None:
        return
    if scrub.done is not None and scrub.total:
        rate = history.scrubbed_shards_s
        eta = f", {format_seconds((scrub.total - scrub.done) / rate)} to go" if rate else ""
        yield _line(f"scrub   {100 * scrub.done // scrub.total} % of this node's blocks{eta}")
    elif scrub.oldest_s is None:
        yield _line("scrub   not every block has been verified yet")
    else:
        yield _line(
            f"scrub   every block verified within {format_seconds(scrub.oldest_s)} (target: "
            f"{format_seconds(scrub.period_s)})"
        )


def _traffic(rates: Sequence[Rates], width: int) -> Iterator[Text]:
    """Yield this node's user traffic and latency: the current values, and graphs of the last few minutes."""
    rows: tuple[tuple[str, Callable[[Rates], float], Callable[[float], str]], ...] = (
        ("in", lambda rate: rate.received, lambda value: f"{size(int(value))}/s"),
        ("out", lambda rate: rate.sent, lambda value: f"{size(int(value))}/s"),
        ("requests", lambda rate: rate.requests, lambda value: f"{value:.1f}/s"),
        ("wait", lambda rate: rate.answer_s, lambda value: format_seconds(value) if value else "-"),
    )
    for title, get_value, formatter in rows:
        values = [get_value(rate) for rate in rates]
        line = _line(f"{title:<9}{formatter(values[-1] if values else 0.0):>12}  ")
        line.append(sparkline(values, max(0, min(60, width - 40))), "blue")
        yield line.append(f"  max {formatter(max(values, default=0.0))}", "dim")


def sparkline(values: Sequence[float], width: int) -> str:
    """Return a sparkline scaled to the highest value. If there are too many values, each bar shows several."""
    if not values or not width:
        return ""
    step = -(-len(values) // width)
    heights = [max(values[max(0, end - step) : end]) for end in range(len(values), 0, -step)][::-1]
    highest = max(heights) or 1.0
    return "".join(BARS[-(-int(1000 * height / highest) * (len(BARS) - 1) // 1000)] for height in heights)
