"""The one rule for names that a file system cannot show as they are: they get a suffix with their hash."""

from __future__ import annotations

import hashlib
import re

MAX_NAME_BYTES = 255
_KEPT_BYTES = 200
_ALIAS = re.compile(rb"~p2pfs-[0-9a-f]{16}\Z")
_FORBIDDEN = re.compile(rb"[/\0]")


def shown(name: bytes, rival: bytes = b"") -> bytes:
    """Return the name in the mount. If another entry has the same name, `rival` tells this one from it."""
    is_valid = name not in (b"", b".", b"..") and len(name) <= MAX_NAME_BYTES and not _FORBIDDEN.search(name)
    if is_valid and not rival and not is_alias(name):
        return name
    kept = _FORBIDDEN.sub(b"_", name[:_KEPT_BYTES]).decode(errors="ignore").encode()
    return b"%b~p2pfs-%b" % (kept, hashlib.sha256(b"%b/%b" % (rival, name)).hexdigest()[:16].encode())


def is_alias(name: bytes) -> bool:
    """Return whether a name has that suffix."""
    return _ALIAS.search(name) is not None


def stem(alias: bytes) -> bytes:
    """Return a beginning of the UTF-8 name that an alias stands for."""
    return _ALIAS.sub(b"", alias).partition(b"_")[0]
