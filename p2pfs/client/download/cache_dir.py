"""What may be forgotten at any time, in the user's cache: a file for each folder and kind."""

from __future__ import annotations

import contextlib
import hashlib
import os

MAX_BYTES = 256 * 1024 * 1024
"""Of all that is remembered; what was not used for the longest time is forgotten first."""


def path_for(folder: str, kind: str) -> str:
    """Where to remember something about a folder."""
    name = hashlib.sha256(os.fsencode(os.path.realpath(folder))).hexdigest()[:32]
    return os.path.join(_home(), f"{name}.{kind}")


def read(path: str, most_bytes: int = -1) -> bytes:
    """What is remembered; nothing where there is none."""
    with contextlib.suppress(OSError), open(path, "rb") as file:
        return file.read(most_bytes)
    return b""


def write(path: str, data: bytes | None) -> None:
    """Remember it for this user alone; None: what is there already. A cache that cannot be written is none."""
    folder, part = os.path.dirname(path), f"{path}.{os.getpid()}"
    with contextlib.suppress(OSError):
        if data is None:
            return os.utime(path)
        os.makedirs(folder, 0o700, exist_ok=True)
        with open(os.open(part, os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_CLOEXEC, 0o600), "wb") as file:
            file.write(data)
        os.replace(part, path)
        _tidy(folder)
    return None


def _tidy(folder: str) -> None:
    total = 0
    held = [(entry.stat(), entry.path) for entry in os.scandir(folder)]
    for found, path in sorted(held, key=lambda one: one[0].st_mtime, reverse=True):
        total += found.st_size
        if total > MAX_BYTES:
            os.unlink(path)


def _home() -> str:
    for home in (os.environ.get("XDG_CACHE_HOME", ""), os.path.expanduser("~/.cache")):
        if os.path.isabs(home):
            return os.path.join(home, "p2pfs", "known")
    return os.path.join(os.devnull, "known")  # whoever has no home remembers nothing
