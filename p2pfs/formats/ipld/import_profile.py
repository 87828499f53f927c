"""Import profiles: the parameters that, with the content, determine a file's CID (IPIP-0499).

| chunker | leaves | links | a directory becomes a HAMT when | the same CID as |
| --- | --- | --- | --- | --- |
| `fixed-1MiB` | 1 MiB | 1024 | its block would be over 256 KiB | `ipfs add -H`, profile unixfs-v1-2025 (Kubo >= 0.40) |
| `fixed-256KiB` | 256 KiB | 174 | names and CIDs are over 256 KiB | `ipfs add -H --cid-version=1` without a profile |
| `fastcdc-1MiB` | content-defined (chunker.py) | 1024 | as for `fixed-1MiB` | no other tool, but all can read it |
| `fastcdc-256KiB` | content-defined, smaller | 1024 | as for `fixed-1MiB` | no other tool, but all can read it |
"""

from __future__ import annotations

from typing import NamedTuple

from p2pfs import errors
from p2pfs.formats.ipld.multihash import HASHES, SHA2_256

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
