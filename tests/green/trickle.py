"""A client's upload for tests."""

import random
from collections.abc import Callable

from p2pfs import green
from p2pfs.net.pacing.hold_timeout import CHECK_S, STEP_S
from p2pfs.transfers.intake import BytesSource


class Trickle(BytesSource):
    """Delivers pieces of random sizes, and often pauses for longer than a buffer is held."""

    def __init__(self, data: bytes, most: int = 700, on_pause: Callable[[], object] | None = None) -> None:
        """With `on_pause`, a pause lasts until the ingest has nothing left to do, and ends with that call."""
        super().__init__(data)
        self._random, self._most, self._on_pause = random.Random(len(data)), most, on_pause

    def read_arrived(self, view: memoryview) -> int:
        return super().read_arrived(view[: self._random.randrange(self._most)])

    def wait(self, size: int, seconds: float) -> bool:
        green.sleep(0)
        if seconds <= STEP_S:
            return self._random.random() < 0.2
        if self._on_pause is not None:
            if seconds < CHECK_S - 1:  # long timeouts end at a whole second
                green.sleep(seconds)
                return False
            self._on_pause()
        return True
