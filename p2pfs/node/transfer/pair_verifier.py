"""Verifies blocks two at a time, because one core hashes two blocks in little more than the time of one."""

from __future__ import annotations

import functools
from collections.abc import Callable
from dataclasses import dataclass, field

from p2pfs import green
from p2pfs.core.ipld.multihash import SHA2_256, Multihash, matches, multihashes
from p2pfs.node.transfer.buffers import SMALL
from p2pfs.node.transfer.local_store import LocalStore

WAIT_S = 0.01
"""How long a block waits for another one that is being read."""


@dataclass
class _Waiting:
    block: Multihash
    data: memoryview
    done: green.Event = field(default_factory=green.Event)
    is_valid: bool = False


class PairVerifier:
    """Pairs the blocks of concurrent reads."""

    def __init__(self, local: LocalStore) -> None:
        self._local = local
        self._reading = 0
        self._waiting: _Waiting | None = None

    def read_local(self, block: Multihash, view: memoryview) -> int:
        """Like `LocalStore.read`, which it calls after a mismatch to quarantine the copy and to try others."""
        length = self.read(block, view, functools.partial(self._local.read, skip_verify=True))
        return self._local.read(block, view) if length is None else length

    def read(
        self, block: Multihash, view: memoryview, read_unverified: Callable[[Multihash, memoryview], int]
    ) -> int | None:
        """Fill the view with `read_unverified`, and return the length, or None if the bytes are not the block."""
        self._reading += 1
        try:
            length = read_unverified(block, view)
        finally:
            self._reading -= 1
        with view[:length] as data:
            return length if self._verify(block, data) else None

    def _verify(self, block: Multihash, data: memoryview) -> bool:
        if len(data) <= SMALL:
            return matches(block, data)  # this takes less time than starting a job
        if other := self._waiting:
            self._waiting = None
            try:
                other.is_valid, is_valid = self._local.run(_both_match, other.block, other.data, block, data)
            finally:
                other.done.set()
            return is_valid
        if self._reading and (paired := self._await_pair(block, data)):
            return paired.is_valid
        return self._local.run(matches, block, data)

    def _await_pair(self, block: Multihash, data: memoryview) -> _Waiting | None:
        mine = self._waiting = _Waiting(block, data)
        try:
            mine.done.wait(WAIT_S)
        finally:
            if is_alone := self._waiting is mine:
                self._waiting = None
            else:
                mine.done.wait()  # even if this greenlet was killed: a thread is reading its buffer
        return None if is_alone else mine


def _both_match(block: Multihash, data: memoryview, other: Multihash, other_data: memoryview) -> tuple[bool, bool]:
    if block[0] != SHA2_256 or other[0] != SHA2_256:
        return matches(block, data), matches(other, other_data)
    found, other_found = multihashes(SHA2_256, [data, other_data])
    return found == block, other_found == other
