"""Manages disposable files in the user's cache directory, one per download directory and kind of data."""

from __future__ import annotations

import contextlib
import hashlib
import os

MAX_BYTES = 256 * 1024 * 1024
"""Total size of the cache. The least recently used files are evicted first."""


def path_for(folder: str, kind: str) -> str:
    """Return the path of the cache file for a directory and a kind of data."""
    name = hashlib.sha256(os.fsencode(os.path.realpath(folder))).hexdigest()[:32]
    return os.path.join(_cache_root(), f"{name}.{kind}")


def read(path: str, max_bytes: int = -1) -> bytes:
    """Return the content of a cache file, or empty bytes if it cannot be read."""
    with contextlib.suppress(OSError), open(path, "rb") as file:
        return file.read(max_bytes)
    return b""


def write(path: str, data: bytes | None) -> None:
    """Write a private cache file, or only mark it as used if `data` is None. Errors are ignored."""
    folder, part = os.path.dirname(path), f"{path}.{os.getpid()}"
    with contextlib.suppress(OSError):
        if data is None:
            return os.utime(path)
        os.makedirs(folder, 0o700, exist_ok=True)
        with open(os.open(part, os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_CLOEXEC, 0o600), "wb") as file:
            file.write(data)
        os.replace(part, path)
        _evict(folder)
    return None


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
