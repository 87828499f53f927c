"""Provides a SHA-256 that is faster when several threads hash at once, falling back to `hashlib.sha256`.

`_sha256.c` is compiled when p2pfs is installed, if a C compiler is available.
"""

from __future__ import annotations

import contextlib
import hashlib

sha256 = hashlib.sha256


def digest_pair(one: bytes | bytearray | memoryview, other: bytes | bytearray | memoryview, /) -> tuple[bytes, bytes]:
    """Return the digests of two inputs. The compiled version takes the time of one."""
    return sha256(one).digest(), sha256(other).digest()


with contextlib.suppress(ImportError):
    from p2pfs.core.ipld import _sha256

    sha256 = _sha256.sha256
    digest_pair = getattr(_sha256, "digest_pair", digest_pair)  # a checkout may still have an older build
