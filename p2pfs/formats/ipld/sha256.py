"""Provides a SHA-256 that is faster for several inputs at once, falling back to `hashlib.sha256`.

With SHA extensions, `_sha256.c` hashes two at a time, also for different threads. It is compiled when p2pfs is
installed, if a C compiler is available. Without it, `lanes.py` does the work.
"""

from __future__ import annotations

import contextlib
import hashlib
from collections.abc import Sequence

from p2pfs.formats.ipld.lanes import Buffer, sha256_digests

sha256 = hashlib.sha256
digests = sha256_digests
"""Returns the digest of each input."""


def _digests_in_pairs(inputs: Sequence[Buffer]) -> list[bytes]:
    paired = [it for pair in map(_sha256.digest_pair, inputs[::2], inputs[1::2]) for it in pair]
    return paired + [sha256(it).digest() for it in inputs[len(paired) :]]


with contextlib.suppress(ImportError):
    from p2pfs.formats.ipld import _sha256

    sha256 = _sha256.sha256
    if hasattr(_sha256, "digest_pair"):  # a checkout may still have an older build
        digests = _digests_in_pairs
