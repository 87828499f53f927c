"""Reads and writes the `scrub` file, which records when each shard was last fully verified.

    p2pfs scrub 1                 file type and format version
    saved 1750000300              Unix time of writing
    000 1750000000                for each shard, the start of its last complete verification; 0 if unknown
    ...
    fff 1749990000
    xxh3 d8a0c2f7e1b35940         checksum of all bytes before this line

The file only determines which blocks are scrubbed first, so losing it costs nothing but extra work.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Sequence
from typing import NamedTuple

import xxhash

from p2pfs.disks import layout
from p2pfs.disks.datadir import FORMAT_FILE, write_atomically
from p2pfs.formats.placement import SHARDS

FILE = "scrub"
_HEADER = b"p2pfs scrub 1"
_MAX_BYTES = 256 * 1024


class ScrubTimes(NamedTuple):
    """The scrub state of a disk's shards. Times are whole Unix seconds."""

    verified_at: tuple[int, ...]
    """For each shard, the start of its last complete verification, or 0 if unknown."""
    saved_at: int
    problem: str = ""
    """Why the file could not be used. Empty if it was usable or absent."""


def load(data_dir: str | os.PathLike[str]) -> ScrubTimes:
    """Load the scrub state. Without a usable file, every shard counts as verified when the data directory was created.

    No block is older than that, and each was hashed when it was written.
    """
    path = os.path.join(data_dir, FILE)
    problem = ""
    try:
        with open(path, "rb") as file:
            return _parse(file.read(_MAX_BYTES))
    except FileNotFoundError:
        pass
    except (OSError, ValueError) as error:
        problem = f"{path} cannot be used: {error}"
    created = 0
    with contextlib.suppress(OSError):
        created = max(0, int(os.stat(os.path.join(data_dir, FORMAT_FILE)).st_mtime))
    return ScrubTimes((created,) * SHARDS, created, problem)


def save(data_dir: str | os.PathLike[str], verified_at: Sequence[int], saved_at: int) -> None:
    """Replace the file durably. Raises NoSpace, Busy or Refused, in which case the old file remains."""
    rows = [b"%s %d\n" % (name.encode(), time) for name, time in zip(layout.SHARD_FOLDERS, verified_at, strict=True)]
    text = b"%s\nsaved %d\n" % (_HEADER, saved_at) + b"".join(rows)
    write_atomically(os.path.join(data_dir, FILE), text + _checksum(text))


def save_unknown(data_dir: str | os.PathLike[str]) -> None:
    """Record that no shard is verified, for a new data directory with older blocks. Raises like `save`."""
    save(data_dir, (0,) * SHARDS, 0)


def _checksum(text: bytes) -> bytes:
    return b"xxh3 %s\n" % xxhash.xxh3_64_hexdigest(text).encode()


def _parse(data: bytes) -> ScrubTimes:
    """Raises ValueError."""
    text, mark, _ = data.rpartition(b"xxh3 ")
    if not mark or text + _checksum(text) != data:
        raise ValueError("its checksum does not match")
    head, saved, *rows = text.splitlines()
    if head != _HEADER or len(rows) != SHARDS:
        raise ValueError(f"it begins with {head[:40]!r} and has {len(rows)} shards")
    return ScrubTimes(tuple(int(row.split()[1]) for row in rows), int(saved.split()[1]))
