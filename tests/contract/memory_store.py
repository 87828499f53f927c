"""An in-memory block store, for tests and for clusters that run in one process."""

import threading
from collections.abc import Iterator, Sequence
from types import SimpleNamespace

from p2pfs import errors
from p2pfs.disks.age_clock import stamp_ns
from p2pfs.disks.blocks.reflink import Clone
from p2pfs.disks.blocks.store_interface import BlockStat, PutResult, Usage, check_buffer, invalid_puts
from p2pfs.formats.ipld.multihash import Multihash, digest_of, matches, shard_of


class _Index:
    """What the callers of a disk's store ask of its index."""

    is_complete = True

    def __init__(self, store: MemoryStore) -> None:
        self._store = store

    def __contains__(self, block):
        return self._store.has(block)

    def among(self, blocks):
        return self._store.indexed_among(blocks)


class MemoryStore:
    """A `BlockStore` that keeps its blocks in a dict. It stands for the store of a node, and for its only disk."""

    def __init__(self, max_size: int | None = None) -> None:
        """`max_size` is in bytes, or None for no limit."""
        self._lock = threading.Lock()
        self._max_size = max_size
        self._bytes = 0
        self._last_token = 0
        self._blocks: dict[Multihash, tuple[bytes, int]] = {}
        self._quarantined: list[bytes] = []
        self.index = _Index(self)
        self.packs = SimpleNamespace()

    def _next_token(self) -> int:
        # Tokens are strictly increasing nanoseconds, so even an immediate renewal changes the token.
        self._last_token = max(stamp_ns(), self._last_token + 1)
        return self._last_token

    def has(self, block: Multihash, renew: bool = False) -> bool:
        """See `BlockStore.has`."""
        with self._lock:
            entry = self._blocks.get(block)
            if entry and renew:
                self._blocks[block] = entry[0], self._next_token()
            return entry is not None

    def have(self, blocks, renew=False):
        return [self.has(block, renew) for block in blocks]

    def search(self, block):
        return self.has(block)

    def count_copies(self, block):
        return int(self.has(block))

    def indexed_among(self, blocks):
        return set(filter(self.has, blocks))

    def verify(self, block, into):
        return self.read(block, into)

    def occupied_shards(self, is_listing=False):
        return set(map(shard_of, self._blocks))

    def in_disk_order(self, shard):
        return list(self.iterate(shard))

    def verify_packs(self, shard):
        return iter(())

    def indexed(self, shard):
        return set(self.iterate(shard))

    def take_changed_shards(self, only_losses: bool = False) -> set[int]:
        return set() if only_losses else set(range(4096))

    def check_index(self):
        return True

    def stat_block(self, block: Multihash) -> BlockStat | None:
        """See `BlockStore.stat_block`."""
        with self._lock:
            entry = self._blocks.get(block)
            return BlockStat(len(entry[0]), entry[1]) if entry else None

    def read(self, block: Multihash, into: memoryview) -> int:
        """See `BlockStore.read`."""
        check_buffer(into)
        data = self._data(block)
        if not matches(block, data):
            with self._lock:
                if block in self._blocks and self._blocks[block][0] is data:
                    self._quarantined.append(self._remove(block))
            raise errors.Corrupt(f"block {digest_of(block).hex()} in memory: its bytes do not have that hash")
        into[: len(data)] = data
        return len(data)

    def _data(self, block: Multihash) -> bytes:
        with self._lock:
            if block not in self._blocks:
                raise errors.NotFound(f"block {digest_of(block).hex()} is not in memory")
            return self._blocks[block][0]

    def _remove(self, block: Multihash) -> bytes:
        data, _ = self._blocks.pop(block)
        self._bytes -= len(data)
        return data

    def read_unchecked(self, block: Multihash, into: memoryview) -> int:
        """See `BlockStore.read_unchecked`."""
        return self.read(block, into)

    def read_packed(self, blocks: Sequence[Multihash]) -> dict[Multihash, bytes]:
        return {}

    def prefetch(self, blocks: Sequence[Multihash], is_final: bool = False) -> None:
        """See `BlockStore.prefetch`."""

    def read_many(self, slots: Sequence[tuple[Multihash, memoryview]]) -> list[int | errors.P2pfsError]:
        """See `BlockStore.read_many`."""
        def read(block: Multihash, into: memoryview) -> int | errors.P2pfsError:
            try:
                data = self._data(block)
            except errors.P2pfsError as error:
                return error
            if len(data) > len(into):
                return errors.TooBig("it does not fit")
            into[: len(data)] = data
            return len(data)

        return [read(*it) for it in slots]

    def reflink_into(self, block: Multihash, fd: int, offset: int) -> bool:
        """See `BlockStore.reflink_into`."""
        return False

    def clone_range(self, fd: int, offset: int, size: int) -> Clone | None:
        """See `BlockStore.clone_range`."""
        return None

    def put(
        self, block: Multihash, data: memoryview, is_verified: bool = False, clone: Clone | None = None
    ) -> int | None:
        """See `BlockStore.put`."""
        if (error := invalid_puts([(block, data)], is_verified)[0]) is not None:
            raise error
        with self._lock:
            if block in self._blocks:
                stored = self._blocks[block][0]
                if len(stored) == len(data):
                    self._blocks[block] = stored, self._next_token()
                    return None
                self._quarantined.append(self._remove(block))
            if self._max_size is not None and self._bytes + len(data) > self._max_size:
                raise errors.NoSpace(
                    f"no room for {len(data)} bytes: {self._bytes} of {self._max_size} are in use"
                )
            token = self._next_token()
            self._blocks[block] = bytes(data), token
            self._bytes += len(data)
            return token

    def put_many(
        self, blocks: Sequence[tuple[Multihash, memoryview]], is_verified: bool = False, copies: int = 0
    ) -> list[PutResult]:
        """See `BlockStore.put_many`."""
        outcomes: list[PutResult] = []
        for block, data in blocks:
            try:
                outcomes.append(self.put(block, data, is_verified))
            except errors.P2pfsError as error:
                outcomes.append(error)
        return outcomes

    def discard(self, block: Multihash, token: int) -> bool:
        """See `BlockStore.discard`."""
        with self._lock:
            if block not in self._blocks or self._blocks[block][1] != token:
                return False
            self._remove(block)
            return True

    def delete(self, block: Multihash) -> bool:
        """Lose a block."""
        with self._lock:
            if block not in self._blocks:
                return False
            self._remove(block)
            return True

    def iterate(self, shard: int) -> Iterator[Multihash]:
        """See `BlockStore.iterate`."""
        with self._lock:
            blocks = [block for block in self._blocks if shard_of(block) == shard]
        yield from sorted(blocks, key=digest_of)

    needs_recount = False
    """See `BlockStore.needs_recount`."""

    def usage(self) -> Usage:
        """See `BlockStore.usage`."""
        with self._lock:
            return Usage(len(self._blocks), self._bytes, True)

    def recount(self) -> Usage:
        """See `BlockStore.recount`."""
        return self.usage()

    def stop_recount(self) -> None:
        """See `BlockStore.stop_recount`."""

    def free_bytes(self) -> int:
        """See `BlockStore.free_bytes`. Without a limit, the result is larger than any real disk."""
        limit = self._max_size if self._max_size is not None else 1 << 60
        return max(0, limit - self.usage().bytes)

    def fault(self) -> str:
        """See `BlockStore.fault`."""
        return ""

    def set_limits(self, max_size: int | None, reserve_free: int) -> None:
        """See `BlockStore.set_limits`. `reserve_free` is ignored, because there is no disk."""
        with self._lock:
            self._max_size = max_size

    def quarantined(self) -> int:
        """See `BlockStore.quarantined`."""
        return len(self._quarantined)

    def close(self) -> None:
        """See `BlockStore.close`."""
