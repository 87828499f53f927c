"""Directories that stand for the disks of a node."""

import signal
from pathlib import Path

from devtools.harness.cluster import Node, wait_until
from p2pfs import Client

WAIT_S = 90


def make_disks(folder: Path, count: int) -> list[Path]:
    disks = [folder / f"disk-{number}" for number in range(count)]
    for disk in disks:
        disk.mkdir()
    return disks


def configure(node: Node, disks: list[Path]) -> None:
    """List the disks in the node's configuration, and reload the node if it runs."""
    node.config = node.folder / f"{node.name}.ini"
    node.config.write_text(f"[storage]\ndisks = {', '.join(map(str, disks))}\n")
    if node.process is not None:
        node.signal(signal.SIGHUP)


def await_state(node: Node, disk: Path, state: str) -> None:
    def has_state() -> bool:
        with Client(str(node.control)) as client:
            return any((row.path, row.state) == (str(disk), state) for row in client.disks(cluster=False))

    wait_until(has_state, WAIT_S, f"{disk} is {state}")
