"""Defines the block store interface, which the suite in tests/contract checks for every implementation.

A store holds blocks: immutable byte strings of at most 2 MiB, each keyed by the multihash of its content. The CID's
codec and version do not matter: identical bytes are one block.

Calls block and come from many native threads at once. Each call does all the work for one block, so that it costs the
caller one thread job. Buffers belong to the caller and are not retained after the call.
"""

from collections.abc import Iterator, Sequence
from typing import NamedTuple, Protocol

from p2pfs import errors
from p2pfs.disks import layout
from p2pfs.disks.blocks.reflink import Clone
from p2pfs.disks.packs.pack_check import Checked
from p2pfs.formats.ipld.multihash import Multihash, digest_of, match_each
from p2pfs.protocol.wire import MAX_BLOCK


class Usage(NamedTuple):
    """The number and total size of the blocks in a store, excluding quarantined ones."""

    blocks: int
    bytes: int
    is_exact: bool
    """False from an unclean shutdown until `recount` ends. The counts are then from the last clean shutdown."""


class BlockStat(NamedTuple):
    """The size and age token of a stored block."""

    size: int
    token: int
    """When the block was last put or renewed, in nanoseconds since 1970 by `age_clock`. `put` returns this token
    and `discard` takes it: while it is unchanged, the block has not been renewed.
    """


PutResult = int | errors.P2pfsError | None
"""The value that `put` would return, or the error that it would raise."""


class BlockStore(Protocol):
    """Stores blocks by multihash. Methods raise the errors they list, and NoSpace, Busy or Refused on disk failure.

    There is no `open`: a block can only be verified as a whole, so a file handle would expose unverified bytes.
    """

    def has(self, block: Multihash, renew: bool = False) -> bool:
        """Return whether the block is durably stored, without verifying its content.

        With `renew`, a True result also resets the block's age, so that neither garbage collection nor `discard`
        removes it while an upload depends on it. A block that stays on the disk is never reported as absent: if its
        file exists while another thread changes the block, this waits for the outcome.
        """

    def have(self, blocks: Sequence[Multihash], renew: bool = False) -> list[bool]:
        """Like `has` for each block. Packed ones share their lookups and reads."""

    def stat_block(self, block: Multihash) -> BlockStat | None:
        """Return the size and age token of a block without renewing it, or None if `has` would return False."""

    def read(self, block: Multihash, into: memoryview) -> int:
        """Read and verify the block into the start of a buffer of at least 2 MiB, and return its length.

        A replica that does not match its hash or cannot be read is quarantined before Corrupt is raised. It is never
        served, and `has` returns False from then on. If the file cannot be moved, the error has `is_in_place` set, and
        other methods are unreliable for this block. Raises NotFound, Corrupt. The buffer's content is undefined after
        an error.
        """

    def read_unchecked(self, block: Multihash, into: memoryview) -> int:
        """Like `read`, but may return wrong bytes. The receiver must verify them and use `read` on a mismatch."""

    def prefetch(self, blocks: Sequence[Multihash], is_final: bool = False) -> None:
        """Look up together where these blocks are, before they are asked for one by one. It reads none of them.

        With `is_final`, those that are absent will be asked for too, which takes a check of the index.
        """

    def read_packed(self, blocks: Sequence[Multihash]) -> dict[Multihash, bytes]:
        """Return some of the small blocks, verified, if reading them together is quicker. `read` gets the others."""

    def read_many(self, slots: Sequence[tuple[Multihash, memoryview]]) -> list[int | errors.P2pfsError]:
        """Like `read_unchecked` for each block, into a view of any size. Returns its length or its error.

        After any error but NotFound, `read` finds the cause. A store of several disks raises DiskStalled if one of them
        may still write to a view, whose memory must then never be used again.
        """

    def verify(self, block: Multihash, into: memoryview) -> int:
        """Like `read`, but read every copy in the store from its device, and raise Corrupt if any of them is."""

    def reflink_into(self, block: Multihash, fd: int, offset: int) -> bool:
        """Reflink the block into an open file at `offset`. If this returns False, the caller must write the bytes.

        Nothing is verified, so the caller must have just read the block from this store.
        """

    def clone_range(self, fd: int, offset: int, size: int) -> Clone | None:
        """Reflink a range of an open file into a new file of the store, so that `put` need not write the bytes.

        The caller must `drop` the clone. Returns None if reflinking is not possible; copy the range in that case.
        """

    def put(
        self, block: Multihash, data: memoryview, is_verified: bool = False, clone: Clone | None = None
    ) -> int | None:
        """Store a block. Once this returns, the block survives a power loss.

        Returns the age token of a new block (never 0; see `discard`), or None if it already existed, in which case it
        is renewed as by `has`. An existing replica of the wrong length is quarantined and counts as absent. If several
        threads put the same block, one writes it, the others wait, and all may rely on it.

        `clone`, from `clone_range`, is the file that `data` was read from. Set `is_verified` only if `block` was
        computed from this same buffer in the same job; otherwise the store hashes the data. A failure leaves nothing
        behind. Raises TooBig above 2 MiB, Corrupt if `data` does not match the hash, and NoSpace if a limit is reached
        or the disk is full or rejects writes.
        """

    def put_many(self, blocks: Sequence[tuple[Multihash, memoryview]], is_verified: bool = False) -> list[PutResult]:
        """Put several small blocks with shared disk syncs, and return the outcome for each.

        If one fails, the others are still durable on return. A block that is listed twice is reported as new once.
        """

    def discard(self, block: Multihash, token: int) -> bool:
        """Remove a block unless it was renewed since `put` or `stat_block` returned `token`. Return True if it was
        removed. Works on a full disk. A power loss may undo the removal.

        On a file system with whole-second timestamps, a renewal in the same second would be invisible. There a token
        from `put` never removes the block, and one from `stat_block` does only if the block was then at least 2 s
        old.
        """

    def iterate(self, shard: int) -> Iterator[Multihash]:
        """Yield the blocks of one shard (0 to 4095) in ascending digest order.

        Unrelated files are skipped. A block that is put or removed concurrently may or may not be included.
        This lists the disk, and corrects the index.
        """

    def in_disk_order(self, shard: int) -> list[Multihash]:
        """Like `iterate`, but without the packed blocks, and in the order in which the files are cheapest to read."""

    def verify_packs(self, shard: int) -> Iterator[Checked]:
        """Verify, a step at a time, the packs whose turn comes with this shard. Each pack has one such shard."""

    def indexed(self, shard: int) -> set[Multihash]:
        """Return the blocks of a shard according to the index, which may be wrong.

        The disk is listed only while the index is incomplete.
        """

    def occupied_shards(self, is_listing: bool = False) -> set[int]:
        """Return the shards in which `indexed` may find blocks, or with `is_listing`, `iterate` or `verify_packs`."""

    def take_changed_shards(self, only_losses: bool = False) -> set[int]:
        """Return the shards whose index entries changed since the last such call, without blocking.

        With `only_losses`, return those in which a file was found to be gone. The two kinds of call are independent.
        """

    def check_index(self) -> bool:
        """Save the index and check a sample of it. Call this every few seconds; False means `recount` must rebuild it.
        """

    @property
    def needs_recount(self) -> bool:
        """Whether the next `put` must count all blocks to check the size limit, while other puts wait for it."""

    def usage(self) -> Usage:
        """Return the number and total size of the stored blocks, without disk I/O."""

    def recount(self) -> Usage:
        """Make `usage` exact and the index complete, concurrently with puts and removals.

        Raises Interrupted after `stop_recount`.
        """

    def stop_recount(self) -> None:
        """Interrupt a `recount` in another thread, and any call that waits for it, in preparation for `close`."""

    def free_bytes(self) -> int:
        """Return how many more bytes the limits and the disk allow."""

    def fault(self) -> str:
        """Return a short reason why the disk is unwritable, or "" if it is writable or merely full.

        May write a probe file. Raises Unready if the disk was replaced since the start.
        """

    def set_limits(self, max_size: int | None, reserve_free: int) -> None:
        """Change the limits, in bytes. A `max_size` of None is unlimited. Stored blocks stay even above the limits."""

    def quarantined(self) -> int:
        """Return the number of corrupt replicas in quarantine."""

    def close(self) -> None:
        """Close the store. No other call may be in progress or follow."""


def invalid_puts(blocks: Sequence[tuple[Multihash, memoryview]], is_verified: bool) -> list[errors.P2pfsError | None]:
    """Return the error for each block that no store accepts: BadCid, TooBig or Corrupt. They are hashed together."""
    refusals = [_unacceptable(*it) for it in blocks]
    unhashed = {} if is_verified else {index: it for index, it in enumerate(blocks) if refusals[index] is None}
    for (index, (block, data)), is_valid in zip(unhashed.items(), match_each(list(unhashed.values())), strict=True):
        if not is_valid:
            digest = digest_of(block).hex()
            refusals[index] = errors.Corrupt(f"{len(data)} bytes received do not match the digest {digest}")
    return refusals


def _unacceptable(block: Multihash, data: memoryview) -> errors.P2pfsError | None:
    try:
        layout.block_name(block)
    except errors.P2pfsError as error:
        return error
    if len(data) > MAX_BLOCK:
        return errors.TooBig(f"a block of {len(data)} bytes; at most {MAX_BLOCK} are allowed")
    return None


def check_buffer(into: memoryview) -> None:
    """Raise ValueError if a buffer for `read` cannot hold the largest block."""
    if len(into) < MAX_BLOCK:
        raise ValueError(f"the buffer has {len(into)} bytes; a block may need {MAX_BLOCK}")
