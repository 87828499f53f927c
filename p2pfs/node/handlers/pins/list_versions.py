"""Handles VERSIONS, which lists the versions of a name."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import pairwise
from typing import Any

from p2pfs import errors
from p2pfs.core.meta.pins import Pin
from p2pfs.core.protocol.wire import Line
from p2pfs.net.server import Session
from p2pfs.node.handlers.responses import send_rows
from p2pfs.node.pins.listing import pin_row
from p2pfs.node.services import Services

MAX_COMPARED_BLOCKS = 256 * 1024
"""Versions with more blocks than this are not compared. A comparison of this size takes about 30 MB."""


def versions(services: Services, session: Session, line: Line) -> None:
    """VERSIONS: list the pins of a name, each with the blocks it shares with the previous version."""
    name = line.args[0]
    if not _is_pinned(services, name):
        raise errors.NotFound(f"no pin is called {name[:200]!r}")

    def pins() -> Iterator[Pin | None]:
        after = None
        while page := services.replicated_catalog.run(services.replicated_catalog.catalog.named, name, after, 100):
            yield from page
            after = page[-1]
        yield None

    def rows() -> Iterator[dict[str, Any]]:
        cached: set[bytes] | None = None
        for pin, previous in pairwise(pins()):
            assert pin is not None
            blocks = cached if cached is not None else _blocks(services, pin)
            cached, count, size = _shared_blocks(services, blocks, previous)
            yield {**pin_row(pin), "shared_blocks": count, "shared_bytes": size}

    send_rows(session, rows())
    session.reply()


def _is_pinned(services: Services, name: str) -> bool:
    """Report whether a pin has this name, catching up with the peers if none is found locally."""
    def exists() -> bool:
        return services.replicated_catalog.run(services.replicated_catalog.catalog.find_name, name) is not None

    if exists():
        return True
    services.anti_entropy.catch_up()
    return exists()


def _blocks(services: Services, pin: Pin) -> set[bytes] | None:
    if pin.blocks > MAX_COMPARED_BLOCKS:
        return None
    try:
        return {node.cid.multihash for node in services.reader.walk(pin.cid)}
    except errors.P2pfsError:
        return None


def _shared_blocks(
    services: Services, blocks: set[bytes] | None, previous: Pin | None
) -> tuple[set[bytes] | None, int | None, int | None]:
    """Return the previous version's blocks, and the number and total bytes of those that are also in `blocks`."""
    if previous is None or previous.blocks > MAX_COMPARED_BLOCKS:
        return None, None, None
    previous_blocks: set[bytes] = set()
    count = size = 0
    try:
        for node in services.reader.walk(previous.cid):
            previous_blocks.add(node.cid.multihash)
            if blocks is not None and node.cid.multihash in blocks:
                count += 1
                size += node.size
    except errors.P2pfsError:  # a version that has lost a branch block is still listed
        return None, None, None
    return (previous_blocks, None, None) if blocks is None else (previous_blocks, count, size)
