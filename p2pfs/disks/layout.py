"""Defines the names and paths of blocks in a data directory. This module does no I/O.

    blocks/3fa/3fa9...              a block, named by its hex sha2-256 digest as `sha256sum` prints it
    blocks/3fa/3fa9....blake3       a block named by another hash: blake3 or sha2-512
    packs/5c01e2b7a944.pack         many blocks (`packs/`)
    temp/3/17                       a block being written; deleted at each start
    incoming/3fa9...                a block that an older version was writing (`migrate/incoming.py`)
    index/data_dir.sqlite           the index of the blocks on one disk (`index/block_index.py`)
    recent/1                        the write-ahead log of an older version (`migrate/write_ahead_log.py`)
    quarantine/3fa9....1750000000   a corrupt replica, with the Unix time of its discovery

`temp` has one subdirectory for each first digit. File systems that place a file by its directory (XFS) then spread the
blocks over their allocation groups, and cleanup at startup scans 16 directories instead of every block.
"""

from p2pfs import errors
from p2pfs.formats.ipld.multihash import BLAKE3, DIGEST_SIZES, SHA2_256, SHA2_512, Multihash
from p2pfs.formats.placement import SHARDS

BLOCKS = "blocks"
TEMP = "temp"
INCOMING = "incoming"
INDEX = "index"
PACKS = "packs"
QUARANTINE = "quarantine"
WAL = "recent"
TEMP_FOLDERS = tuple(f"{digit:x}" for digit in range(16))
SHARD_FOLDERS = tuple(f"{shard:03x}" for shard in range(SHARDS))

_HASHES = {SHA2_256: "", BLAKE3: ".blake3", SHA2_512: ".sha2-512"}
_SUFFIXES = {bytes((code, DIGEST_SIZES[code])): suffix for code, suffix in _HASHES.items()}
_PREFIXES = {suffix: prefix for prefix, suffix in _SUFFIXES.items()}


def block_name(block: Multihash) -> str:
    """Return the file name of a block. Raises BadCid for an unsupported hash."""
    suffix = _SUFFIXES.get(block[:2])
    if suffix is None or len(block) != 2 + block[1]:
        raise errors.BadCid(f"multihash {block[:36].hex()}: only sha2-256, blake3 and sha2-512 name a block")
    return block[2:].hex() + suffix


def parse_name(name: str) -> Multihash | None:
    """Return the multihash that a block's file name encodes, or None for an unrelated file."""
    digits, dot, rest = name.partition(".")
    prefix = _PREFIXES.get(dot + rest)
    try:
        digest = bytes.fromhex(digits)
    except ValueError:
        return None
    # `fromhex` also accepts uppercase digits and spaces, which we never write.
    return prefix + digest if prefix and digest.hex() == digits and len(digest) == prefix[1] else None
