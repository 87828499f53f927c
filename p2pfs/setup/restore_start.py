"""The last part of `restore`: starts the node, offers to accept its state, and reports its health; or says how."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Iterator
from pathlib import Path

from p2pfs import errors
from p2pfs.client.client import Client
from p2pfs.client.rpc.connection_pool import SYSTEM_SOCKET
from p2pfs.core.json_records import encode
from p2pfs.core.protocol.doubts import CLOCK
from p2pfs.core.status.digest import digest
from p2pfs.setup import accept, new_disks, system_service
from p2pfs.setup.service_user import has_systemd
from p2pfs.store.meta.members_file import has_other_members
from p2pfs.store.metadata_copy.disk_copy import LEDGER

HEALTH_WAIT_S = 20.0
POLL_S = 0.5


def start_service(data_dir: Path, disks: list[str], are_buckets_open: bool, is_confirmed: bool) -> Iterator[str]:
    """Yield what happens. `is_confirmed` accepts the restored state without asking. Raises P2pfsError."""
    yield from _check_fstab(disks)
    yield ""
    yield from system_service.start()
    if not has_systemd():
        yield from next_steps(data_dir, are_buckets_open, SYSTEM_SOCKET)
        return
    if not has_other_members(data_dir):  # otherwise they confirm its state
        yield from _offer(is_confirmed)
    yield "\nRepeat any backup that the failure has interrupted, and make a new kit with `p2pfs-cli recovery-kit FILE`."
    yield from _health()


def _check_fstab(paths: list[str]) -> Iterator[str]:
    disks = []
    for path in paths:
        with contextlib.suppress(errors.P2pfsError):  # the node reports a disk that it cannot use
            disks.append(new_disks.inspect(path, 0))
    yield from filter(None, [new_disks.boot_advice(disks)])


def _offer(is_confirmed: bool) -> Iterator[str]:
    for is_for_clock in sorted({it.kind == CLOCK for it in accept.request(SYSTEM_SOCKET).doubts if it.is_reported}):
        if not (is_for_clock and is_confirmed):  # --yes does not vouch for the date
            yield ""
            if refusal := (yield from accept.offer(SYSTEM_SOCKET, is_for_clock, is_confirmed)):
                yield f"The node runs, but {refusal}."


def _health() -> Iterator[str]:
    """Wait a moment for the node's first checks."""
    end = time.monotonic() + HEALTH_WAIT_S
    with Client(SYSTEM_SOCKET) as client:
        while (status := client.status()).verdict != "healthy" and time.monotonic() < end:
            time.sleep(POLL_S)
    yield f"p2pfs-cli status says: {status.verdict}"
    yield from (f"  {it}" for it in digest(encode(status)).lines())


def next_steps(data_dir: Path, are_buckets_open: bool, socket: str) -> Iterator[str]:
    """Say what a restored node needs after the operator has started it."""
    yield "\nIt may have run without these disks, so it frees no space until its state is confirmed."
    if (data_dir / LEDGER).exists():
        yield "Buckets open at once." if are_buckets_open else "Buckets are closed until then."
    if has_other_members(data_dir):
        yield "Another member confirms it."
    else:
        yield "Once it runs, this command shows what it has, and asks you to confirm that:"
        yield f"  {accept.accept_command(socket)}"
