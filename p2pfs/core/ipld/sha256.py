"""`hashlib.sha256`, or one that is faster where several threads hash at once.

`_sha256.c` is made when p2pfs is installed, if there is a C compiler.
"""

from __future__ import annotations

import contextlib
import hashlib

sha256 = hashlib.sha256
with contextlib.suppress(ImportError):
    from p2pfs.core.ipld import _sha256

    sha256 = _sha256.sha256
