"""Makes the records that no other node has durable on the data disks, before they are acknowledged."""

from collections.abc import Callable, Iterable, Sequence

from p2pfs import errors, green
from p2pfs.base.batcher import Batcher
from p2pfs.catalog.catalog_dump import pin_line
from p2pfs.catalog.pins import Pin

SYNC_TIMEOUT_S = 90.0
"""Longer than disks take to spin up, or to be found stalled one after another."""


class TailWriter:
    """Collects changes that have reached `data_dir`. Those that arrive during one sync share the next."""

    def __init__(self, has_disks: Callable[[], bool], write: Callable[[str, Sequence[tuple[int, str]]], None]) -> None:
        """`write` takes lines of the catalog and of each ledger `seq`, and returns once they are durable."""
        self.syncs = 0
        self._has_disks, self._write = has_disks, write
        self._pins: list[Pin] = []
        self._ledger: list[tuple[int, str]] = []
        self._group = green.Group("tail")
        self._batcher: Batcher[None, None] = Batcher(self._group, "tail", self._sync_batch, 2**31)

    def close(self) -> None:
        """Wait for the write in hand, and fail the other waiters."""
        self._group.close()

    def add_pins(self, pins: Iterable[Pin]) -> None:
        """Queue records for the next `sync`."""
        if self._has_disks():
            self._pins += pins

    def add_change(self, seq: int, lines: bytes) -> None:
        """Queue a step of the ledger for the next `sync`."""
        if self._has_disks():
            self._ledger.append((seq, lines.decode("ascii")))

    def sync(self) -> None:
        """Wait until all that was added is durable. Raises DeadlinePassed, after which it stays queued."""
        if self._pins or self._ledger:
            self._batcher.submit(None, SYNC_TIMEOUT_S)

    def _sync_batch(self, waiters: list[None]) -> list[None]:
        pins, changes = list(self._pins), list(self._ledger)
        if pins or changes:
            try:
                self._write(b"".join(map(pin_line, pins)).decode("ascii"), changes)
            except errors.Busy as error:  # a refusal would promise that nothing has changed
                raise errors.DeadlinePassed(f"the change was made, but is only in data_dir so far: {error}") from None
            del self._pins[: len(pins)], self._ledger[: len(changes)]
            self.syncs += 1
        return waiters
