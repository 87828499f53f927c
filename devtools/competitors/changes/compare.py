"""Sends each version with every program, and prints the bytes on the wire, the time and the CPU time of both ends."""

import contextlib
import os
import tempfile
from collections.abc import Iterator, Mapping
from pathlib import Path

from devtools.competitors.changes import tools
from devtools.competitors.changes.series import FIRST, Series
from devtools.competitors.changes.tools import CLIENT, SERVER, Transfer
from devtools.demo import is_same_tree
from devtools.harness.network import Network
from devtools.harness.processes import measure, run

JOB = "changes"
PROGRAMS = ("rsync", "restic", "rclone")
SLOW_RATE, SLOW_DELAY_S = "100mbit", 0.030
LINKS = {"fast": "unlimited", "slow": "100 Mbit/s, 30 ms"}


def compare(series: Mapping[str, Series], links: list[str]) -> None:
    """Print a table for each link. Needs root. Raises RuntimeError if a copy differs from its source."""
    for link in links:
        print(f"\n| {LINKS[link]}: MB; s; CPU s | store | get | rsync up | rsync down | restic |\n{'|---' * 6}|")
        for name, make in series.items():
            with tempfile.TemporaryDirectory(prefix="p2pfs-changes-") as folder, Network(2) as network:
                _run_series(network, name, make, Path(folder), link == "slow")


def _run_series(network: Network, name: str, make: Series, folder: Path, is_slow: bool) -> None:
    (source := folder / "source").mkdir()
    with tools.transfers(network, source, folder) as transfers:
        for title in make(source):
            # The first version only takes long on the slow link, and shows nothing but its rate.
            is_shown = not is_slow or title != FIRST
            with _slow(network) if is_slow and is_shown else contextlib.nullcontext():
                cells = [_measure(network, transfer, source) for transfer in transfers]
            if is_shown:
                print(f"| {name}: {title} | {' | '.join(cells)} |", flush=True)


def _measure(network: Network, transfer: Transfer, source: Path) -> str:
    os.sync()  # what the last program has left unwritten is not this one's
    before = _wire_bytes(network)
    cost = measure([*network.inside(CLIENT), *transfer.command], [transfer.server_pid])
    sent = _wire_bytes(network) - before
    if transfer.copy is not None and not is_same_tree(source, transfer.copy):
        raise RuntimeError(f"after {transfer.title}, {transfer.copy} differs from its source")
    return f"{sent / 1e6:.2f}; {cost.seconds:.2f}; {cost.cpu_s:.2f}"


def _wire_bytes(network: Network) -> int:
    """Count both directions. A burst has one header, as with segmentation offload."""
    counters = Path("/sys/class/net", network.names[CLIENT], "statistics")
    return sum(int((counters / name).read_text()) for name in ("rx_bytes", "tx_bytes"))


@contextlib.contextmanager
def _slow(network: Network) -> Iterator[None]:
    with contextlib.ExitStack() as stack:
        for side in (SERVER, CLIENT):
            qdisc = ("tc", "-n", network.names[side], "qdisc")
            run(*qdisc, "add", "dev", "eth0", "root", "tbf", "rate", SLOW_RATE, "burst", "128k", "latency", "200ms")
            stack.callback(run, *qdisc, "del", "dev", "eth0", "root")
            stack.enter_context(network.slow(side, SLOW_DELAY_S / 2))
        yield
