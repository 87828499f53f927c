"""Handles RECOVER, which reads the disks of another node."""

from __future__ import annotations

import contextlib
import os

from p2pfs import errors, green
from p2pfs.core.protocol import wire
from p2pfs.core.protocol.wire import Line
from p2pfs.net.server import Session
from p2pfs.node.recovery.foreign_disks import recover_blocks
from p2pfs.node.services import Services

MAX_PATHS = 256
_running = green.Semaphore(1)


def recover_disks(services: Services, session: Session, line: Line) -> None:
    """RECOVER: walk all pins and objects, and store the blocks that are on these disks and on no member."""
    paths = _read_request(session.body())
    if not _running.acquire(timeout=0):
        raise errors.Refused("this node is reading other disks already; try again when that has ended")
    try:
        result = recover_blocks(services, session, paths)
    finally:
        _running.release()
    session.reply(wire.dump_json(result))


def _read_request(body: bytes) -> list[str]:
    request = wire.parse_json(body, dict)
    paths = request.pop("paths", None)
    if request or not isinstance(paths, list) or not 0 < len(paths) <= MAX_PATHS or not all(map(_is_path, paths)):
        raise errors.UsageError(f"RECOVER takes `paths`, up to {MAX_PATHS} absolute paths on the node's machine")
    return paths


def _is_path(value: object) -> bool:
    with contextlib.suppress(UnicodeEncodeError):
        return isinstance(value, str) and os.path.isabs(value) and b"\0" not in os.fsencode(value)
    return False
