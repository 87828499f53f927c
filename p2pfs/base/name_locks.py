"""Lets the greenlets that work on the same name take turns."""

import contextlib
import time
import weakref
from collections.abc import Callable, Iterable, Iterator

from p2pfs import errors, green

MAX_WAIT_S = 600.0
CHECK_S = 1.0


class NameLocks:
    """A lock for each name that is in use."""

    def __init__(self) -> None:
        self._locks: weakref.WeakValueDictionary[str, green.Semaphore] = weakref.WeakValueDictionary()

    @contextlib.contextmanager
    def hold(self, names: Iterable[str], check: Callable[[], None] = lambda: None) -> Iterator[None]:
        """Hold the locks of all these names. `check` may end the wait by raising. Raises Busy after MAX_WAIT_S."""
        deadline = time.monotonic() + MAX_WAIT_S
        with contextlib.ExitStack() as held:
            for name in sorted(set(names)):  # in one order, so that no two wait for each other
                lock = self._locks.setdefault(name, green.Semaphore())
                while not lock.acquire(timeout=CHECK_S):
                    check()
                    if time.monotonic() > deadline:
                        raise errors.Busy(f"other changes to {name!r} are still running; try again")
                held.callback(lock.release)
            yield
