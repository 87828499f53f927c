"""Content that falls into one shard. A few hundred objects then make it as dense as a million make all."""

import hashlib
import itertools
import os

SHARD = 0x5A5


def dense_leaf(size: int) -> bytes:
    """Return random content whose SHA-256 is in SHARD. A stripe belongs to the shard of its first leaf."""
    begun = hashlib.sha256(head := os.urandom(size - 4))

    def fits(tail: bytes) -> bool:
        (whole := begun.copy()).update(tail)
        return int.from_bytes(whole.digest()[:2]) >> 4 == SHARD

    return head + next(filter(fits, (number.to_bytes(4) for number in itertools.count())))
