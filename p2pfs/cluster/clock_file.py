"""Persists the node's last trusted time in the `clock` file, to detect a clock jump across a restart.

The file has one line: the two numbers of a `Checkpoint`, then the CRC-32 of the preceding text in hex.
"""

import contextlib
import logging
import os
import re
import zlib
from pathlib import Path

from p2pfs.cluster.cluster_time import Checkpoint
from p2pfs.disks.datadir import is_data_dir, write_atomically

log = logging.getLogger(__name__)

FILE = "clock"
FALLBACK = "catalog.sqlite"
MAX_BYTES = 64
_LINE = re.compile(rb"([0-9]{1,16}) ([0-9]{1,16}) [0-9a-f]{8}\n")


def format_checkpoint(checkpoint: Checkpoint) -> bytes:
    """Encode a checkpoint as the content of the file."""
    numbers = b"%d %d " % checkpoint
    return b"%s%08x\n" % (numbers, zlib.crc32(numbers))


def parse_checkpoint(data: bytes) -> Checkpoint | None:
    """Decode the content of the file, or return None if it is damaged."""
    match = _LINE.fullmatch(data)
    checkpoint = Checkpoint(int(match[1]), int(match[2])) if match else None
    return checkpoint if checkpoint and format_checkpoint(checkpoint) == data else None


def save_checkpoint(data_dir: Path, checkpoint: Checkpoint) -> None:
    """Save the checkpoint durably, unless the directory is an empty mount point. Raises NoSpace, Busy, Refused."""
    if is_data_dir(data_dir):
        with contextlib.suppress(OSError):  # a node that only serves buckets may not have written it for months
            os.utime(data_dir / FALLBACK, ns=(checkpoint.trusted_ms * 1_000_000,) * 2)
        write_atomically(data_dir / FILE, format_checkpoint(checkpoint))


def load_checkpoint(data_dir: Path) -> Checkpoint | None:
    """Return the saved checkpoint, or else the mtime of FALLBACK, or None on a new node that has neither."""
    path, fallback = data_dir / FILE, data_dir / FALLBACK
    try:
        with path.open("rb") as file:
            if checkpoint := parse_checkpoint(file.read(MAX_BYTES)):
                return checkpoint
        log.warning("%s is damaged; using the modification time of %s", path, fallback.name)
    except FileNotFoundError:
        pass
    except OSError as error:
        log.warning("cannot read %s: %s; using the modification time of %s", path, error.strerror, fallback.name)
    try:
        return Checkpoint(max(0, fallback.stat().st_mtime_ns // 1_000_000))
    except OSError:
        return None
