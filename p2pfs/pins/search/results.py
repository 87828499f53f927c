"""Sends the rows of a search that may go on for long without finding any."""

import time
from collections.abc import Callable

from p2pfs import errors, green
from p2pfs.formats.ipld.branch import BlockLoader
from p2pfs.formats.ipld.cid import CID
from p2pfs.pins.search.verbs import Unreadable
from p2pfs.protocol import wire
from p2pfs.transfers.streams import FLUSH_BYTES, FLUSH_INTERVAL_S

PAGE_S = 2.0
TURN_S = 0.005
"""How long a search runs before the node's other greenlets get their turn."""
MAX_EXAMPLES = 10
UNREADABLE = (errors.Unavailable, errors.Corrupt, errors.Malformed)
"""One directory that raises these must not hide what the others have."""


class Results:
    """The response to one request."""

    def __init__(self, send_part: Callable[[bytes], None], load: BlockLoader, limit: int) -> None:
        """A `limit` other than 0 makes a page."""
        self._send_part, self._load, self._limit = send_part, load, limit
        self._pending = bytearray()
        self._started_s = self._sent_s = self._turn_s = time.monotonic()
        self._count = 0
        self.unreadable = Unreadable()

    @property
    def is_empty(self) -> bool:
        """Whether nothing was found, and nothing was skipped."""
        return not self._count and not self.unreadable.places

    @property
    def is_page_full(self) -> bool:
        """Whether the search should stop, and say where to go on."""
        if not self._limit:
            return False
        return self._count >= self._limit or time.monotonic() - self._started_s >= PAGE_S

    def add(self, row: object) -> None:
        """Send a row soon."""
        self._count += 1
        self._pending += wire.encode_body(row) + b"\n"
        if len(self._pending) >= FLUSH_BYTES:
            self.flush()

    def skip(self, place: str, error: errors.P2pfsError) -> None:
        """Note that a part of the pins was not searched."""
        places, examples = self.unreadable
        examples += (f"{place[:200]!r}: {error}",)
        self.unreadable = Unreadable(places + 1, examples[:MAX_EXAMPLES])

    def load(self, cid: CID) -> bytes:
        """Read a branch. One that is lost is Unavailable, so that its entries do not seem never to have existed."""
        self.keep_alive()
        try:
            return self._load(cid)
        except errors.NotFound as error:
            raise errors.Unavailable(str(error)) from None

    def keep_alive(self) -> None:
        """Call this at each step. An empty part shows that the node is working, and fails if the client is gone."""
        now_s = time.monotonic()
        if now_s - self._sent_s >= FLUSH_INTERVAL_S:
            self.flush()
        if now_s - self._turn_s >= TURN_S:
            green.sleep(0)
            self._turn_s = time.monotonic()

    def flush(self) -> None:
        """Send the rows that are waiting."""
        self._send_part(bytes(self._pending))
        self._pending.clear()
        self._sent_s = time.monotonic()
