"""The files in `~/.cache/p2pfs/known`, with which stores and updates skip work, and clients find other nodes.

Losing them only costs time, or those addresses.
"""

import contextlib
import hashlib
import os
from collections.abc import Callable

MAX_BYTES = 256 * 1024 * 1024
"""Total size of the cache. The least recently used files are evicted first."""
MIN_AGE_NS = 60 * 10**9
"""A younger file is not remembered: a write may still be under way, or follow within the same tick of the clock."""


def path_for(folder: str, kind: str) -> str:
    """Return the path of the cache file for a local path and a kind of data."""
    return path_for_key(os.fsencode(os.path.realpath(folder)), kind)


def path_for_key(key: bytes, kind: str) -> str:
    """Like `path_for`, for data about anything else."""
    return os.path.join(_cache_root(), f"{hashlib.sha256(key).hexdigest()[:32]}.{kind}")


def replace(path: str, fill: Callable[[str], object]) -> None:
    """Replace a cache file with a private one, whose path `fill` gets. An OSError is ignored."""
    folder, part = os.path.dirname(path), f"{path}.{os.urandom(6).hex()}"
    with contextlib.suppress(OSError):
        os.makedirs(folder, 0o700, exist_ok=True)
        os.close(os.open(part, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600))
        try:
            fill(part)
            os.replace(part, path)
        except BaseException:
            os.unlink(part)
            raise
        _evict(folder)


def _evict(folder: str) -> None:
    total = 0
    files = [(entry.stat(), entry.path) for entry in os.scandir(folder)]
    for st, path in sorted(files, key=lambda one: one[0].st_mtime, reverse=True):
        total += st.st_size
        if total > MAX_BYTES:
            os.unlink(path)


def _cache_root() -> str:
    for home in (os.environ.get("XDG_CACHE_HOME", ""), os.path.expanduser("~/.cache")):
        if os.path.isabs(home):
            return os.path.join(home, "p2pfs", "known")
    return os.path.join(os.devnull, "known")  # without a home directory, nothing is cached
