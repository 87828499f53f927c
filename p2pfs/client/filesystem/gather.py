"""Lets the small writes of several threads share a commit. zarr and Dask write one file in each call."""

import contextlib
import os
import threading
from collections.abc import Callable
from dataclasses import dataclass

from p2pfs import errors


@dataclass(eq=False)
class _Write:
    data: bytes
    is_done: bool = False


class Gatherer:
    """Writes at once if nothing is under way. What arrives meanwhile goes together next."""

    def __init__(self, write: Callable[[dict[str, bytes]], None]) -> None:
        self._write = write
        self._reset()

    def _reset(self) -> None:
        self._turn, self._waiting, self._pid = threading.Lock(), dict[str, _Write](), os.getpid()

    def write(self, name: str, data: bytes) -> None:
        """Return once the file is stored. If a shared write fails, each thread repeats its own, and gets its error."""
        if self._pid != os.getpid():
            self._reset()
        if self._waiting.setdefault(name, mine := _Write(data)) is mine:
            try:
                with self._turn:
                    if self._waiting.get(name) is mine:
                        self._write_waiting()
            finally:  # after Ctrl-C, no other thread may store it later
                if self._waiting.get(name) is mine:
                    self._waiting.pop(name, None)
        if not mine.is_done:
            self._write({name: data})

    def _write_waiting(self) -> None:
        batch = {name: it for name in self._waiting.copy() if (it := self._waiting.pop(name, None))}
        with contextlib.suppress(OSError, errors.P2pfsError) if len(batch) > 1 else contextlib.nullcontext():
            self._write({name: it.data for name, it in batch.items()})
            for it in batch.values():
                it.is_done = True
