"""Provides a SHA-256 that is faster when several threads hash at once, falling back to `hashlib.sha256`.

`_sha256.c` is compiled when p2pfs is installed, if a C compiler is available.
"""

from __future__ import annotations

import contextlib
import hashlib

sha256 = hashlib.sha256
with contextlib.suppress(ImportError):
    from p2pfs.core.ipld import _sha256

    sha256 = _sha256.sha256
