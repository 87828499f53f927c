"""Provides a SHA-256 that is faster when several threads hash at once, falling back to `hashlib.sha256`.

`_sha256.c` is compiled when p2pfs is installed, if a C compiler is available.
"""

from __future__ import annotations

import contextlib
import hashlib


def _digest_each(one: memoryview, other: memoryview, /) -> tuple[bytes, bytes]:
    return sha256(one).digest(), sha256(other).digest()


sha256, digest_both = hashlib.sha256, _digest_each
with contextlib.suppress(ImportError, AttributeError):  # a checkout may have an older build
    from p2pfs.core.ipld import _sha256

    sha256 = _sha256.sha256
    digest_both = _sha256.digest_both
