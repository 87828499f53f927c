"""Import profiles: the parameters that, with the content, determine a file's CID (IPIP-0499), and their chunker.

| chunker | leaves | links | a directory becomes a HAMT when | the same CID as |
| --- | --- | --- | --- | --- |
| `fixed-1MiB` | 1 MiB | 1024 | its block would be over 256 KiB | `ipfs add -H`, profile unixfs-v1-2025 (Kubo >= 0.40) |
| `fixed-256KiB` | 256 KiB | 174 | names and CIDs are over 256 KiB | `ipfs add -H --cid-version=1` without a profile |
| `fastcdc-1MiB` | content-defined (`Chunker`) | 1024 | as for `fixed-1MiB` | no other tool, but all can read it |
| `fastcdc-256KiB` | content-defined, smaller | 1024 | as for `fixed-1MiB` | no other tool, but all can read it |
"""

from collections.abc import Iterator
from typing import Literal, NamedTuple

lazy from pyfastcdc import FastCDC

from p2pfs import errors
from p2pfs.formats.ipld.multihash import HASHES, SHA2_256, Buffer

MIB = 1024 * 1024
HAMT_THRESHOLD_BYTES = 256 * 1024
"""A directory of exactly this size is not sharded yet."""


class Profile(NamedTuple):
    """The parameters that determine CIDs. Tests derive variants with `_replace`."""

    chunker: str = "fixed-1MiB"
    chunk_bytes: int = MIB
    """The leaf size; with FastCDC, the target size."""
    min_leaf_bytes: int = MIB
    """Only a file's last leaf may be shorter."""
    max_leaf_bytes: int = MIB
    max_links: int = 1024
    """Limit on the children of a file branch."""
    hash_code: int = SHA2_256
    counts_block_bytes: bool = True
    """Measure a directory by its encoded block. If False, count only names and CIDs, as older Kubo did."""
    is_fixed: bool = True

    @property
    def hash_name(self) -> str:
        """The option value for `hash_code`."""
        return next(name for name, code in HASHES.items() if code == self.hash_code)

    def with_chunk(self, chunk_bytes: int) -> Profile:
        """Return this profile with a different fixed leaf size."""
        return self._replace(chunk_bytes=chunk_bytes, min_leaf_bytes=chunk_bytes, max_leaf_bytes=chunk_bytes)


_PROFILES = {
    "fixed-1MiB": Profile(),
    "fixed-256KiB": Profile("fixed-256KiB", max_links=174, counts_block_bytes=False).with_chunk(256 * 1024),
    "fastcdc-1MiB": Profile("fastcdc-1MiB", MIB, MIB // 4, 2 * MIB, is_fixed=False),
    "fastcdc-256KiB": Profile("fastcdc-256KiB", MIB // 4, MIB // 16, MIB // 2, is_fixed=False),
}
CHUNKERS = tuple(_PROFILES)
"""The values of the `chunker` option. The first is the default."""


def profile(chunker: str = "fixed-1MiB", hash: str = "sha2-256") -> Profile:
    """Return the profile for these option values. Raises UsageError, listing the valid ones."""
    if chunker not in _PROFILES:
        raise errors.UsageError(f"there is no chunker {chunker!r}; there are {', '.join(CHUNKERS)}")
    if hash not in HASHES:
        raise errors.UsageError(f"there is no hash {hash!r}; there are {', '.join(HASHES)}")
    return _PROFILES[chunker]._replace(hash_code=HASHES[hash])


# --- splitting files into leaves, at fixed sizes or at content-defined boundaries -----------------------
# FastCDC (Xia et al., "The Design of Fast Content-Defined Chunking for Data Deduplication Based Storage Systems", IEEE
# TPDS 2020) derives boundaries from the content, so an insertion moves few of them. Its parameters determine the CIDs
# and must never change for a chunker name: pyfastcdc (equal to v2020 of the fastcdc crate), normalization level 1, seed
# 0. `fastcdc-1MiB` has an average of 1 MiB, a minimum of 256 KiB and a maximum of 2 MiB; `fastcdc-256KiB` has a quarter
# of each (docs/internals/DEDUPLICATION.md).

NORMALIZATION: Literal[1] = 1
"""Level 2 deduplicates some version series better and others worse."""
SEED = 0


def fixed_chunks(size: int, chunk_bytes: int) -> Iterator[tuple[int, int]]:
    """Yield the offset and length of each leaf of a file. An empty file has one empty leaf."""
    yield 0, min(size, chunk_bytes)
    for offset in range(chunk_bytes, size, chunk_bytes):
        yield offset, min(chunk_bytes, size - offset)


class Chunker:
    """Finds the leaf boundaries in a buffer. Not thread-safe.

    A leaf's end depends only on the `window_bytes` of content from its start, not on how the input was buffered.
    """

    def __init__(self, profile: Profile) -> None:
        self.window_bytes = profile.max_leaf_bytes
        """The minimum buffer size, except at the end of the content."""
        self._chunk_bytes = profile.chunk_bytes
        self._fastcdc = None
        if not profile.is_fixed:
            # Imported lazily, since nearly all users chunk at fixed sizes.
            self._fastcdc = FastCDC(
                profile.chunk_bytes, min_size=profile.min_leaf_bytes, max_size=profile.max_leaf_bytes,
                normalized_chunking=NORMALIZATION, seed=SEED,
            )

    def split(self, window: Buffer, is_end: bool) -> list[int]:
        """Return the lengths of the leaves at the start of `window` whose boundaries are certain.

        The remainder must begin the next window. With `is_end` there is no remainder; without it the window must hold
        at least `window_bytes`. A non-empty window yields at least one leaf.
        """
        view = memoryview(window)
        if len(view) < self.window_bytes and not is_end:
            raise ValueError(f"a window of {len(view)} bytes before the end; {self.window_bytes} are needed")
        lengths = []
        remaining = len(view)
        for length in self._lengths(view):
            # A leaf that reaches the window's end was cut short by it, unless it has the maximum length.
            if length == remaining and length < self.window_bytes and not is_end:
                break
            lengths.append(length)
            remaining -= length
            if remaining < self._chunk_bytes and not is_end:
                break  # The rest probably has no boundary, and the next window searches it again.
        return lengths

    def _lengths(self, view: memoryview) -> Iterator[int]:
        if self._fastcdc is None:
            return (length for _, length in fixed_chunks(len(view), self.window_bytes) if length)
        # The search releases the GIL.
        return (chunk.length for chunk in self._fastcdc.cut_buf(view)) if view else iter(())
