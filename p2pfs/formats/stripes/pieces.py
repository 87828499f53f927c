"""Cuts a leaf into k pieces, which form a stripe of their own. See docs/internals/STORE.md.

Each piece begins with the leaf's hash and its position. So no two pieces are equal, even in a leaf of zeros, and none
is in two stripes.
"""

from p2pfs.formats.ipld.multihash import Multihash
from p2pfs.formats.redundancy import Redundancy

MIN_CONTENT_BYTES = 256 * 1024
"""Content that is a single, shorter leaf gets replicas."""
MIN_LEAF_BYTES = 16 * 1024
"""So does every leaf up to this size."""
_MAGIC = b"\xf7ct"
_PAGE_BYTES = 4096
_MAX_PACKED_BYTES = 64 * 1024
"""These two never change, or a leaf that is cut again would give other pieces."""


def header_bytes(leaf: Multihash) -> int:
    """Return the length of what precedes the leaf's bytes in each piece."""
    return len(_MAGIC) + 3 + len(leaf)


def cut(leaf: Multihash, data: memoryview, policy: Redundancy) -> list[bytes]:
    """Return the pieces of a leaf."""
    step = -(-len(data) // policy.data)
    if (size := header_bytes(leaf) + step) > _MAX_PACKED_BYTES:
        step += -size % _PAGE_BYTES  # a file takes whole pages anyway, which leaves less for the last piece
    return [
        b"".join((_MAGIC, bytes([*policy, it]), leaf, data[it * step : (it + 1) * step])) for it in range(policy.data)
    ]
